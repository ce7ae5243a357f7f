"""The feed of a domain: the only path by which requests and updates from the agreed log reach that domain.

The cursor is the first sequence number not yet sent to the domain. It only moves forward, and passes a sequence number
`s` in one of two ways: by sending `Execute(s)`, or by sending the update of `s` once `s` is in this server's stable
prefix. A passive domain receives only updates. An active domain receives updates up to the stable prefix, and requests
from there on.

A role change never moves the cursor, so nothing is skipped or applied twice. If a domain were instead "active from
sequence number s", it could not vote on an older request that is not yet stable, and the cell would deadlock.

Unordered reads do not move the cursor. They are sent when it has just passed their position.

A wrapper that is killed may lose answers that it has not sent yet, so everything that is outstanding shares the blame.
Requests and unordered reads are therefore never outstanding together, and neither is sent during a blocking snapshot.
A wrapper could not begin them any earlier, and the wait costs one round trip to the domain.

There are three special cases:

- Requests that a cell restart has settled have no updates. The domain executes them itself, whatever its role.
- In a mode without updates (`FeedSettings.has_updates`), the domain executes every request.
- A fresh domain receives nothing until it has loaded a snapshot. From that position on it is fed like a passive one.

Source: docs/protocol.md, L1: one feed per domain; R4: blame for a crash.
"""

from hashlib import sha256

from exec_wrapper.protocol.wire import ApplyUpdates, Execute, OmitUpdates, Read, Sync, TakeState, ToWrapper, new_tuple
from replica_manager.core.execution.feed_progress import FeedProgress, FeedSettings
from replica_manager.core.execution.power import Power, PowerAction
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.protocol.roles import Role

__all__ = ["EXECUTES_IN_FLIGHT_MAX", "EXECUTE_BYTES_IN_FLIGHT_MAX", "Feed", "FeedSettings", "Power", "PowerAction"]

EXECUTES_IN_FLIGHT_MAX = 256
"""Unanswered requests per domain: enough to hide a round trip, few enough to bound its queue."""
EXECUTE_BYTES_IN_FLIGHT_MAX = 8 * 1024 * 1024
"""Total size of these requests, unless a single one is larger.

Otherwise large requests could fill the queue to a domain, which would look as if the domain had stopped reading.
"""


class Feed(FeedProgress):
    """Decides which frames one local domain is sent next, and when it is paused and resumed."""

    # -- CPU time ----------------------------------------------------------------------------------------------

    def is_refresh_due(self, buffer: UpdateBuffer) -> bool:
        """Whether a passive domain should be resumed to apply updates."""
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
        """Return the hypervisor action that is needed now, if any, and record it as requested."""
        if not self.is_linked or self.power is Power.GONE:
            return None
        if self.power is Power.SUSPENDED and self._needs_cpu(buffer):
            self.power = Power.RESUMING
            return PowerAction.RESUME
        if self.power is Power.RUNNING and not self._needs_cpu(buffer):
            self.power = Power.SUSPENDING
            return PowerAction.SUSPEND
        if self.state_point or not self.has_full_share:
            return self._plan_share(buffer)
        return None

    def _plan_share(self, buffer: UpdateBuffer) -> PowerAction | None:
        """Return the action that changes the domain's CPU share, if one is needed.

        No client waits for a domain that is booting or loading its state, or for a passive replica that is sending a
        snapshot, so these get a low share. A passive replica gets the full share again while a vote is stalled. Both
        get it when the space for waiting updates runs low, because clients would be refused next.
        """
        sends_snapshot = self.role is Role.PASSIVE and self.state_point and not self.is_alert
        is_awaited = buffer.is_filling_up or (self.role is not Role.STARTING and not sends_snapshot)
        if is_awaited == self.has_full_share:
            return None
        self.has_full_share = is_awaited
        return PowerAction.SERVE if is_awaited else PowerAction.YIELD

    def _needs_cpu(self, buffer: UpdateBuffer) -> bool:
        if self.role is Role.ACTIVE or self._settings.is_passive_kept_running or self.is_alert or not self.is_filled:
            return True
        busy = self.applying_up_to or self.is_syncing or self.state_point or self.executing or self.is_replaying
        is_sync_wanted = self._has_unsynced and self.synced_cursor <= buffer.wanted_on_disk
        return bool(busy or self.reading) or is_sync_wanted or self.is_refresh_due(buffer)

    # -- what to send next -------------------------------------------------------------------------------------

    def pump(self, requests: RequestLog, buffer: UpdateBuffer, out: list[ToWrapper]) -> None:
        """Append the frames that can be sent now to `out`, and advance the cursor."""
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
        if self.reads and self.reads[0].position < self.cursor:
            return self._send_reads(out)
        if self.is_sync_due and self._maybe_sync(out):
            return True
        if self.points and self._maybe_take_state(out):
            return True
        if self.applying_up_to:
            return False
        # A command needs no frame. Even an empty batch of updates would wait for all lanes, and end the run of reads.
        if self.cursor <= buffer.prefix and not self.is_replaying and not requests.is_command(self.cursor):
            return self._apply(buffer, out)
        if self.cursor > requests.last or len(self.executing) >= EXECUTES_IN_FLIGHT_MAX:
            return False
        record = requests.get(self.cursor)
        if record is None or record.is_skipped:
            self.cursor += 1
            self._note_confirmed()
            return True
        if record.is_held or record.is_frozen or (record.deadly_at and self._waits_for_survivor(record)):
            return False
        return self._execute(record, out)

    def _send_reads(self, out: list[ToWrapper]) -> bool:
        if self.executing or self.applying_up_to or self.is_held_up or len(self.reading) >= EXECUTES_IN_FLIGHT_MAX:
            return False
        position, timestamp_us, reads = self.reads.popleft()
        assert position + 1 == self.cursor, "the feed has passed the position of a read"
        for index, payload in enumerate(reads.payloads):
            self._read_token = token = self._read_token + 1
            self.reading[token] = (reads, index)
            out.append(Read(token, self.cursor, timestamp_us, sha256(b"%b%d" % (reads.key, index)).digest(), payload))
        return True

    def _waits_for_survivor(self, record: RequestRecord) -> bool:
        """Whether to withhold a request that crashed a domain before this one was activated, and has no vote yet.

        The domains that were already active receive the request in any case, and one of them is correct. Either it
        votes, which shows that the request is harmless, or it crashes too, and the request is quarantined before it
        reaches this domain.
        """
        is_late = 0 < record.deadly_at <= self.active_since and self.domain not in record.scouts
        return is_late and not record.votes and record.stable_digest is None

    def _execute(self, record: RequestRecord, out: list[ToWrapper]) -> bool:
        if self.reading or (self.state_point and self.is_blocking):
            return False
        if self.executing and self._bytes_in_flight + record.payload_bytes > EXECUTE_BYTES_IN_FLIGHT_MAX:
            return False
        if self.answers.usual_bytes and not self.answers.has_room(len(self.executing)):
            return False
        sequence = record.sequence
        out.append(new_tuple(Execute, (self.previous, sequence, record.timestamp_us, record.seed, record.payload)))
        self.previous, self.cursor = sequence, sequence + 1
        self.executing.append(sequence)
        self._executing_bytes.append(record.payload_bytes)
        self._bytes_in_flight += record.payload_bytes
        return True

    def _step_passive(self, buffer: UpdateBuffer, out: list[ToWrapper]) -> bool:
        if self.applying_up_to or self.executing:
            return False
        if self._maybe_take_state(out):
            return True
        if self.role is Role.STARTING and self.is_sync_due and self._has_reached_prefix:
            # It gets its role only after a sync, and under steady writes another refresh would always be due first.
            self._maybe_sync(out)
        if self.is_refresh_due(buffer) and self.cursor <= buffer.prefix:
            # A snapshot or a long log refreshes the passive replicas of all servers at once. Stagger them again.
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
        assert self.points[0] == self.cursor, "the feed has passed a position at which a snapshot was requested"
        self.state_point, self.state_part_count = self.points.popleft(), 0
        state_format = self._point_formats.pop(self.state_point)
        out.append(TakeState(self.previous, self.state_point, state_format))
        self.previous = self.state_point - 1
        return True

    def _apply(self, buffer: UpdateBuffer, out: list[ToWrapper]) -> bool:
        limit = min(buffer.prefix, self.points[0] - 1) if self.points else buffer.prefix
        if self.reads:
            limit = min(limit, self.reads[0].position)
        if limit < self.cursor:
            return False
        batch = buffer.batch(self.cursor, limit, self._settings.batch_bytes_max)
        out.append(ApplyUpdates(self.previous, batch.up_to, batch.updates))
        self._applying_from, self._has_reached_prefix = self.cursor, batch.up_to == buffer.prefix
        self.applying_up_to = self.previous = batch.up_to
        self.applying_count = len(batch.updates)
        self.cursor = batch.up_to + 1
        return True
