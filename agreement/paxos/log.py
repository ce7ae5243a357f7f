"""Turns decided batches into the agreed sequence of entries, and keeps recent batches for lagging servers.

Each configuration has its own log of slots, which ends at its first change. `fold` is a pure function of the previous
state and the decided batch, and every server applies it to the same batches in the same order. So all servers deliver
the same entries and changes with the same sequence numbers.

Rules: docs/internals/rules.md, A1: one order on all servers; A2: each entry at most once; A3: membership changes are
log entries.
"""

from collections import OrderedDict, deque
from collections.abc import Iterable
from itertools import islice
from typing import NamedTuple

from agreement.changes import Batch, Change, Entry, ServerJoined, ServerLeft, WitnessReplaced
from agreement.identifiers import number_follows
from agreement.output import Delivery
from agreement.paxos.configuration import Configuration
from agreement.paxos.records import BaseRecord


class LogState(NamedTuple):
    """The state of the log at a slot boundary: everything that determines the effect of the next batch."""

    configuration: Configuration
    next_slot: int
    """The next slot in the log of `configuration`."""
    sequence: int
    """The sequence number of the last delivered entry."""
    origins: dict[int, int]
    """The last delivered entry number of each server that has one. Never modified in place."""

    def record(self) -> BaseRecord:
        """Return the form in which this state is stored and sent."""
        return BaseRecord(self.configuration, self.next_slot, self.sequence, tuple(sorted(self.origins.items())))

    @classmethod
    def of_record(cls, record: BaseRecord) -> LogState:
        """Build the state from the result of `record`."""
        return cls(record.configuration, record.next_slot, record.sequence, dict(record.origins))

    @property
    def position(self) -> tuple[int, int]:
        """`(configuration, next slot)`, which increases with every decided slot."""
        return self.configuration.number, self.next_slot


def fold(state: LogState, batch: Batch) -> tuple[LogState, list[Delivery]]:
    """Apply the next decided batch. Return the new state and the deliveries.

    An entry is dropped, and gets no sequence number, in two cases: its origin's incarnation is not in the
    configuration, or its number is not the origin's next one. The second case covers duplicates, and entries whose
    predecessor was lost in a leader change. Each origin's entries are thus delivered at most once and in order.
    """
    sequence, origins = state.sequence, state.origins
    deliveries: list[Delivery] = []
    if batch.entries:
        origins = dict(origins)
        sequence = _fold_entries(state.configuration, batch.entries, sequence, origins, deliveries)
    if batch.change is None:
        return LogState(state.configuration, state.next_slot + 1, sequence, origins), deliveries
    sequence += 1
    deliveries.append(Delivery(sequence, batch.change))
    following = state.configuration.after(batch.change)
    return LogState(following, 0, sequence, _origins_after(batch.change, origins)), deliveries


def _fold_entries(
    configuration: Configuration,
    entries: Iterable[Entry],
    sequence: int,
    origins: dict[int, int],
    deliveries: list[Delivery],
) -> int:
    """Deliver the entries that `fold` keeps, updating `origins` and `deliveries`. Return the last sequence number."""
    incarnations = dict(configuration.servers)
    for entry in entries:
        server, number = entry.server, entry.number
        last = origins.get(server, 0)
        if (number == last + 1 or number_follows(number, last)) and incarnations.get(server) == entry.incarnation:
            origins[server] = number
            sequence += 1
            deliveries.append(Delivery(sequence, entry))
    return sequence


def _origins_after(change: Change, origins: dict[int, int]) -> dict[int, int]:
    match change:
        case ServerLeft(server=server) | ServerJoined(server=server):
            return {origin: number for origin, number in origins.items() if origin != server}
        case WitnessReplaced():
            return origins


class _Boundary(NamedTuple):
    """A decided batch, and the state after it."""

    raw: bytes
    after: LogState


_BOUNDARY_BYTES = 704
"""Memory overhead of one retained batch, measured with two origins. It makes empty batches count towards the limit."""
_ABOVE_BASE_MAX = 16_384
"""Beyond this many slot boundaries, every second one is forgotten, so that memory stays bounded while the application
cannot compact the log. `compact` then stops at an earlier boundary, which only keeps more of the log.
"""


class Log:
    """The current log state, and the recent decided batches that are kept in memory for lagging servers."""

    def __init__(self, base: LogState, history_bytes_max: int) -> None:
        self.state = base
        self.base = base
        """The state from which a restart replays the log."""
        self.skip_through = 0
        """Entries up to this sequence number are covered by a snapshot and are not delivered."""
        self._above_base: deque[LogState] = deque()
        """The states to which `base` may move: the one after each slot above it, unless there are too many."""
        self._history: OrderedDict[tuple[int, int], _Boundary] = OrderedDict()
        """The most recent batches by position, without gaps, ending at `state`."""
        self._history_start = base
        self._history_bytes = 0
        self._history_bytes_max = history_bytes_max
        self.decided_bytes = 0
        """Total size of all batches that this process has appended."""

    @property
    def decided(self) -> int:
        """The highest slot of the decided prefix of the current configuration, or -1 if it is empty."""
        return self.state.next_slot - 1

    @property
    def delivered(self) -> int:
        """Highest sequence number delivered."""
        return max(self.state.sequence, self.skip_through)

    @property
    def start(self) -> tuple[int, int]:
        """The position of the oldest batch that is kept in memory."""
        return self._history_start.position

    @property
    def sequence_min(self) -> int:
        """The lowest sequence number that a snapshot must cover so that its receiver can continue from this log."""
        return self._history_start.sequence

    @property
    def history_bytes(self) -> int:
        """The memory that the retained batches use."""
        return self._history_bytes

    def append(self, raw: bytes, batch: Batch) -> list[Delivery]:
        """Append the decided batch of the next slot, and return its deliveries."""
        position = self.state.position
        self.state, deliveries = fold(self.state, batch)
        self._above_base.append(self.state)
        if self.state.next_slot % _ABOVE_BASE_MAX == 0 and len(self._above_base) > _ABOVE_BASE_MAX:
            self._above_base = deque(islice(self._above_base, 0, None, 2))
        self._history[position] = _Boundary(raw, self.state)
        size = len(raw)
        self.decided_bytes += size
        self._history_bytes += size + _BOUNDARY_BYTES
        while self._history_bytes > self._history_bytes_max:
            self._drop_oldest()
        if deliveries and deliveries[0].sequence <= self.skip_through:
            deliveries = [delivery for delivery in deliveries if delivery.sequence > self.skip_through]
        return deliveries

    def release(self, needed_from: tuple[int, int], bytes_kept: int) -> None:
        """Drop batches before position `needed_from` until the retained batches use at most `bytes_kept`."""
        while self._history_bytes > bytes_kept and next(iter(self._history)) < needed_from:
            self._drop_oldest()

    def _drop_oldest(self) -> None:
        _, boundary = self._history.popitem(last=False)
        self._history_bytes -= len(boundary.raw) + _BOUNDARY_BYTES
        self._history_start = boundary.after

    def compact(self, sequence: int) -> bool:
        """Move `base` to the last slot boundary at or below `sequence`. Return whether it moved."""
        old = self.base
        states = self._above_base
        while states and states[0].sequence <= sequence:
            self.base = states.popleft()
        return self.base is not old

    def install(self, state: LogState, sequence: int) -> None:
        """Continue from a snapshot with the log state `state` and an application state that covers `sequence`.

        `base` does not move until `compact` reports that the application has made the snapshot durable.
        """
        assert state.position > self.state.position, "a snapshot must be ahead of the log"
        assert sequence >= state.sequence, "the application state must cover the slot boundary"
        self.state = self._history_start = state
        self.skip_through = sequence
        self._above_base = deque([state])
        self._history.clear()
        self._history_bytes = 0

    def read_from(self, position: tuple[int, int], bytes_max: int) -> list[bytes] | None:
        """Return decided batches of one configuration from `position` on, or None if they are no longer kept.

        The batches total at most `bytes_max`, except that the first one is returned whatever its size.
        """
        if position >= self.state.position:
            return []
        batches: list[bytes] = []
        number, slot = position
        size = 0
        while (boundary := self._history.get((number, slot))) is not None:
            size += len(boundary.raw)
            if batches and size > bytes_max:
                break
            batches.append(boundary.raw)
            slot += 1
        return batches or None

    def entries_after(self, position: tuple[int, int]) -> int | None:
        """Return how many entries follow the batch at `position`, or None if that batch is no longer kept."""
        if position >= self.state.position:
            return 0
        boundary = self._history.get(position)
        return None if boundary is None else self.state.sequence - boundary.after.sequence

    def state_at(self, sequence: int) -> LogState | None:
        """Return the state at the last slot boundary at or below `sequence`, or None if it is no longer kept.

        After a restart, `sequence` may be beyond the end of the log, because the application can be ahead of it.
        """
        if sequence < self.sequence_min:
            return None
        found = self._history_start
        for boundary in self._history.values():
            if boundary.after.sequence > sequence:
                break
            found = boundary.after
        return found
