"""Buffers the updates of the contiguous stable prefix until every local domain has them.

A fresh domain needs every update since its snapshot, and loading a large snapshot takes minutes. The oldest updates
therefore move to disk in *segments*, and only a few numbers per segment stay in memory.

Source: SPARE §4.3.2.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import accumulate
from operator import attrgetter
from typing import NamedTuple, Protocol

import msgspec

from replica_manager.protocol.large_values import is_view

UPDATE_OVERHEAD_BYTES = 16
"""Upper bound of what a frame or a segment adds to each update."""
SEGMENTS_IN_MEMORY = 8
"""A segment is this fraction of what may stay in memory. It is also one batch, which a domain must apply in time."""

_decoder = msgspec.msgpack.Decoder(list[tuple[int, bytes]])
_last = attrgetter("last")


class Batch(NamedTuple):
    """The content of one `ApplyUpdates` frame."""

    up_to: int
    updates: tuple[tuple[int, bytes], ...]


@dataclass(frozen=True, slots=True)
class SpoolSettings:
    """When updates move to disk, and how much space they may use there."""

    disk_bytes_max: int = 4 << 30
    memory_entries: int = 16_384
    """The oldest updates move to disk while more than this many are in memory."""
    memory_bytes: int = 16 << 20
    """The same threshold in bytes."""


class SegmentStore(Protocol):
    """Keeps segments outside memory. Its content is not needed after the process has ended."""

    def keep(self, data: bytes) -> int:
        """Store a segment and return its key. Raise `OSError` if the disk is full or has failed."""

    def read(self, key: int) -> bytes:
        """Return exactly the stored bytes, or raise an error that ends the process."""

    def release(self, key: int) -> None:
        """Delete the oldest segment, which has this key."""


class _Segment(NamedTuple):
    """Consecutive updates on disk."""

    first: int
    last: int
    count_before: int
    """The number of updates that were moved to disk before this segment."""
    bytes_before: int
    place: int | bytes
    """Its key in the store; or, for a single large update, its view of the file that it is already in."""


class UpdateBuffer:
    """The non-empty updates in sequence order, and the end of the stable prefix.

    Its callers enforce the limits on memory, using `memory_count` and `memory_bytes`. Only `batch` reads the disk, so
    the queries about a cursor inside a segment count the whole segment as waiting.
    """

    def __init__(
        self, prefix: int = 0, store: SegmentStore | None = None, before_skip: Callable[[int], None] | None = None
    ) -> None:
        """No update up to `prefix` will be needed. `spool` moves segments to `store`; without one, it moves none."""
        self.prefix = prefix
        """Every sequence number up to and including this one is stable here, and its update was added."""
        self.last_change = 0
        """The sequence number of the last non-empty update that `take_in` has added."""
        self.dropped_through = prefix
        """Every update after this sequence number is still here."""
        self._memory_after = prefix
        """Every update after this one is in memory."""
        self.wanted_on_disk = 0
        """The log is too long, so domains must sync everything up to here without waiting for their next refresh."""
        self._store = store
        self._before_skip = before_skip
        """Called with the new prefix before `restart_at` moves it."""
        self.is_filling_up = False
        """Whether the last `spool` found half of the disk limit used, or the disk full."""
        self.memory_count = 0
        """The number of updates in memory. They follow those on disk."""
        self.memory_bytes = 0
        self.disk_count = 0
        self.disk_bytes = 0
        self._sequences: list[int] = []
        self._updates: list[bytes] = []
        self._ends: list[int] = []
        """For each update in memory: the total bytes ever added, up to and including it."""
        self._added_bytes = 0
        self._segments: list[_Segment] = []
        self._spooled_count = self._spooled_bytes = 0
        """Totals of everything that was ever moved to disk."""

    def restart_at(self, prefix: int) -> None:
        """Empty the buffer and continue after `prefix`. The domains have, or will receive, the state up to there."""
        assert prefix >= self.prefix, f"the prefix would move back from {self.prefix} to {prefix}"
        if self._before_skip is not None:
            self._before_skip(prefix)
        self.prefix = prefix
        self.drop_below(prefix + 1)
        self.dropped_through = self._memory_after = prefix

    def copy_from(self, source: UpdateBuffer) -> None:
        """Extend the prefix to that of `source`. If an update has already left its memory, start again after it."""
        if source._memory_after > self.prefix:
            self.restart_at(source._memory_after)
        start = bisect_right(source._sequences, self.prefix)
        updates = source._updates[start:]
        ends = list(accumulate(map(len, updates), initial=self._added_bytes))
        self._sequences += source._sequences[start:]
        self._updates += updates
        self._ends += ends[1:]
        self.memory_count += len(updates)
        self.memory_bytes += ends[-1] - ends[0]
        self.prefix, self._added_bytes = source.prefix, ends[-1]

    @property
    def entry_count(self) -> int:
        """The number of buffered updates, in memory and on disk."""
        return self.memory_count + self.disk_count

    @property
    def byte_count(self) -> int:
        """The total size of these updates."""
        return self.memory_bytes + self.disk_bytes

    def take_in(self, sequence: int, update: bytes) -> None:
        """Extend the prefix by one sequence number. `update` is empty for commands and read-only requests."""
        assert sequence == self.prefix + 1, f"L1: update {sequence} does not follow prefix {self.prefix}"
        self.prefix = sequence
        if update:
            size = len(update)
            self.last_change = sequence
            self.memory_count += 1
            self.memory_bytes += size
            self._added_bytes += size
            self._sequences.append(sequence)
            self._updates.append(update)
            self._ends.append(self._added_bytes)

    def waiting_count(self, cursor: int) -> int:
        """Return the number of updates at or after `cursor`."""
        if self._segments and (segment := self._segment_from(cursor)):
            return self._spooled_count - segment.count_before + self.memory_count
        return self.memory_count - bisect_left(self._sequences, cursor)

    def waiting_bytes(self, cursor: int) -> int:
        """Return the total size of the updates at or after `cursor`."""
        if self._segments and (segment := self._segment_from(cursor)):
            return self._spooled_bytes - segment.bytes_before + self.memory_bytes
        start = bisect_left(self._sequences, cursor)
        return self._added_bytes - self._ends[start - 1] if start else self.memory_bytes

    def next_update(self, cursor: int) -> int:
        """Return the sequence number of the first update at or after `cursor`; `prefix + 1` if there is none."""
        if self._segments and (segment := self._segment_from(cursor)):
            return max(cursor, segment.first)
        start = bisect_left(self._sequences, cursor)
        return self._sequences[start] if start < self.memory_count else self.prefix + 1

    def batch(self, cursor: int, up_to: int, bytes_max: int) -> Batch:
        """Return the next updates from `cursor` through `up_to`: at least one, and otherwise at most `bytes_max`."""
        if self._segments and (segment := self._segment_from(cursor)):
            sequences, updates = zip(*self._read(segment), strict=True)
            return _batch_of(sequences, updates, cursor, min(up_to, segment.last), bytes_max)
        return _batch_of(self._sequences, self._updates, cursor, up_to, bytes_max)

    def drop_below(self, cursor: int) -> None:
        """Drop the updates below `cursor`, which every local domain has confirmed."""
        if self._segments:
            self._drop_segments(bisect_left(self._segments, cursor, key=_last))
        if count := bisect_left(self._sequences, cursor):
            self.dropped_through = self._sequences[count - 1]
            self._drop_from_memory(count)

    def _drop_from_memory(self, count: int) -> None:
        self._memory_after = self._sequences[count - 1]
        self.memory_count -= count
        self.memory_bytes = self._added_bytes - self._ends[count - 1]
        for held in (self._sequences, self._updates, self._ends):
            del held[:count]

    # -- the part on disk --------------------------------------------------------------------------------------

    def is_above(self, settings: SpoolSettings) -> bool:
        """Whether more updates are in memory than should stay there."""
        return self.memory_count > settings.memory_entries or self.memory_bytes > settings.memory_bytes

    def spool(self, settings: SpoolSettings) -> str:
        """Move the oldest updates to disk while `is_above`. Return why some must stay in memory, or an empty string."""
        obstacle = ""
        while self._store is not None and self.is_above(settings) and not obstacle:
            obstacle = self._add_segment(self._store, settings)
        self.is_filling_up = bool(obstacle) or 2 * self._disk_used > settings.disk_bytes_max
        return obstacle

    @property
    def view_count(self) -> int:
        """How many large updates stay in files of their own."""
        return sum(not isinstance(segment.place, int) for segment in self._segments)

    @property
    def _disk_used(self) -> int:
        return self.disk_bytes + UPDATE_OVERHEAD_BYTES * self.disk_count

    def _add_segment(self, store: SegmentStore, settings: SpoolSettings) -> str:
        last = self._sequences[min(self.memory_count - 1, settings.memory_entries // SEGMENTS_IN_MEMORY)]
        _, updates = _batch_of(self._sequences, self._updates, 0, last, settings.memory_bytes // SEGMENTS_IN_MEMORY)
        count, (first, update) = len(updates), updates[0]
        size = self._ends[count - 1] - self._added_bytes + self.memory_bytes
        if self._disk_used + size + UPDATE_OVERHEAD_BYTES * count > settings.disk_bytes_max:
            return f"they would exceed buffer_disk_bytes_max = {settings.disk_bytes_max}"
        try:
            place = update if count == 1 and is_view(update) else store.keep(msgspec.msgpack.encode(updates))
        except OSError as error:
            return str(error)
        self._segments.append(_Segment(first, updates[-1][0], self._spooled_count, self._spooled_bytes, place))
        self._spooled_count += count
        self._spooled_bytes += size
        self._count_disk()
        self._drop_from_memory(count)
        return ""

    def _segment_from(self, cursor: int) -> _Segment | None:
        """Return the first segment that has an update at or after `cursor`."""
        index = bisect_left(self._segments, cursor, key=_last)
        return self._segments[index] if index < len(self._segments) else None

    def _read(self, segment: _Segment) -> list[tuple[int, bytes]]:
        assert self._store is not None
        place = segment.place
        return _decoder.decode(self._store.read(place)) if isinstance(place, int) else [(segment.first, place)]

    def _drop_segments(self, count: int) -> None:
        assert self._store is not None
        for segment in self._segments[:count]:
            self.dropped_through = segment.last
            if isinstance(segment.place, int):
                self._store.release(segment.place)
        del self._segments[:count]
        self._count_disk()

    def _count_disk(self) -> None:
        self.disk_count = self._spooled_count - self._segments[0].count_before if self._segments else 0
        self.disk_bytes = self._spooled_bytes - self._segments[0].bytes_before if self._segments else 0


def _batch_of(sequences: Sequence[int], updates: Sequence[bytes], cursor: int, up_to: int, bytes_max: int) -> Batch:
    """Cut one batch from ascending updates. The cost depends on the size of the batch, not on what follows it."""
    taken = start = bisect_left(sequences, cursor)
    end = bisect_right(sequences, up_to)
    while taken < end:
        bytes_max -= len(updates[taken]) + UPDATE_OVERHEAD_BYTES
        if bytes_max < 0 and taken > start:
            break
        taken += 1
    reached = up_to if taken == end else sequences[taken] - 1
    return Batch(reached, tuple(zip(sequences[start:taken], updates[start:taken], strict=True)))
