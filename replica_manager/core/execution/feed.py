"""One feed per domain: everything a domain is told about the agreed order goes through its feed.

A feed's cursor is the first sequence number not yet handed to the domain.  It moves only forward and by one: past
`s` by `Execute(s)`, or by `s`'s update once `s` is in this server's stable prefix.  A passive domain is fed updates
only; an active one updates up to the stable prefix and `Execute` from there.  What was settled at a restart of the
cell has no updates any more: whatever its role has become, a domain executes that itself; where nobody makes updates
(`FeedSettings.has_updates`) it executes everything.  A role change never moves a cursor, so nothing is skipped or done
twice.  A fresh domain is fed nothing until it holds the state of a point; then it is fed like a passive one from there.

Source: design "Execution and voting", "One feed per domain" (`L1`: with "active from number s" instead of a cursor,
an older open number deadlocks the cell).
"""

import enum

from exec_wrapper.protocol.wire import ApplyUpdates, Execute, OmitUpdates, Sync, TakeState, ToWrapper
from replica_manager.core.execution.feed_progress import FeedProgress, FeedSettings, Power
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.protocol.roles import Role

__all__ = ["EXECUTES_IN_FLIGHT_MAX", "EXECUTE_BYTES_IN_FLIGHT_MAX", "Feed", "FeedSettings", "Power", "PowerAction"]

EXECUTES_IN_FLIGHT_MAX = 256
"""Requests handed to a domain and not answered: enough to hide a round trip, few enough to bound its queue."""
EXECUTE_BYTES_IN_FLIGHT_MAX = 8 * 1024 * 1024
"""Their bytes, unless a single one is larger: clients with large requests must not fill the queue to a domain, which
would be taken for a domain that does not read."""


class PowerAction(enum.Enum):
    """What the shell must ask of the hypervisor."""

    SUSPEND = "suspend"
    RESUME = "resume"
    DESTROY = "destroy"
    SERVE = "serve"
    """Give it the CPU share of a domain that serves."""
    YIELD = "yield"
    """Give it the CPU share of one that others must not wait for."""


class Feed(FeedProgress):
    """Decides which frames one local domain is sent next, and when it is paused and resumed."""

    # -- CPU time ----------------------------------------------------------------------------------------------

    def is_refresh_due(self, buffer: UpdateBuffer) -> bool:
        """Whether a passive domain should be woken for updates."""
        waiting = buffer.waiting_count(self.cursor)
        return (
            waiting >= self._refresh_updates
            or (self.is_alert and waiting > 0)
            or buffer.prefix - self.cursor >= self._settings.refresh_lag_max
            or (waiting > 0 and buffer.waiting_bytes(self.cursor) >= self._settings.refresh_bytes_max)
            or (bool(self.points) and buffer.prefix >= self.points[0] - 1)
            or self.cursor <= buffer.wanted_on_disk
        )

    def plan_power(self, buffer: UpdateBuffer) -> PowerAction | None:
        """Return what to ask of the hypervisor now, and note that it was asked."""
        if not self.is_linked or self.power is Power.GONE:
            return None
        if self.power is Power.SUSPENDED and self._needs_cpu(buffer):
            self.power = Power.RESUMING
            return PowerAction.RESUME
        if self.power is Power.RUNNING and not self._needs_cpu(buffer):
            self.power = Power.SUSPENDING
            return PowerAction.SUSPEND
        if self.state_point or not self.has_full_share:
            return self._plan_share()
        return None

    def _plan_share(self) -> PowerAction | None:
        """Return whether its CPU share is to change.

        Nobody waits for what is booted or filled, nor for the state that a sleeper gives, unless a vote stalls.
        """
        gives_state = self.role is Role.PASSIVE and self.state_point and not self.is_alert
        is_awaited = self.role is not Role.STARTING and not gives_state
        if is_awaited == self.has_full_share:
            return None
        self.has_full_share = is_awaited
        return PowerAction.SERVE if is_awaited else PowerAction.YIELD

    def _needs_cpu(self, buffer: UpdateBuffer) -> bool:
        if self.role is Role.ACTIVE or self._settings.is_passive_kept_running or self.is_alert or not self.is_filled:
            return True
        busy = self.applying_up_to or self.is_syncing or self.state_point or self.executing or self.is_replaying
        is_sync_wanted = self._has_unsynced and self.synced_cursor <= buffer.wanted_on_disk
        return bool(busy) or is_sync_wanted or self.is_refresh_due(buffer)

    # -- what is handed next -----------------------------------------------------------------------------------

    def pump(self, requests: RequestLog, buffer: UpdateBuffer, out: list[ToWrapper]) -> None:
        """Append the frames that can be sent now to `out` and move the cursor."""
        if not self.is_linked or self.power is not Power.RUNNING or not self.is_filled:
            return
        if self._has_to_omit:
            self._has_to_omit = False
            out.append(OmitUpdates())
        while self._step(requests, buffer, out):
            pass

    def _step(self, requests: RequestLog, buffer: UpdateBuffer, out: list[ToWrapper]) -> bool:
        if self.role is Role.ACTIVE or self.is_replaying:
            return self._step_active(requests, buffer, out)
        return self._step_passive(buffer, out)

    def _step_active(self, requests: RequestLog, buffer: UpdateBuffer, out: list[ToWrapper]) -> bool:
        if self.is_sync_due and self._maybe_sync(out):
            return True
        if self._maybe_take_state(out):
            return True
        if self.applying_up_to:
            return False
        if self.cursor <= buffer.prefix and not self.is_replaying:
            return self._apply(buffer, out)
        if self.cursor > requests.last or len(self.executing) >= EXECUTES_IN_FLIGHT_MAX:
            return False
        record = requests.get(self.cursor)
        if record is None or record.is_skipped:
            self.cursor += 1
            self._note_confirmed()
            return True
        if record.is_held or record.is_frozen or self._waits_for_survivor(record):
            return False
        return self._execute(record, out)

    def _waits_for_survivor(self, record: RequestRecord) -> bool:
        """Whether this domain was activated after another one had died of the number, and nobody has lived through it.

        Those that were active before are fed it in any case, and one of them is correct: it votes, or it dies too and
        the number is held before this domain has met it.
        """
        is_late = 0 < record.deadly_at <= self.active_since and self.domain not in record.scouts
        return is_late and not record.votes and record.stable_digest is None

    def _execute(self, record: RequestRecord, out: list[ToWrapper]) -> bool:
        if self.executing and self._bytes_in_flight + record.payload_bytes > EXECUTE_BYTES_IN_FLIGHT_MAX:
            return False
        if self.answers.usual_bytes and not self.answers.has_room(len(self.executing)):
            return False
        out.append(Execute(self.previous, record.sequence, record.timestamp_us, record.seed, record.payload))
        self.previous = record.sequence
        self.cursor = record.sequence + 1
        self.executing.append(record.sequence)
        self._executing_bytes.append(record.payload_bytes)
        self._bytes_in_flight += record.payload_bytes
        return True

    def _step_passive(self, buffer: UpdateBuffer, out: list[ToWrapper]) -> bool:
        if self.applying_up_to or self.executing:
            return False
        if self._maybe_take_state(out):
            return True
        if self.is_refresh_due(buffer) and self.cursor <= buffer.prefix:
            # A point, or a long log, wakes the sleepers of all servers at once: afterwards they go on staggered again.
            is_common = bool(self.points) or self.cursor <= buffer.wanted_on_disk
            self._refresh_updates = self._first_refresh_updates if is_common else self._settings.refresh_updates_max
            return self._apply(buffer, out)
        if self.is_sync_due and self.confirmed == self.cursor - 1:
            self._maybe_sync(out)
        return False

    def _maybe_sync(self, out: list[ToWrapper]) -> bool:
        self.is_sync_due = False
        if self.is_syncing:
            return False
        self.is_syncing = True
        self._has_unsynced = False
        out.append(self._sync_frame())
        return True

    def _sync_frame(self) -> ToWrapper:
        return Sync()

    def _maybe_take_state(self, out: list[ToWrapper]) -> bool:
        if not self.points or self.points[0] > self.cursor or self.state_point:
            return False
        assert self.points[0] == self.cursor, "a feed passed a position whose state was wanted"
        self.state_point, self.state_part_count = self.points.popleft(), 0
        state_format = self._point_formats.pop(self.state_point)
        out.append(TakeState(self.previous, self.state_point, state_format))
        self.previous = self.state_point - 1
        return True

    def _apply(self, buffer: UpdateBuffer, out: list[ToWrapper]) -> bool:
        limit = min(buffer.prefix, self.points[0] - 1) if self.points else buffer.prefix
        if limit < self.cursor:
            return False
        batch = buffer.batch(self.cursor, limit, self._settings.batch_bytes_max)
        out.append(ApplyUpdates(self.previous, batch.up_to, batch.updates))
        self._applying_from = self.cursor
        self.applying_up_to = self.previous = batch.up_to
        self.applying_count = len(batch.updates)
        self.cursor = batch.up_to + 1
        return True
