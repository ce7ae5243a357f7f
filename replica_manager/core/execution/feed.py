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
The exception is a read that the wrapper has detached: nothing waits for it, and no request is blamed beside it (R6).

There are three special cases:

- Requests that a cell restart has settled have no updates. The domain executes them itself, whatever its role.
- In a mode without updates (`FeedSettings.has_updates`), the domain executes every request.
- A fresh domain receives nothing until it has loaded a snapshot. From that position on it is fed like a passive one.

Source: docs/internals/rules.md, L1: a role change never moves the cursor; R4: reads and ordered requests take turns.
"""

from collections import deque
from dataclasses import dataclass
from hashlib import sha256
from typing import NamedTuple

from exec_wrapper.protocol.wire import ApplyUpdates, Execute, OmitUpdates, Read, Sync, TakeState, ToWrapper, new_tuple
from replica_manager.core.execution.errors import FeedMisuse
from replica_manager.core.execution.power import Power, PowerAction
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.execution.update_buffer import Batch, UpdateBuffer
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.large_values import LARGE_BYTES
from replica_manager.protocol.peer_messages import Reads
from replica_manager.protocol.reasons import (
    ANSWERS_TOO_LARGE,
    CURSOR_INVALID,
    CURSOR_NOT_SYNCED,
    CURSOR_TOO_HIGH,
    EARLY_BATCH,
    SYNC_OUT_OF_RANGE,
    UNREQUESTED,
    WRONG_ANSWER,
    WRONG_BATCH,
)
from replica_manager.protocol.roles import Role

ANSWER_BYTES_MAX = 64 * 1024 * 1024
"""With this many bytes of undecided answers, a domain receives no more requests until other domains have voted."""
ANSWER_BYTES_LIMIT = 4 * ANSWER_BYTES_MAX
"""Above this the domain is retired: its answers to the requests already sent were far larger than expected."""
SPOOLED_BYTES_LIMIT = 4 * 1024 * 1024 * 1024
"""The same limit for large answers, which wait in files. Clients may request many downloads at once."""
ANSWER_BYTES_FREE = 1024
"""Answers up to this size are not counted: `open_requests_max` of them take only a few MiB."""
FORGETTING = 0.9
"""Decay factor of the expected answer size, applied with each counted answer."""

EXECUTES_IN_FLIGHT_MAX = 256
"""Unanswered requests per domain: enough to hide a round trip, few enough to bound its queue."""
EXECUTE_BYTES_IN_FLIGHT_MAX = 8 * 1024 * 1024
"""Total size of these requests, unless a single one is larger.

Otherwise large requests could fill the queue to a domain, which would look as if the domain had stopped reading.
"""
COLD_BATCH_POSITIONS_MAX = 1_000
"""With stopped passive replicas, a backlog is long and the caches are cold. Each batch must still meet its timeout."""
FRESH_WAITING_MAX = 100
"""With stopped passive replicas, a fresh domain is refreshed after this many updates, because it runs anyway."""


class OpenAnswers:
    """Limits the memory for one domain's answers, which the manager must keep until their requests are stable.

    A faulty domain can answer immediately, with frames of 16 MiB, while the other domains are busy with a slow request.
    Without these limits it could exhaust the manager's memory before any vote proved it faulty.
    """

    def __init__(self) -> None:
        self._bytes: dict[int, int] = {}
        self.byte_count = 0
        self._spooled_bytes = 0
        self.usual_bytes = 0.0
        """The expected size of an answer; 0 until one has been counted."""

    def has_room(self, in_flight: int) -> bool:
        """Whether another request may be sent while `in_flight` requests are unanswered."""
        return self.byte_count + in_flight * self.usual_bytes < ANSWER_BYTES_MAX

    def keep(self, sequence: int, byte_count: int) -> None:
        """Count the answer to `sequence`, which has to be kept.

        Raises:
            FeedMisuse: the domain's undecided answers exceed a hard limit.
        """
        self.usual_bytes = max(byte_count, FORGETTING * self.usual_bytes)
        self._bytes[sequence] = byte_count
        self.byte_count += byte_count
        self._spooled_bytes += byte_count if byte_count > LARGE_BYTES else 0
        if self.byte_count - self._spooled_bytes > ANSWER_BYTES_LIMIT or self._spooled_bytes > SPOOLED_BYTES_LIMIT:
            raise FeedMisuse(ANSWERS_TOO_LARGE.format(count=self.byte_count))

    def settle(self, sequence: int) -> None:
        """Stop counting the answer to `sequence`. Does nothing if none is counted."""
        byte_count = self._bytes.pop(sequence, 0)
        self.byte_count -= byte_count
        self._spooled_bytes -= byte_count if byte_count > LARGE_BYTES else 0


@dataclass(frozen=True, slots=True)
class FeedSettings:
    """When passive replicas are refreshed, and how.

    The servers refresh at different times. A server's *turn* is its place in the interval of `refresh_updates_max`
    updates.
    """

    refresh_updates_max: int
    """`U_max`: refresh after this many non-empty updates."""
    refresh_bytes_max: int
    refresh_lag_max: int
    """Refresh after this many sequence numbers, so that a run of read-only requests cannot block log truncation."""
    batch_bytes_max: int
    """Size limit of one `ApplyUpdates` frame."""
    is_passive_kept_running: bool
    has_updates: bool = True
    """Whether domains report updates for other domains to apply. If not, every domain executes every request."""
    linger_ms: int = 0
    """A passive domain is not suspended between refreshes that follow each other within this time (M8)."""
    is_passive_stopped: bool = False
    """Whether to suspend a domain means to stop it, and to resume it means to boot it from its disk.

    It is then stopped only after a sync, and when it has been idle for `linger_ms`.
    """

    def first_refresh_updates(self, server: int, server_count: int) -> int:
        """Return after how many updates a server takes its first turn at refreshing (M8)."""
        return max(1, self.refresh_updates_max * (server + 1) // server_count)


class PlacedReads(NamedTuple):
    """Unordered reads that a domain must execute when its state includes exactly the entries up to `position`."""

    position: int
    timestamp_us: int
    reads: Reads


class Feed:
    """Decides what one local domain is sent and when it is paused, and checks each answer against what was sent."""

    def __init__(self, domain: DomainId, role: Role, settings: FeedSettings, first_refresh_updates: int) -> None:
        """Create the feed of a domain that has not connected yet.

        `first_refresh_updates` differs by server, to stagger the refreshes.
        """
        self.domain = domain
        self.role = role
        self.active_since = 0
        """Position at which the domain last became active."""
        self.power = Power.STARTING
        self.is_linked = False
        self.cursor = 1
        self.previous = 0
        """The last sequence number covered by a frame that was sent."""
        self.confirmed = 0
        """The domain has executed or applied every sequence number up to and including this one."""
        self.synced_cursor = 1
        self.is_sync_due = False
        self.points: deque[int] = deque()
        """Positions at which the domain has yet to send a snapshot, ascending."""
        self._point_formats: dict[int, int] = {}
        """The state format requested for each of these positions."""
        self.state_format = 0
        """The highest state format that the domain can write and read, as its wrapper reports."""
        self.state_point = 0
        """Position of the snapshot that the domain is sending; 0 if none."""
        self.snapshot_ms = self._state_began_ms = 0
        """How long its last snapshot took, and when its current one began."""
        self.state_part_count = 0
        """Parts received of its current or most recent snapshot."""
        self.is_blocking = False
        """Whether its service cannot execute requests while it sends a snapshot."""
        self.executing: deque[int] = deque()
        """Requests sent and not yet answered, ascending."""
        self.read_prefixes: tuple[bytes, ...] = ()
        """How the requests start that the domain executes as reads, as its wrapper reports."""
        self.lanes, self.owes_readable = 1, False
        self.reads: deque[PlacedReads] = deque()
        """Reads that have not been sent, by ascending position."""
        self.reading: dict[int, tuple[Reads, int]] = {}
        """Reads that were sent and not yet answered, oldest first: token → batch and index."""
        self.detached: dict[int, tuple[Reads, int]] = {}
        """The unanswered reads that have left `reading`, because later frames may pass them."""
        self.reading_bytes = 0
        """The size of the reads in `reading`."""
        self._read_token = 0
        self.working_since_ms = 0
        """When the domain started to work on its next answer, if a request is outstanding."""
        self._executing_bytes: deque[int] = deque()
        self._bytes_in_flight = 0
        self.answers = OpenAnswers()
        self.answered_through = 0
        """The last sequence number that the domain has reported as executed or applied."""
        self.applying_up_to = 0
        """The last sequence number of the batch that it is applying; 0 if none."""
        self.applying_count = 0
        self._applying_from = 0
        self._has_reached_prefix = False
        """Whether its last batch contained every update that was stable at the time."""
        self.rewinding_to = 0
        """The first sequence number that it must undo; 0 if none. See `TentativeFeed`."""
        self._settings = settings
        self._refresh_updates = self._first_refresh_updates = first_refresh_updates
        """How many waiting updates trigger the next refresh, and how many trigger the first one."""
        self._keeps_turn = False
        self.now_ms = 0
        """The caller sets this before `pump` and `plan_power`."""
        self.refreshed_ms = -settings.linger_ms
        """When the domain was last sent a batch at its turn."""
        self._lingers_until_ms = 0
        self.is_syncing = False
        self._has_unsynced = False
        self._has_to_omit = not settings.has_updates
        """Whether `OmitUpdates` has yet to be sent to the domain."""
        self.is_alert = False
        """Whether a vote is stalled, so that a passive replica should run and apply all available updates."""
        self.has_full_share = role is not Role.STARTING
        """Whether the full CPU share was requested for it. Fresh domains boot with a low share."""
        self.is_filled = role is not Role.STARTING
        """Whether the domain has a state, so that it can receive requests and updates."""
        self.is_state_durable = self.is_filled
        """Whether that state is on its disk. Until then, the domain would not survive a power failure."""
        self.remembers_from = 0
        """If its service keeps a server, the first position that it executes even if that is decided (J1); else 0."""
        self.replay_through = 0
        """After a cell restart: the last sequence number that the domain executes itself, although it counts as
        stable.
        """
        self.is_expecting = False
        """Whether the position is known of the snapshot that this fresh domain will load."""
        self.has_former_disk = False
        """Whether it resumes with a former domain's disk, which holds an older state even before it is filled."""
        self._flush_at = 0
        """The position of a command that the cursor on the domain's disk must pass. See `flush_through`."""
        self._refreshes_through = 0
        """With stopped passive replicas: the stable prefix at the start of the last refresh."""
        self._stoppable_at = -1
        """The value of `previous` at the last sync that prepared a stop."""
        self.booted_ms: int | None = None
        """When the domain last came back from a stop."""

    def take_turns(self, first_refresh_updates: int) -> None:
        """Give a fresh domain its server's turn, counted from the snapshot that it will load (M8)."""
        self._refresh_updates = self._first_refresh_updates = first_refresh_updates
        self._keeps_turn = True

    def reconfigure(self, settings: FeedSettings) -> None:
        """Use other limits for refreshes. The server's turn keeps its place within the interval (M8)."""
        new, old = settings.refresh_updates_max, self._settings.refresh_updates_max
        self._refresh_updates = max(1, self._refresh_updates * new // old)
        self._first_refresh_updates = max(1, self._first_refresh_updates * new // old)
        self._settings = settings

    # -- reports from the domain and the hypervisor ------------------------------------------------------------

    def on_linked(self, cursor: int, delivered: int | None) -> None:
        """Start at the cursor from the wrapper's Hello. The domain is running.

        Args:
            cursor: the first sequence number that is not in its state, as it claims.
            delivered: the last position of the agreed log on this server; None if that is not known yet.

        Raises:
            FeedMisuse: the cursor is below 1, beyond the log, or beyond a position at which a snapshot is pending.
        """
        if delivered is not None:
            limit = self.points[0] if self.points else delivered + 1
            if cursor > limit:
                raise FeedMisuse(CURSOR_TOO_HIGH.format(cursor=cursor, limit=limit))
        if cursor < 1:
            raise FeedMisuse(CURSOR_INVALID.format(cursor=cursor))
        self.is_linked = True
        self._has_to_omit = not self._settings.has_updates
        self.power = Power.RUNNING
        if self.is_filled:
            self._set_cursor(cursor)
            # Its state may come from pages that the host or guest kernel has not yet written to disk.
            self.synced_cursor, self._has_unsynced = 1, cursor > 1

    @property
    def is_stopped(self) -> bool:
        """Whether the domain is stopped as a passive replica, or is on its way into or out of that state."""
        return self._settings.is_passive_stopped and self.power in (Power.SUSPENDING, Power.SUSPENDED, Power.RESUMING)

    def on_booted(self, cursor: int, now_ms: int) -> None:
        """Check the cursor in the Hello of a domain that was stopped. The feed continues where it was.

        Raises:
            FeedMisuse: the disk does not have the state that the domain had synced.
        """
        if cursor != self.synced_cursor:
            raise FeedMisuse(CURSOR_NOT_SYNCED.format(cursor=cursor, expected=self.synced_cursor))
        self.previous, self._stoppable_at, self.booted_ms = cursor - 1, -1, now_ms

    def _set_cursor(self, cursor: int) -> None:
        self.cursor = self.synced_cursor = cursor
        self.previous = self.confirmed = cursor - 1

    def take_role(self, role: Role, position: int) -> None:
        """Record that the domain has a new role from `position` on."""
        if role is Role.ACTIVE and self.role is not Role.ACTIVE:
            self.active_since = position
            self.remembers_from = self.remembers_from and position
        self.role = role

    def await_state(self, point: int) -> None:
        """Record that the fresh domain will load the snapshot at `point`. Updates from there on are retained for it."""
        self._set_cursor(point)
        self.is_expecting = True

    def expect_nothing(self) -> None:
        """Record that no snapshot is planned for the fresh domain at present."""
        self.is_expecting = False

    def on_filled(self) -> None:
        """Record that the fresh domain has loaded its snapshot. The state is durable only after the next sync."""
        self.is_filled = True
        self.synced_cursor = 1
        self._has_unsynced = self.is_sync_due = True

    def on_gone(self) -> None:
        """Record that the domain has stopped."""
        self.is_linked = False
        self.power = Power.GONE
        self.executing.clear()
        self._executing_bytes.clear()
        self._bytes_in_flight = 0

    def on_executed(self, sequence: int, *, has_update: bool) -> None:
        """Record the answer to request `sequence`.

        Raises:
            FeedMisuse: this is not the oldest outstanding request.
        """
        if not self.executing or self.executing[0] != sequence:
            raise FeedMisuse(
                WRONG_ANSWER.format(sequence=sequence, expected=self.executing[0] if self.executing else "nothing")
            )
        self.answered_through = self.executing.popleft()
        self._bytes_in_flight -= self._executing_bytes.popleft()
        self._note_confirmed()
        if has_update or not self._settings.has_updates:
            self._has_unsynced = True

    def on_applied(self, up_to: int) -> int:
        """Record that the domain has applied a batch, and return the number of updates in it.

        Raises:
            FeedMisuse: no such batch is outstanding, or requests sent before it are unanswered.
        """
        if not self.applying_up_to or up_to != self.applying_up_to:
            raise FeedMisuse(WRONG_BATCH.format(sequence=up_to, expected=self.applying_up_to or "nothing"))
        if self.executing:
            raise FeedMisuse(EARLY_BATCH.format(sequence=up_to, expected=self.executing[0]))
        self.applying_up_to = 0
        self.answered_through = up_to
        self._note_confirmed()
        if self.applying_count:
            self._has_unsynced = True
        if self._applying_from <= self._flush_at <= up_to:
            self._has_unsynced = self.is_sync_due = True
        return self.applying_count

    def on_rewound(self, cursor: int) -> None:
        """Record that the domain has undone every request from `cursor` on.

        Raises:
            FeedMisuse: no rewind was requested. Only `TentativeFeed` requests one.
        """
        raise FeedMisuse(UNREQUESTED.format(kind="Rewound"))

    def _note_confirmed(self) -> None:
        """Advance `confirmed` to just before the oldest outstanding request or batch."""
        if self.executing:
            self.confirmed = self.executing[0] - 1
        elif self.applying_up_to:
            self.confirmed = self._applying_from - 1
        else:
            self.confirmed = self.cursor - 1

    def on_synced(self, cursor: int) -> None:
        """Record that everything before `cursor` is on the domain's disk.

        The sync must cover at least what the domain has already answered. If less were accepted, one faulty domain
        could report "nothing yet" for ever, and no server in the cell could truncate its log.

        Raises:
            FeedMisuse: no sync was requested, or the cursor is beyond what was sent or below what was answered.
        """
        if not self.is_syncing or not self.answered_through < cursor <= self.cursor:
            raise FeedMisuse(SYNC_OUT_OF_RANGE.format(cursor=cursor, limit=self.cursor, sequence=self.answered_through))
        self.is_syncing = False
        self.is_state_durable = self.is_filled
        self.synced_cursor = max(self.synced_cursor, cursor)

    @property
    def awaited(self) -> tuple[DomainId, int] | None:
        """Identifies the oldest answer that the domain owes; None if it owes none.

        The number is a request's sequence number, the negated token of a read, or 0 for any other work.
        """
        if self.applying_up_to or self.rewinding_to or self.is_syncing or self.state_point:
            return self.domain, 0
        if self.reading:
            return self.domain, -next(iter(self.reading))
        return (self.domain, self.executing[0]) if self.executing else None

    @property
    def answered_read_count(self) -> int:
        """How many unordered reads the domain has answered or detached."""
        return self._read_token - len(self.reading)

    @property
    def is_held_up(self) -> bool:
        """Whether the service is blocked by a snapshot, and so cannot process what was sent after it."""
        return self.is_blocking and self.state_point > 0 and not self.executing

    @property
    def other_work(self) -> str:
        """Describes what keeps the domain from requests; empty if nothing does. Each case may rebuild a database."""
        if self.is_held_up:
            return f"a snapshot of {self.domain}"
        if self.rewinding_to:
            return f"a rollback of {self.domain}"
        return f"the updates that {self.domain} is applying" if self.applying_up_to else ""

    def owes_state(self, point: int) -> bool:
        """Whether the domain is sending the snapshot at `point`, or has yet to."""
        return self.state_point == point or point in self.points

    def cancel_state(self, point: int) -> bool:
        """Cancel the snapshot at `point`. Return whether the domain was already sending it."""
        if point in self.points:
            self.points.remove(point)
            del self._point_formats[point]
        if self.state_point != point:
            return False
        self.state_point = 0
        return True

    def on_snapshot_sent(self, point: int) -> None:
        """Record that the last part of the snapshot at `point` has arrived."""
        if point == self.state_point:
            self.state_point, self.snapshot_ms = 0, self.now_ms - self._state_began_ms

    # -- snapshots, syncs, and what must be retained -----------------------------------------------------------

    def request_state(self, point: int, state_format: int) -> None:
        """Request a snapshot at `point`, in the state format that all donors use."""
        self.points.append(point)
        self._point_formats[point] = state_format

    @property
    def holds_the_log(self) -> bool:
        """Whether the log from its cursor on must be retained for the domain, also across a power failure.

        For a fresh domain this starts as soon as its snapshot position is known. If the log were truncated while it
        loads the snapshot, the entries between the snapshot and the start of the log would be lost to it.
        """
        return self.power is not Power.GONE and (self.is_filled or self.is_expecting)

    def request_sync(self) -> None:
        """Request a sync if anything is unsynced. An active domain syncs now, a passive one at its next refresh."""
        self.is_sync_due = self._has_unsynced

    def flush_through(self, position: int) -> None:
        """Move the cursor on the domain's disk past a command, even if the domain is passive or the cell is idle."""
        self._flush_at = position
        self.is_sync_due |= self._has_unsynced

    def durable_through(self, buffer: UpdateBuffer) -> int:
        """Return the sequence number up to which all effects are on the domain's disk. Entries without effect count."""
        if self._has_unsynced or self.is_syncing:
            return self.synced_cursor - 1
        if self._is_fed_updates_alone and not self.applying_up_to:
            return max(self.confirmed, buffer.next_update(self.cursor) - 1)
        # What is sent but unconfirmed is not on disk, and would have to be sent again after a power failure.
        return self.confirmed

    @property
    def is_replaying(self) -> bool:
        """Whether the domain must still execute requests itself, even if they are stable."""
        return self.cursor <= self.replay_through or not self._settings.has_updates

    @property
    def executes_from(self) -> int | None:
        """The first sequence number whose request the domain needs even if it is stable; None if it needs none."""
        is_needed = self.confirmed < self.replay_through or not self._settings.has_updates
        return self.confirmed + 1 if is_needed else None

    def needed_from(self, buffer: UpdateBuffer) -> int:
        """Return the first sequence number that the domain may still need from the log."""
        if self._is_fed_updates_alone:
            return min(self.confirmed + 1, self.cursor) if self.applying_up_to else buffer.next_update(self.cursor)
        return self.confirmed + 1

    @property
    def _is_fed_updates_alone(self) -> bool:
        """Whether the domain needs only updates: it is passive and has no request left to execute."""
        return self.role is Role.PASSIVE and not self.executing and not self.is_replaying

    # -- CPU time ----------------------------------------------------------------------------------------------

    def is_refresh_due(self, buffer: UpdateBuffer) -> bool:
        """Whether a passive domain should be resumed to apply updates."""
        waiting, settings = buffer.waiting_count(self.cursor), self._settings
        bytes_max, lag_max = settings.refresh_bytes_max, settings.refresh_lag_max
        if settings.is_passive_stopped:
            if self.cursor <= self._refreshes_through or (self.role is Role.STARTING and waiting >= FRESH_WAITING_MAX):
                return True
            # Boots are slow and rare, so the servers take turns whichever limit is reached first.
            bytes_max = bytes_max * self._refresh_updates // settings.refresh_updates_max
            lag_max = max(1, lag_max * self._refresh_updates // settings.refresh_updates_max)
        return (
            waiting >= self._refresh_updates
            or (self.is_alert and waiting > 0)
            or buffer.prefix - self.cursor >= lag_max
            or (waiting > 0 and buffer.waiting_bytes(self.cursor) >= bytes_max)
            or (bool(self.points) and buffer.prefix >= self.points[0] - 1)
            or self.cursor <= buffer.wanted_on_disk
            or self.cursor <= self._flush_at <= buffer.prefix
        )

    @property
    def is_lingering(self) -> bool:
        """Whether the next refresh is expected so soon that it is cheaper to leave the domain running."""
        return self.now_ms < self._lingers_until_ms

    def plan_power(self, buffer: UpdateBuffer) -> PowerAction | None:
        """Return the hypervisor action that is needed now, if any, and record it as requested."""
        if not self.is_linked or self.power is Power.GONE:
            return None
        if self._settings.is_passive_stopped and self.power is Power.RUNNING and self._needs_cpu(buffer):
            self._lingers_until_ms = self.now_ms + self._settings.linger_ms
        if self.power is Power.SUSPENDED and self._needs_cpu(buffer):
            self.power = Power.RESUMING
            return PowerAction.RESUME
        if self.power is Power.RUNNING and not self._needs_cpu(buffer) and not self.is_lingering:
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
        if self._settings.is_passive_stopped and self.role is Role.STARTING:
            return True
        busy = self.applying_up_to or self.is_syncing or self.state_point or self.executing or self.is_replaying
        is_sync_wanted = self._has_unsynced and self.synced_cursor <= buffer.wanted_on_disk
        busy = busy or self._owes_last_sync
        return bool(busy or self.reading or self.detached) or is_sync_wanted or self.is_refresh_due(buffer)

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
        """Send the next frame, or skip a position that needs none. Return False if the domain has to wait."""
        if self.reads and self.reads[0].position < self.cursor:
            return self._send_reads(out)
        if self.is_sync_due and self._maybe_sync(out):
            return True
        if self.points and self._maybe_take_state(out):
            return True
        if self.applying_up_to:
            return False
        # A command needs no frame. Even an empty batch of updates would wait for all lanes, and end the run of reads.
        is_behind = self.cursor <= buffer.prefix and not self.is_replaying and not self._must_execute(requests)
        if is_behind and (not requests.is_command(self.cursor) or self.cursor == self._flush_at):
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

    def _must_execute(self, requests: RequestLog) -> bool:
        """Whether the domain executes the request at its cursor although it is decided. See `TentativeFeed`."""
        return False

    def _send_reads(self, out: list[ToWrapper]) -> bool:
        if self.executing or self.applying_up_to or self.is_held_up or len(self.reading) >= EXECUTES_IN_FLIGHT_MAX:
            return False
        if self.reading_bytes >= EXECUTE_BYTES_IN_FLIGHT_MAX:
            return False
        position, timestamp_us, reads = self.reads.popleft()
        assert position + 1 == self.cursor, "R1: the feed has passed the position of a read"
        for index, payload in enumerate(reads.payloads):
            self._read_token = token = self._read_token + 1
            self.reading[token] = (reads, index)
            self.reading_bytes += len(payload)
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
        assert self.previous < sequence == self.cursor, "L1: a domain receives each request once, and in order"
        is_withheld = record.is_held or record.is_frozen or record.is_skipped
        assert not is_withheld, "L13: no further domain receives a held, frozen or skipped request"
        out.append(new_tuple(Execute, (self.previous, sequence, record.timestamp_us, record.seed, record.payload)))
        self.previous, self.cursor = sequence, sequence + 1
        self.executing.append(sequence)
        self._executing_bytes.append(record.payload_bytes)
        self._bytes_in_flight += record.payload_bytes
        return True

    def _step_passive(self, buffer: UpdateBuffer, out: list[ToWrapper]) -> bool:
        """Send a snapshot request, a batch of updates or a sync, if one is due. Return whether more may follow."""
        if self.applying_up_to or self.executing:
            return False
        if self._maybe_take_state(out):
            return True
        if self.role is Role.STARTING and self.is_sync_due and self._has_reached_prefix:
            # It gets its role only after a sync, and under steady writes another refresh would always be due first.
            self._maybe_sync(out)
        if self.cursor <= self._refreshes_through:
            return self._apply(buffer, out)
        if self.is_refresh_due(buffer) and self.cursor <= buffer.prefix:
            if self.role is Role.STARTING and self._keeps_turn:
                return self._catch_up(buffer, out)
            if buffer.waiting_count(self.cursor) >= self._refresh_updates:
                self._note_turn()
            # A snapshot or a long log refreshes the passive replicas of all servers at once. Stagger them again.
            is_common = bool(self.points) or self.cursor <= max(buffer.wanted_on_disk, self._flush_at)
            self._refresh_updates = self._first_refresh_updates if is_common else self._settings.refresh_updates_max
            if self._settings.is_passive_stopped:  # One boot must apply all that waits, however many batches it is.
                self._refreshes_through = buffer.prefix
            return self._apply(buffer, out)
        if self._owes_last_sync and not (self.is_syncing or self.state_point):
            self._stoppable_at = self.previous
            self._maybe_sync(out)
        elif self.is_sync_due and self.confirmed == self.cursor - 1:
            self._maybe_sync(out)
        return False

    @property
    def _owes_last_sync(self) -> bool:
        """Whether a stop needs a sync first. Even a frame without an update moves the cursor that a boot shows."""
        is_stoppable = self._settings.is_passive_stopped and self.role is Role.PASSIVE
        return is_stoppable and self.power is Power.RUNNING and self._stoppable_at != self.previous

    def _note_turn(self) -> None:
        """Record a regular refresh. If it soon follows the previous one, keep the domain running for a while."""
        if self.now_ms - self.refreshed_ms < self._settings.linger_ms:
            self._lingers_until_ms = self.now_ms + self._settings.linger_ms
        self.refreshed_ms = self.now_ms

    def _catch_up(self, buffer: UpdateBuffer, out: list[ToWrapper]) -> bool:
        """Send a fresh domain a batch. Its turns count from its snapshot, however many of them the batch covers."""
        if not self._apply(buffer, out):
            return False
        until_turn = self._refresh_updates - self.applying_count
        self._refresh_updates = (until_turn - 1) % self._settings.refresh_updates_max + 1
        return True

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
        assert self.points[0] == self.cursor, "L1: the feed has passed a position at which a snapshot was requested"
        self.state_point, self.state_part_count = self.points.popleft(), 0
        self._state_began_ms = self.now_ms
        state_format = self._point_formats.pop(self.state_point)
        out.append(TakeState(self.previous, self.state_point, state_format))
        self.previous = self.state_point - 1
        return True

    def _apply(self, buffer: UpdateBuffer, out: list[ToWrapper]) -> bool:
        limit = min(buffer.prefix, self.points[0] - 1) if self.points else buffer.prefix
        if self.remembers_from and self.role is Role.ACTIVE:
            limit = min(limit, max(self.cursor, self.remembers_from - 1))
        if self.reads:
            limit = min(limit, self.reads[0].position)
        if self._settings.is_passive_stopped and self.role is not Role.STARTING:
            limit = min(limit, self.cursor + COLD_BATCH_POSITIONS_MAX - 1)
        if limit < self.cursor:
            return False
        batch = buffer.batch(self.cursor, limit, self._settings.batch_bytes_max)
        assert batch.up_to <= buffer.prefix, "L1: updates are stable"
        self._has_reached_prefix = batch.up_to == buffer.prefix
        out.append(self.send_batch(batch))
        return True

    def send_batch(self, batch: Batch) -> ApplyUpdates:
        """Move the cursor past the next stable updates, and return the frame that the caller must send."""
        assert self.previous < self.cursor <= batch.up_to, "L1: updates are sent once"
        frame = ApplyUpdates(self.previous, batch.up_to, batch.updates)
        self._applying_from = self.cursor
        self.applying_up_to = self.previous = batch.up_to
        self.applying_count = len(batch.updates)
        self.cursor = batch.up_to + 1
        return frame
