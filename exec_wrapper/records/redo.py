"""The redo file: the updates of the requests that SQLite has not committed yet.

A commit writes a dozen pages for a small request, so requests share one. Until then, each appends its update to this
file before it is answered. A domain is stopped without notice, and its killed process thus loses nothing.

The file is not synced, and is overwritten from its start after each commit. Its pages therefore seldom reach the disk.
After a power cut, it may be any mixture of its former contents. An entry counts only if it is whole and continues from
the cursor that has been reached, so the result is always a state that the store has had.

Source: docs/internals/formats/records.md, "The redo file".
"""

import os
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path

REDO_SUFFIX = "-redo.db"
UPDATES_MAX = 256
BYTES_MAX = 2 << 20
"""A commit is due at either limit. They bound the memory for updates, and the time to apply them again."""
UPDATE_BYTES_MAX = 64 << 10
"""Committing a larger update at once costs less than writing it twice."""

_SALT_BYTES = 4
_CHECKSUM = struct.Struct(">I")
_ENTRY = struct.Struct(">QQI")
"""Precedes an update: the cursor before it, the cursor after it, and its size."""


class RedoFile:
    """Call `read` and `erase` before anything else."""

    def __init__(self, database: Path) -> None:
        """Open or create the file that belongs to `database`."""
        self._descriptor = os.open(str(database) + REDO_SUFFIX, os.O_RDWR | os.O_CREAT, 0o644)
        self._salt = os.urandom(_SALT_BYTES)
        """Part of each checksum. Old values follow the last entry, and a client could make one look like the next."""
        self._offset = 0
        self.updates: list[bytes] = []
        """The updates since the last commit."""

    def read(self, cursor: int) -> Iterator[tuple[int, bytes]]:
        """Yield the updates that continue from `cursor`, each with the cursor that follows it."""
        data, offset = os.pread(self._descriptor, BYTES_MAX, 0), _SALT_BYTES
        while (start := offset + _CHECKSUM.size) + _ENTRY.size <= len(data):
            before, after, size = _ENTRY.unpack_from(data, start)
            entry = data[start : start + _ENTRY.size + size]
            if before != cursor or data[offset:start] != _checksum(data[:_SALT_BYTES], entry):
                return
            yield after, entry[_ENTRY.size :]
            cursor, offset = after, start + len(entry)

    def erase(self) -> None:
        """Empty the file durably. An entry that `read` has not reached must not count when the cursor gets there."""
        if os.fstat(self._descriptor).st_size:
            os.ftruncate(self._descriptor, 0)
            os.fsync(self._descriptor)

    def has_room(self, update: bytes) -> bool:
        """Return whether `update` may be appended. If not, a commit is due."""
        end = self._offset + _SALT_BYTES + _CHECKSUM.size + _ENTRY.size + len(update)
        return len(self.updates) + 1 < UPDATES_MAX and end <= BYTES_MAX and len(update) <= UPDATE_BYTES_MAX

    def append(self, before: int, after: int, update: bytes) -> None:
        """Add the update that moves the cursor from `before` to `after`. After an `OSError`, it has not been added."""
        entry = _ENTRY.pack(before, after, len(update)) + update
        data, offset = (b"" if self._offset else self._salt) + _checksum(self._salt, entry) + entry, self._offset
        while data:
            written = os.pwrite(self._descriptor, data, offset)
            data, offset = data[written:], offset + written
        self._offset = offset
        self.updates.append(update)

    def restart(self) -> None:
        """Note that all updates are committed. Their entries no longer count, because the cursor has passed them."""
        self._offset, self.updates = 0, []

    def close(self) -> None:
        """Close the file, unless it is closed."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)


def _checksum(salt: bytes, entry: bytes) -> bytes:
    return _CHECKSUM.pack(zlib.crc32(entry, zlib.crc32(salt)))
