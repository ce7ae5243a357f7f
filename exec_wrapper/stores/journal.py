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
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from exec_wrapper.scrub.disk import DiskReader
from exec_wrapper.scrub.steps import Check
from exec_wrapper.service_adapter import SequencedUpdate
from exec_wrapper.stores.store import StoreError

_HEAD, _FIELD, _UPDATE, _COMMIT = b"H", b"F", b"U", b"C"
_MAGIC = b"SPARE journal 1\n"
_PREFIX = struct.Struct(">cQ")
_CHECKSUM = struct.Struct(">I")
_NUMBER = struct.Struct(">Q")
_FRAME_HEAD_BYTES = _PREFIX.size + _CHECKSUM.size
_BUFFER_BYTES = 1 << 20


class JournalError(StoreError):
    """Raised when the journal cannot be read or written. What was reported durable before is not affected."""


class Position(NamedTuple):
    """The file offset and the running checksum at the end of a frame."""

    offset: int
    checksum: int


START = Position(0, 0)


class Span(NamedTuple):
    """Consecutive frames."""

    start: Position
    end: Position


class Journal:
    """An open journal file. Construct it with `create` or `recover`."""

    def __init__(self, path: Path, flags: int) -> None:
        self._path = path
        with _reporting("open", path):
            self._descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC | flags, 0o600)
        self.snapshot_end = self._end = START
        self.cursor = 0
        """The cursor of the last COMMIT."""

    @classmethod
    def create(cls, path: Path, cursor: int, fields: Iterable[bytes]) -> "Journal":
        """Write a snapshot to a new file. It is durable only after `install`."""
        journal = cls(path, os.O_CREAT | os.O_TRUNC)
        try:
            journal._end = journal._write([(_HEAD, _MAGIC + _NUMBER.pack(cursor))])
            journal._end = journal._write((_FIELD, field) for field in fields)
            journal.snapshot_end = journal._end = journal._write([(_COMMIT, _NUMBER.pack(cursor))])
        except BaseException:
            journal.delete()
            raise
        journal.cursor = cursor
        return journal

    @classmethod
    def recover(cls, path: Path, snapshot_end: Position = START, commit_end: Position = START) -> "Journal":
        """Open an installed file and find its last COMMIT.

        Given the end of the snapshot and of a COMMIT, this reads only what follows that COMMIT.

        Raises:
            JournalError: the snapshot is damaged, or the file has no such COMMIT. The file is left as it is.
        """
        journal = cls(path, 0)
        try:
            if commit_end != START:
                journal._skip_to(snapshot_end, commit_end)
            journal._find_end()
        except BaseException:
            journal.close()
            raise
        return journal

    def _skip_to(self, snapshot_end: Position, commit_end: Position) -> None:
        """Check that a COMMIT ends at `commit_end`, and accept everything up to there without reading it."""
        head = _PREFIX.pack(_COMMIT, _NUMBER.size) + _CHECKSUM.pack(commit_end.checksum)
        size = len(head) + _NUMBER.size
        with _reporting("read", self._path):
            frame = os.pread(self._descriptor, size, commit_end.offset - size)
        if len(frame) != size or not frame.startswith(head):
            raise JournalError(f"{self._path} lacks the expected commit before byte {commit_end.offset}")
        self.cursor, self.snapshot_end, self._end = _NUMBER.unpack_from(frame, len(head))[0], snapshot_end, commit_end

    def _find_end(self) -> None:
        with _reporting("read", self._path):
            size = os.fstat(self._descriptor).st_size
        position = self._end
        while frame := self._read_frame(position, size):  # Stop at the first invalid frame.
            kind, payload, position = frame
            if kind == _HEAD and not payload.startswith(_MAGIC):
                raise JournalError(f"{self._path} was written by a later release of SPARE")
            if kind == _COMMIT:
                self.cursor, self._end = _NUMBER.unpack(payload)[0], position
                if self.snapshot_end == START:
                    self.snapshot_end = position
        if self._end == START:
            raise JournalError(f"the snapshot in {self._path} is damaged; the replica must be replaced")
        # If only the process crashed, the last COMMIT or the rename may exist only in the page cache.
        with _reporting("sync", self._path):
            os.fsync(self._descriptor)
            sync_directory(self._path.parent)

    @property
    def snapshot_bytes(self) -> int:
        """Size of the snapshot."""
        return self.snapshot_end.offset

    @property
    def update_bytes(self) -> int:
        """Size of everything after the snapshot."""
        return self._end.offset - self.snapshot_end.offset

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

    def span_from(self, start: Position) -> Span:
        """Return the span from `start` to the last COMMIT."""
        return Span(start, self._end)

    def snapshot(self, spans: Sequence[Span] = ()) -> Iterator[bytes]:
        """Yield the fields of the snapshot: all, or those in `spans`."""
        for start, end in spans or [self.span_from(START)]:
            yield from (item for _, item in self.scan(start, min(end, self.snapshot_end)) if isinstance(item, bytes))

    def updates(self, spans: Sequence[Span] = ()) -> Iterator[SequencedUpdate]:
        """Yield the committed updates in order: all, or those in `spans`."""
        for start, end in spans or [self.span_from(START)]:
            items = self.scan(max(start, self.snapshot_end), end)
            yield from (item for _, item in items if isinstance(item, SequencedUpdate))

    def scan(
        self, start: Position, end: Position | None = None
    ) -> Iterator[tuple[Span, bytes | SequencedUpdate | int]]:
        """Yield each field, each update and the cursor of each COMMIT, with the span of its frame."""
        end = end or self._end
        while start.offset < end.offset:
            frame = self._read_frame(start, end.offset)
            if frame is None or (frame[2].offset == end.offset and frame[2] != end):
                raise JournalError(f"{self._path} is damaged at byte {start.offset}")
            kind, payload, following = frame
            span, start = Span(start, following), following
            if kind == _FIELD:
                yield span, payload
            elif kind == _UPDATE:
                yield span, SequencedUpdate(_NUMBER.unpack_from(payload)[0], payload[_NUMBER.size :])
            elif kind == _COMMIT:
                yield span, _NUMBER.unpack(payload)[0]

    def check(self) -> Check:
        """Verify the frames up to the last COMMIT, as they are on the disk. Appending may continue meanwhile."""
        end, checksum = self._end, START.checksum
        reader = DiskReader(self._path, end.offset)
        while reader.offset < end.offset:
            head = yield from reader.take(_FRAME_HEAD_BYTES)
            checksum = yield from reader.crc32(_PREFIX.unpack_from(head)[1], zlib.crc32(head[: _PREFIX.size], checksum))
            reader.require(checksum == _CHECKSUM.unpack_from(head, _PREFIX.size)[0])
        reader.require(checksum == end.checksum)

    def close(self) -> None:
        """Release the file."""
        os.close(self._descriptor)

    def delete(self) -> None:
        """Release and remove a file that was never installed."""
        self.close()
        with suppress(OSError):
            self._path.unlink()

    def _write(self, frames: Iterable[tuple[bytes, bytes]]) -> Position:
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
        return Position(self._flush(buffer, offset), checksum)

    def _flush(self, buffer: bytearray, offset: int) -> int:
        with _reporting("write", self._path):
            write_all(self._descriptor, memoryview(buffer), offset)
        return offset + len(buffer)

    def _read_frame(self, start: Position, size: int) -> tuple[bytes, bytes, Position] | None:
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
        return kind, payload, Position(offset + length, checksum)


def write_all(descriptor: int, data: memoryview, offset: int) -> None:
    """Write all of `data` at `offset`. `pwrite` alone writes only a part when the disk is nearly full."""
    while data:
        written = os.pwrite(descriptor, data, offset)
        data, offset = data[written:], offset + written


def replace_file(path: Path, content: bytes) -> None:
    """Write a small file atomically and durably."""
    unfinished = path.with_name(path.name + ".next")
    with _reporting("write", path):
        with unfinished.open("wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        unfinished.replace(path)
        sync_directory(path.parent)


def remove_file(path: Path) -> None:
    """Delete a file durably, if it exists."""
    with _reporting("delete", path), suppress(FileNotFoundError):
        path.unlink()
        sync_directory(path.parent)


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
        raise JournalError(f"cannot {action} {path}: {error.strerror}") from error
