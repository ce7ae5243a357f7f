"""The bookkeeping of a feed: what a domain was sent, has answered and has synced. `feed` builds on it."""

from collections import deque
from dataclasses import dataclass
from typing import NamedTuple

from replica_manager.core.execution.errors import FeedMisuse
from replica_manager.core.execution.open_answers import OpenAnswers
from replica_manager.core.execution.power import Power as Power
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.peer_messages import Reads
from replica_manager.protocol.reasons import (
    CURSOR_INVALID,
    CURSOR_TOO_HIGH,
    EARLY_BATCH,
    SYNC_OUT_OF_RANGE,
    UNREQUESTED,
    WRONG_ANSWER,
    WRONG_BATCH,
)
from replica_manager.protocol.roles import Role


@dataclass(frozen=True, slots=True)
class FeedSettings:
    """When passive replicas are refreshed, and how."""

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


class PlacedReads(NamedTuple):
    """Unordered reads that a domain must execute when its state includes exactly the entries up to `position`."""

    position: int
    timestamp_us: int
    reads: Reads


class FeedProgress:
    """What one local domain was sent, has answered and has synced. It checks each answer against what was sent."""

    def __init__(self, domain: DomainId, role: Role, settings: FeedSettings, first_refresh_updates: int) -> None:
        """Create the feed of a domain that has not connected yet.

        Args:
            domain: the domain's name.
            role: its role in the cell.
            settings: see `FeedSettings`.
            first_refresh_updates: updates before the first refresh; differs by server, to stagger the refreshes.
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
        self._read_token = 0
        self.working_since_ms = 0
        """When the domain started to work on its next answer, if a request is outstanding."""
        self._executing_bytes: deque[int] = deque()
        self._bytes_in_flight = 0
        self.answers = OpenAnswers()
        self._answered_through = 0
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
        self.replay_through = 0
        """After a cell restart: the last sequence number that the domain executes itself, although it counts as
        stable.
        """
        self.is_expecting = False
        """Whether the position is known of the snapshot that this fresh domain will load."""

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

    def _set_cursor(self, cursor: int) -> None:
        self.cursor = self.synced_cursor = cursor
        self.previous = self.confirmed = cursor - 1

    def take_role(self, role: Role, position: int) -> None:
        """Record that the domain has a new role from `position` on."""
        if role is Role.ACTIVE and self.role is not Role.ACTIVE:
            self.active_since = position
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
        self._answered_through = self.executing.popleft()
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
        self._answered_through = up_to
        self._note_confirmed()
        if self.applying_count:
            self._has_unsynced = True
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
        if not self.is_syncing or not self._answered_through < cursor <= self.cursor:
            raise FeedMisuse(
                SYNC_OUT_OF_RANGE.format(cursor=cursor, limit=self.cursor, sequence=self._answered_through)
            )
        self.is_syncing = False
        self.is_state_durable = self.is_filled
        self.synced_cursor = max(self.synced_cursor, cursor)

    @property
    def awaited(self) -> tuple[DomainId, int] | None:
        """Identifies the oldest answer that the domain owes; None if it owes none."""
        if self.applying_up_to or self.rewinding_to or self.is_syncing or self.state_point:
            return self.domain, 0
        if self.reading:
            return self.domain, -next(iter(self.reading))
        return (self.domain, self.executing[0]) if self.executing else None

    @property
    def answered_read_count(self) -> int:
        """How many unordered reads the domain has answered."""
        return self._read_token - len(self.reading)

    @property
    def is_held_up(self) -> bool:
        """Whether the service is blocked by a snapshot, and so cannot process what was sent after it."""
        return self.is_blocking and self.state_point > 0 and not self.executing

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
            self.state_point = 0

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

    # Alias for release 0.1.0.
    on_state_given = on_snapshot_sent
