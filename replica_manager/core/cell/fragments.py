"""Entries that are ordered as fragments, while they are incomplete: at most one per server.

An entry takes effect at the position of its last fragment.  A fragment counts only if it is the next one of the entry
that its server began last, so a duplicate or a fragment behind a gap changes nothing.

Source: `docs/decisions/0031-front-door.md`.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from replica_manager.core.cell.entries import Fragment
from replica_manager.protocol.large_values import LARGE_BYTES, MemoryBuffer, NewBuffer, ValueBuffer


@dataclass(slots=True)
class _Partial:
    life: int
    number: int
    size: int
    buffer: ValueBuffer


class PartialEntries:
    """The part of the cell state that holds fragments."""

    def __init__(self) -> None:
        """Hold nothing; collect in memory."""
        self.new_buffer: NewBuffer = MemoryBuffer
        self._partials: dict[int, _Partial] = {}

    def use_buffers(self, new_buffer: NewBuffer) -> None:
        """Collect in such buffers from now on, also what is here already."""
        self.new_buffer = new_buffer
        for partial in self._partials.values():
            held, partial.buffer = partial.buffer.value(), new_buffer()
            partial.buffer.append(held)

    @property
    def byte_count(self) -> int:
        """Bytes of all incomplete entries."""
        return sum(len(partial.buffer) for partial in self._partials.values())

    @property
    def is_large(self) -> bool:
        """Whether a copy of the cell state should wait until they are complete."""
        return self.byte_count > 4 * LARGE_BYTES

    def received(self, server: int, life: int, number: int) -> int:
        """Return how many bytes of an incomplete entry are here."""
        partial = self._partials.get(server)
        return len(partial.buffer) if partial is not None and (partial.life, partial.number) == (life, number) else 0

    def add(self, server: int, fragment: Fragment) -> bytes | None:
        """Take a fragment that `server` has ordered; return the entry if it is complete now."""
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
        """The process that ordered fragments for `server` is gone."""
        self._partials.pop(server, None)

    def drop_all(self) -> None:
        """The processes of all servers are gone."""
        self._partials.clear()

    def rows(self) -> list[list[int]]:
        """Return everything but the bytes, in a canonical order."""
        return [[server, one.life, one.number, one.size, len(one.buffer)] for server, one in self._sorted()]

    def contents(self) -> list[bytes]:
        """Return the bytes, in the order of `rows`."""
        return [partial.buffer.value() for _, partial in self._sorted()]

    def _sorted(self) -> list[tuple[int, _Partial]]:
        return sorted(self._partials.items())

    @classmethod
    def of_rows(cls, rows: Sequence[Sequence[int]], contents: Sequence[bytes]) -> "PartialEntries":
        """The reverse of `rows` and `contents`."""
        entries = cls()
        for (server, life, number, size, _), content in zip(rows, contents, strict=True):
            entries._partials[server] = partial = _Partial(life, number, size, MemoryBuffer())
            partial.buffer.append(content)
        return entries
