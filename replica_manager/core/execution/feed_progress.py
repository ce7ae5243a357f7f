"""The bookkeeping of a feed: what a domain was sent, has answered and has synced. `feed` builds on it."""

import enum
from collections import deque
from dataclasses import dataclass

from replica_manager.core.execution.errors import FeedMisuse
from replica_manager.core.execution.open_answers import OpenAnswers
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.protocol.identifiers import DomainId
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


class Power(enum.Enum):
    """Whether the domain has CPU time."""

    STARTING = "starting"
    RUNNING = "running"
    SUSPENDING = "suspending"
    SUSPENDED = "suspended"
    RESUMING = "resuming"
    GONE = "gone"


@dataclass(frozen=True, slots=True)
class FeedSettings:
    """When a passive domain is refreshed."""

    refresh_updates_max: int
    """`U_max`: non-empty updates."""
    refresh_bytes_max: int
    refresh_lag_max: int
    """Numbers, with or without update: so that a stretch of read-only requests does not hold the log for ever."""
    batch_bytes_max: int
    """Bytes of one `ApplyUpdates` frame."""
    is_passive_kept_running: bool
    has_updates: bool = True
    """Whether domains tell what requests change, for others to apply.  Else every domain executes everything."""


class FeedProgress:
    """What one local domain was handed, has answered and is to be handed next."""

    def __init__(self, domain: DomainId, role: Role, settings: FeedSettings, first_refresh_updates: int) -> None:
        """Make the feed of a domain that has not said Hello.

        Args:
            domain: its name.
            role: its role in the cell.
            settings: see `FeedSettings`.
            first_refresh_updates: the first refresh comes after this many updates (staggered over the servers).
        """
        self.domain = domain
        self.role = role
        self.active_since = 0
        """Position from which it is active, if it is."""
        self.power = Power.STARTING
        self.is_linked = False
        self.cursor = 1
        self.previous = 0
        """Last number covered by a frame."""
        self.confirmed = 0
        """Every number up to and including this one is executed or applied by the domain."""
        self.synced_cursor = 1
        self.is_sync_due = False
        self.points: deque[int] = deque()
        """Positions at which the domain will give its state, ascending."""
        self._point_formats: dict[int, int] = {}
        """In which format it will give it there."""
        self.state_format = 0
        """The newest format in which it gives and takes states, as its wrapper says."""
        self.state_point = 0
        """Position whose state is streaming; 0: none."""
        self.state_part_count = 0
        """Parts of states that it has given."""
        self.is_blocking = False
        """Whether its service executes nothing while it gives its state."""
        self.executing: deque[int] = deque()
        """Handed and not answered, ascending."""
        self.working_since_ms = 0
        """Since when it works for its next answer, if it was handed a request."""
        self._executing_bytes: deque[int] = deque()
        self._bytes_in_flight = 0
        self.answers = OpenAnswers()
        self._answered_through = 0
        """Last number of which the domain has said that its state covers it."""
        self.applying_up_to = 0
        """Last number of the batch that is being applied; 0: none."""
        self.applying_count = 0
        self._applying_from = 0
        self.rewinding_to = 0
        """First number that it has to undo; 0: none.  See `TentativeFeed`."""
        self._settings = settings
        self._refresh_updates = self._first_refresh_updates = first_refresh_updates
        self.is_syncing = False
        self._has_unsynced = False
        self._has_to_omit = not settings.has_updates
        """Whether the domain has yet to be told that nobody wants its updates."""
        self.is_alert = False
        """Whether a vote stalls, so that a sleeper should be awake and as far as updates reach."""
        self.has_full_share = role is not Role.STARTING
        """Whether it was asked for that it has the CPU share of a domain that serves; fresh ones boot without."""
        self.is_filled = role is not Role.STARTING
        """Whether it holds a state that it can be fed from."""
        self.is_state_durable = self.is_filled
        """Whether that state is on its disk: before, it could not come back after a loss of power."""
        self.replay_through = 0
        """Last number that it executes for itself after a restart of the cell although it counts as stable here."""
        self.is_expecting = False
        """Whether the point is known whose state it gets."""

    # -- what the domain and the hypervisor say ----------------------------------------------------------------

    def on_linked(self, cursor: int, delivered: int | None) -> None:
        """The wrapper said Hello with this cursor; it has CPU time.

        Args:
            cursor: the first number that is not in its state, as it claims.
            delivered: the last number of the agreed order here; None: not known yet.

        Raises:
            FeedMisuse: it claims what cannot be: to be beyond the order, or beyond a position that it was to halt at.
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
            self._stand_at(cursor)
            # It may come back from pages that the kernel, here or in its guest, has not written yet.
            self.synced_cursor, self._has_unsynced = 1, cursor > 1

    def _stand_at(self, cursor: int) -> None:
        self.cursor = self.synced_cursor = cursor
        self.previous = self.confirmed = cursor - 1

    def take_role(self, role: Role, position: int) -> None:
        """The domain has another role from this position on."""
        if role is Role.ACTIVE and self.role is not Role.ACTIVE:
            self.active_since = position
        self.role = role

    def await_state(self, point: int) -> None:
        """The fresh domain will be filled with the state at `point`: updates from there on are kept for it."""
        self._stand_at(point)
        self.is_expecting = True

    def expect_nothing(self) -> None:
        """The fresh domain gets no state for now."""
        self.is_expecting = False

    def on_filled(self) -> None:
        """The fresh domain holds the state at its cursor; it is on its disk only after the next sync."""
        self.is_filled = True
        self.synced_cursor = 1
        self._has_unsynced = self.is_sync_due = True

    def on_gone(self) -> None:
        """The domain is no more."""
        self.is_linked = False
        self.power = Power.GONE
        self.executing.clear()
        self._executing_bytes.clear()
        self._bytes_in_flight = 0

    def on_executed(self, sequence: int, *, has_update: bool) -> None:
        """The domain executed `sequence`.

        Raises:
            FeedMisuse: it was not asked, or not in this order.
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
        """The domain applied a batch; return how many updates it had.

        Raises:
            FeedMisuse: no such batch is outstanding, or requests handed before it are not answered.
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
        """The domain has undone every request from `cursor` on.

        Raises:
            FeedMisuse: it was not asked to.
        """
        raise FeedMisuse(UNREQUESTED.format(kind="Rewound"))

    def _note_confirmed(self) -> None:
        """Everything before the oldest answer that is outstanding is executed or applied."""
        if self.executing:
            self.confirmed = self.executing[0] - 1
        elif self.applying_up_to:
            self.confirmed = self._applying_from - 1
        else:
            self.confirmed = self.cursor - 1

    def on_synced(self, cursor: int) -> None:
        """Everything before `cursor` is on the domain's disk.

        That covers at least what it answered before: were less believed, one domain could say "nothing yet" for ever,
        and no server of the cell could ever forget its log.

        Raises:
            FeedMisuse: not asked, a cursor that the domain was never handed, or one below what it has answered.
        """
        if not self.is_syncing or not self._answered_through < cursor <= self.cursor:
            raise FeedMisuse(
                SYNC_OUT_OF_RANGE.format(cursor=cursor, limit=self.cursor, sequence=self._answered_through)
            )
        self.is_syncing = False
        self.is_state_durable = self.is_filled
        self.synced_cursor = max(self.synced_cursor, cursor)

    @property
    def is_held_up(self) -> bool:
        """Whether its service does nothing of what was asked since, because it gives its state."""
        return self.is_blocking and self.state_point > 0 and not self.executing

    def owes_state(self, point: int) -> bool:
        """Whether it gives its state at `point`, or will."""
        return self.state_point == point or point in self.points

    def cancel_state(self, point: int) -> bool:
        """Nobody needs the state at `point` any more; return whether it streams now."""
        if point in self.points:
            self.points.remove(point)
            del self._point_formats[point]
        if self.state_point != point:
            return False
        self.state_point = 0
        return True

    def on_snapshot_sent(self, point: int) -> None:
        """The last part of the state at `point` has come."""
        if point == self.state_point:
            self.state_point = 0

    # -- what the cell wants -----------------------------------------------------------------------------------

    def request_state(self, point: int, state_format: int) -> None:
        """Have the domain give its state as of `point`, in the format that all others give it in."""
        self.points.append(point)
        self._point_formats[point] = state_format

    @property
    def holds_the_log(self) -> bool:
        """Whether numbers from its cursor on must be kept for it, also behind a loss of power.

        So it is from the moment on that it is to be filled with the state there: nobody else could tell it what came
        between that state and the begin of a log that was cut meanwhile.
        """
        return self.power is not Power.GONE and (self.is_filled or self.is_expecting)

    def request_sync(self) -> None:
        """Have the domain make its state durable: an active one now, a passive one at its next refresh."""
        self.is_sync_due = self._has_unsynced

    def durable_through(self, buffer: UpdateBuffer) -> int:
        """Return the last number whose effects are on the domain's disk, numbers without effect included."""
        if self._has_unsynced or self.is_syncing:
            return self.synced_cursor - 1
        if self._is_fed_updates_alone and not self.applying_up_to:
            return max(self.confirmed, buffer.next_update(self.cursor) - 1)
        # What is handed and not confirmed is not on the disk: a power cut would have to feed it again.
        return self.confirmed

    @property
    def is_replaying(self) -> bool:
        """Whether it has yet to be handed requests that it executes for itself though they may be stable."""
        return self.cursor <= self.replay_through or not self._settings.has_updates

    @property
    def executes_from(self) -> int | None:
        """The first number whose request it needs though it counts as stable; None: it needs none."""
        is_needed = self.confirmed < self.replay_through or not self._settings.has_updates
        return self.confirmed + 1 if is_needed else None

    def needed_from(self, buffer: UpdateBuffer) -> int:
        """Return the first number that the domain may still need from the log."""
        if self._is_fed_updates_alone:
            return min(self.confirmed + 1, self.cursor) if self.applying_up_to else buffer.next_update(self.cursor)
        return self.confirmed + 1

    @property
    def _is_fed_updates_alone(self) -> bool:
        """Whether numbers without update are nothing to it: it is passive and has no request to execute any more."""
        return self.role is Role.PASSIVE and not self.executing and not self.is_replaying

    # Alias for release 0.1.0.
    on_state_given = on_snapshot_sent
