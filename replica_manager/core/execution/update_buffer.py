"""Buffers the updates of the contiguous stable prefix until every local domain has them.

Source: SPARE §4.3.2.
"""

from bisect import bisect_left, bisect_right
from itertools import accumulate
from typing import NamedTuple


class Batch(NamedTuple):
    """The content of one `ApplyUpdates` frame."""

    up_to: int
    updates: tuple[tuple[int, bytes], ...]


class UpdateBuffer:
    """The non-empty updates in sequence order, and the end of the stable prefix.

    The buffer enforces no limit. Its callers do, using `entry_count` and `byte_count`.
    """

    def __init__(self, prefix: int = 0) -> None:
        """Create an empty buffer. No update up to `prefix` will be needed."""
        self.prefix = prefix
        """Every sequence number up to and including this one is stable here, and its update was added."""
        self.wanted_on_disk = 0
        """The log is too long, so domains must sync everything up to here without waiting for their next refresh."""
        self._sequences: list[int] = []
        self._updates: list[bytes] = []
        self._ends: list[int] = []
        """For each buffered update: the total bytes ever added, up to and including it."""
        self._dropped_bytes = 0

    def restart_at(self, prefix: int) -> None:
        """Empty the buffer and continue after `prefix`. The domains have, or will receive, the state up to there."""
        assert prefix >= self.prefix, f"the prefix would move back from {self.prefix} to {prefix}"
        self.prefix = prefix
        for held in (self._sequences, self._updates, self._ends):
            held.clear()
        self._dropped_bytes = 0

    @property
    def entry_count(self) -> int:
        """The number of buffered updates."""
        return len(self._sequences)

    @property
    def byte_count(self) -> int:
        """The total size of the buffered updates."""
        return (self._ends[-1] if self._ends else self._dropped_bytes) - self._dropped_bytes

    def take_in(self, sequence: int, update: bytes) -> None:
        """Extend the prefix by one sequence number. `update` is empty for commands and read-only requests."""
        assert sequence == self.prefix + 1, f"update {sequence} does not follow prefix {self.prefix}"
        self.prefix = sequence
        if update:
            self._sequences.append(sequence)
            self._updates.append(update)
            self._ends.append((self._ends[-1] if self._ends else self._dropped_bytes) + len(update))

    def waiting_count(self, cursor: int) -> int:
        """Return the number of updates at or after `cursor`."""
        return len(self._sequences) - bisect_left(self._sequences, cursor)

    def waiting_bytes(self, cursor: int) -> int:
        """Return the total size of the updates at or after `cursor`."""
        start = bisect_left(self._sequences, cursor)
        return self.byte_count if start == 0 else self._ends[-1] - self._ends[start - 1]

    def next_update(self, cursor: int) -> int:
        """Return the sequence number of the first update at or after `cursor`; `prefix + 1` if there is none."""
        start = bisect_left(self._sequences, cursor)
        return self._sequences[start] if start < len(self._sequences) else self.prefix + 1

    def batch(self, cursor: int, up_to: int, bytes_max: int) -> Batch:
        """Return as many of the updates from `cursor` through `up_to` as fit into `bytes_max`, but at least one."""
        start = bisect_left(self._sequences, cursor)
        end = bisect_right(self._sequences, up_to)
        sizes = accumulate(len(update) + 16 for update in self._updates[start:end])
        fitting = sum(1 for size in sizes if size <= bytes_max)
        taken = start + max(fitting, min(1, end - start))
        reached = up_to if taken == end else self._sequences[taken] - 1
        return Batch(reached, tuple(zip(self._sequences[start:taken], self._updates[start:taken], strict=True)))

    def drop_below(self, cursor: int) -> None:
        """Drop the updates below `cursor`, which every local domain has confirmed."""
        count = bisect_left(self._sequences, cursor)
        if count:
            self._dropped_bytes = self._ends[count - 1]
            for held in (self._sequences, self._updates, self._ends):
                del held[:count]
