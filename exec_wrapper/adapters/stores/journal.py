"""The durable form of a service's state: one file with a snapshot, followed by the settled updates since.

    file  = HEAD(cursor) FIELD* COMMIT(cursor) (UPDATE(sequence, update)* COMMIT(cursor))*
    frame = kind (1 byte), length (8), checksum (4), payload

A checksum is the CRC-32 of its frame, continued from the checksum of the previous frame. Bytes left over from a failed
append therefore never pass as frames. Everything after the last valid COMMIT is ignored and later overwritten.

A new snapshot is written under another name and renamed when it is complete and synced.
"""

import os
import struct
import zlib
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Iterable, Iterator, NamedTuple, Optional, Tuple

from exec_wrapper.adapters.stores.store import StoreError
from exec_wrapper.service_adapter import SequencedUpdate

_HEAD, _FIELD, _UPDATE, _COMMIT = b"H", b"F", b"U", b"C"
_MAGIC = b"SPARE journal 1\n"
_PREFIX = struct.Struct(">cQ")
_CHECKSUM = struct.Struct(">I")
_NUMBER = struct.Struct(">Q")
_FRAME_HEAD_BYTES = _PREFIX.size + _CHECKSUM.size
_BUFFER_BYTES = 1 << 20


class JournalError(StoreError):
    """Raised when the journal cannot be read or written. What was reported durable before is not affected."""


class _Position(NamedTuple):
    """The file offset and the running checksum at the end of a frame."""

    offset: int
    checksum: int


_START = _Position(0, 0)


class Journal:
    """An open journal file. Construct it with `create` or `recover`."""

    def __init__(self, path: Path, flags: int) -> None:
        self._path = path
        with _reporting("open", path):
            self._descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC | flags, 0o600)
        self._snapshot_end = self._end = _START
        self.cursor = 0
        """The cursor of the last COMMIT."""

    @classmethod
    def create(cls, path: Path, cursor: int, fields: Iterable[bytes]) -> "Journal":
        """Write a snapshot to a new file. It is durable only after `install`."""
        journal = cls(path, os.O_CREAT | os.O_TRUNC)
        try:
            journal._end = journal._write([(_HEAD, _MAGIC + _NUMBER.pack(cursor))])
            journal._end = journal._write((_FIELD, field) for field in fields)
            journal._snapshot_end = journal._end = journal._write([(_COMMIT, _NUMBER.pack(cursor))])
        except BaseException:
            journal.delete()
            raise
        journal.cursor = cursor
        return journal

    @classmethod
    def recover(cls, path: Path) -> "Journal":
        """Open an installed file and find its last COMMIT.

        Raises:
            JournalError: the snapshot is damaged. The file is left as it is.
        """
        journal = cls(path, 0)
        try:
            journal._find_end()
        except BaseException:
            journal.close()
            raise
        return journal

    def _find_end(self) -> None:
        with _reporting("read", self._path):
            size = os.fstat(self._descriptor).st_size
        position = _START
        while frame := self._read_frame(position, size):  # Stop at the first invalid frame.
            kind, payload, position = frame
            if kind == _HEAD and not payload.startswith(_MAGIC):
                raise JournalError("%s was written by a later release of SPARE" % self._path)
            if kind == _COMMIT:
                self.cursor, self._end = _NUMBER.unpack(payload)[0], position
                if self._snapshot_end == _START:
                    self._snapshot_end = position
        if self._end == _START:
            raise JournalError("the snapshot in %s is damaged; the replica must be replaced" % self._path)
        # If only the process crashed, the last COMMIT or the rename may exist only in the page cache.
        with _reporting("sync", self._path):
            os.fsync(self._descriptor)
            sync_directory(self._path.parent)

    @property
    def snapshot_bytes(self) -> int:
        """Size of the snapshot."""
        return self._snapshot_end.offset

    @property
    def update_bytes(self) -> int:
        """Size of everything after the snapshot."""
        return self._end.offset - self._snapshot_end.offset

    def append(self, updates: Iterable[SequencedUpdate], cursor: int) -> None:
        """Add the updates up to `cursor` and sync. After a failure the call may be repeated."""
        end = self._end
        try:
            self._end = self._write((_UPDATE, _NUMBER.pack(sequence) + update) for sequence, update in updates)
            self._end = self._write([(_COMMIT, _NUMBER.pack(cursor))])
            with _reporting("sync", self._path):
                os.fdatasync(self._descriptor)
        except BaseException:
            self._end = end
            with suppress(OSError):
                os.ftruncate(self._descriptor, end.offset)
            raise
        self.cursor = cursor

    def install(self, path: Path) -> None:
        """Atomically and durably rename this file to `path`."""
        with _reporting("install", self._path):
            os.fsync(self._descriptor)
            os.replace(self._path, path)
            self._path = path
            sync_directory(path.parent)

    def snapshot(self) -> Iterator[bytes]:
        """Yield the fields of the snapshot."""
        return (payload for kind, payload in self._read_exactly(_START, self._snapshot_end) if kind == _FIELD)

    def updates(self) -> Iterator[SequencedUpdate]:
        """Yield the committed updates in order."""
        for kind, payload in self._read_exactly(self._snapshot_end, self._end):
            if kind == _UPDATE:
                yield SequencedUpdate(_NUMBER.unpack_from(payload)[0], payload[_NUMBER.size :])

    def close(self) -> None:
        """Release the file."""
        os.close(self._descriptor)

    def delete(self) -> None:
        """Release and remove a file that was never installed."""
        self.close()
        with suppress(OSError):
            self._path.unlink()

    def _write(self, frames: Iterable[Tuple[bytes, bytes]]) -> _Position:
        offset, checksum = self._end
        buffer = bytearray()
        for kind, payload in frames:
            prefix = _PREFIX.pack(kind, len(payload))
            checksum = zlib.crc32(payload, zlib.crc32(prefix, checksum))
            buffer += prefix + _CHECKSUM.pack(checksum)
            buffer += payload
            if len(buffer) >= _BUFFER_BYTES:
                offset = self._flush(buffer, offset)
                buffer = bytearray()
        return _Position(self._flush(buffer, offset), checksum)

    def _flush(self, buffer: bytearray, offset: int) -> int:
        with _reporting("write", self._path):
            write_all(self._descriptor, memoryview(buffer), offset)
        return offset + len(buffer)

    def _read_frame(self, start: _Position, size: int) -> Optional[Tuple[bytes, bytes, _Position]]:
        offset = start.offset + _FRAME_HEAD_BYTES
        if offset > size:
            return None
        with _reporting("read", self._path):
            head = os.pread(self._descriptor, _FRAME_HEAD_BYTES, start.offset)
            kind, length = _PREFIX.unpack_from(head)
            if offset + length > size:
                return None
            payload = os.pread(self._descriptor, length, offset)
        checksum = zlib.crc32(payload, zlib.crc32(head[: _PREFIX.size], start.checksum))
        if checksum != _CHECKSUM.unpack_from(head, _PREFIX.size)[0]:
            return None
        return kind, payload, _Position(offset + length, checksum)

    def _read_exactly(self, start: _Position, end: _Position) -> Iterator[Tuple[bytes, bytes]]:
        position = start
        while position != end:
            frame = self._read_frame(position, end.offset)
            if frame is None:
                raise JournalError("%s is damaged at byte %d" % (self._path, position.offset))
            kind, payload, position = frame
            yield kind, payload


def write_all(descriptor: int, data: memoryview, offset: int) -> None:
    """Write all of `data` at `offset`. `pwrite` alone writes only a part when the disk is nearly full."""
    while data:
        written = os.pwrite(descriptor, data, offset)
        data, offset = data[written:], offset + written


def sync_directory(directory: Path) -> None:
    """Make the entries of a directory durable."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


@contextmanager
def _reporting(action: str, path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise JournalError("cannot %s %s: %s" % (action, path, error.strerror)) from error
