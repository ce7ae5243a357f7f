"""The changes that are in the stores but not yet in the journal, with their undo data.

The data is in an unnamed file that is never synced, so the kernel decides how much of it stays in memory.
"""

import os
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from exec_wrapper.service_adapter import SequencedUpdate
from exec_wrapper.stores.journal import write_all
from exec_wrapper.stores.store import StoreError

_GARBAGE_BYTES_MIN = 1 << 20
"""The file is compacted only when that frees at least this many bytes."""


class PendingChange(NamedTuple):
    """One request's change. The undo data follows the update in the file."""

    sequence: int
    without_undo: frozenset[str]
    """The stores in which this change can be reverted only by a rebuild."""
    offset: int
    update_bytes: int
    undo_bytes: int


class PendingChanges:
    """A queue in sequence order: `release_before` removes from the front, `drop_from` from the back."""

    def __init__(self, directory: Path) -> None:
        """The file is on the file system of `directory`."""
        self._directory = directory
        self._file = tempfile.TemporaryFile(dir=directory, buffering=0)  # noqa: SIM115 - closed by `close`
        self._changes: list[PendingChange] = []
        self._end = 0

    def add(self, sequence: int, update: bytes, undo: bytes, without_undo: frozenset[str]) -> None:
        """Append a change."""
        try:
            write_all(self._file.fileno(), memoryview(update), self._end)
            write_all(self._file.fileno(), memoryview(undo), self._end + len(update))
        except OSError as error:
            raise StoreError(f"cannot write a pending update in {self._directory}: {error.strerror}") from error
        self._changes.append(PendingChange(sequence, without_undo, self._end, len(update), len(undo)))
        self._end += len(update) + len(undo)

    def updates(self, start: int, end: int) -> Iterator[SequencedUpdate]:
        """Yield the updates with `start <= sequence < end`."""
        for change in self._changes:
            if start <= change.sequence < end:
                yield SequencedUpdate(change.sequence, self._read(change.offset, change.update_bytes))

    def since(self, cursor: int) -> list[PendingChange]:
        """Return the changes from `cursor` on."""
        return [change for change in self._changes if change.sequence >= cursor]

    def undo(self, change: PendingChange) -> bytes:
        """Return the undo data of a change."""
        return self._read(change.offset + change.update_bytes, change.undo_bytes)

    def drop_from(self, cursor: int) -> None:
        """Forget the changes from `cursor` on."""
        while self._changes and self._changes[-1].sequence >= cursor:
            self._end = self._changes.pop().offset

    def release_before(self, cursor: int) -> None:
        """Forget the changes before `cursor`. Compact the file once released data outweighs the remaining data."""
        self._changes = self.since(cursor)
        garbage_bytes = self._changes[0].offset if self._changes else self._end
        if garbage_bytes >= max(_GARBAGE_BYTES_MIN, self._end - garbage_bytes):
            with suppress(OSError):  # The source range is not overwritten, so a failure only wastes space.
                self._move_to_front(garbage_bytes)

    def close(self) -> None:
        """Release the file."""
        self._file.close()

    def _move_to_front(self, distance: int) -> None:
        for offset in range(distance, self._end, _GARBAGE_BYTES_MIN):
            data = self._read(offset, min(_GARBAGE_BYTES_MIN, self._end - offset))
            write_all(self._file.fileno(), memoryview(data), offset - distance)
        self._changes = [change._replace(offset=change.offset - distance) for change in self._changes]
        self._end -= distance
        os.ftruncate(self._file.fileno(), self._end)

    def _read(self, offset: int, size: int) -> bytes:
        try:
            return os.pread(self._file.fileno(), size, offset)
        except OSError as error:
            raise StoreError(f"cannot read a pending update in {self._directory}: {error.strerror}") from error
