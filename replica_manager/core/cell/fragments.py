"""Reassembles entries from their fragments. Each server has at most one incomplete entry.

An entry takes effect at the position of its last fragment. A fragment counts only if it is the next one of the entry
that its server started last, so a duplicate, or a fragment after a gap, changes nothing.

Source: docs/internals/decisions.md, 0031.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from replica_manager.core.cell.entries import Fragment
from replica_manager.protocol.large_values import LARGE_BYTES, MemoryBuffer, NewBuffer, ValueBuffer


@dataclass(slots=True)
class _Partial:
    run_id: int
    number: int
    size: int
    buffer: ValueBuffer


class PartialEntries:
    """The part of the cell state that holds incomplete entries."""

    def __init__(self) -> None:
        """Fragments are collected in memory until `use_buffers` is called."""
        self.new_buffer: NewBuffer = MemoryBuffer
        self._partials: dict[int, _Partial] = {}

    def use_buffers(self, new_buffer: NewBuffer) -> None:
        """Collect fragments in buffers created by `new_buffer`, and move those already collected there."""
        self.new_buffer = new_buffer
        for partial in self._partials.values():
            held, partial.buffer = partial.buffer.value(), new_buffer()
            partial.buffer.append(held)

    @property
    def byte_count(self) -> int:
        """The total size of all incomplete entries."""
        return sum(len(partial.buffer) for partial in self._partials.values())

    @property
    def is_large(self) -> bool:
        """Whether the incomplete entries are so large that copying the cell state should wait until they are
        complete.
        """
        return self.byte_count > 4 * LARGE_BYTES

    def received(self, server: int, life: int, number: int) -> int:
        """Return how many bytes of this incomplete entry have been collected."""
        partial = self._partials.get(server)
        return len(partial.buffer) if partial is not None and (partial.run_id, partial.number) == (life, number) else 0

    def add(self, server: int, fragment: Fragment) -> bytes | None:
        """Add a fragment that `server` proposed. Return the whole entry if it is now complete."""
        if fragment.offset != self.received(server, fragment.life, fragment.number):
            return None
        if fragment.offset == 0:
            self._partials[server] = _Partial(fragment.life, fragment.number, fragment.size, self.new_buffer())
        partial = self._partials[server]
        partial.buffer.append(fragment.data)
        if len(partial.buffer) < partial.size:
            return None
        del self._partials[server]
        return partial.buffer.value()

    def drop(self, server: int) -> None:
        """Drop the incomplete entry of a server that has left."""
        self._partials.pop(server, None)

    def drop_all(self) -> None:
        """Drop all incomplete entries, because the processes that proposed them are gone."""
        self._partials.clear()

    def rows(self) -> list[list[int]]:
        """Return everything except the collected bytes, in a canonical order."""
        return [
            [server, partial.run_id, partial.number, partial.size, len(partial.buffer)]
            for server, partial in self._sorted()
        ]

    def contents(self) -> list[bytes]:
        """Return the collected bytes, in the order of `rows`."""
        return [partial.buffer.value() for _, partial in self._sorted()]

    def _sorted(self) -> list[tuple[int, _Partial]]:
        return sorted(self._partials.items())

    @classmethod
    def of_rows(cls, rows: Sequence[Sequence[int]], contents: Sequence[bytes]) -> PartialEntries:
        """Decode the results of `rows` and `contents`."""
        entries = cls()
        for (server, run_id, number, size, _), content in zip(rows, contents, strict=True):
            entries._partials[server] = partial = _Partial(run_id, number, size, MemoryBuffer())
            partial.buffer.append(content)
        return entries
