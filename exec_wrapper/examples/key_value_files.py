"""On-disk storage of the key-value service: a log of updates and a snapshot, each stored with its cursor.

A log record is `length: u32 | checksum: u32 | cursor: u64 | field…`, with one field per update. `length` counts
`cursor` and the fields, and `checksum` is their CRC-32. An incomplete last record, left by a crash, is truncated.
"""

import os
import struct
import zlib
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from pathlib import Path

from exec_wrapper.examples.key_value_commands import decode_fields, encode_field
from exec_wrapper.scrub.disk import DiskReader
from exec_wrapper.scrub.steps import Check, until_replaced

LOG_BYTES_MAX = 64 * 1024 * 1024
"""If the log exceeds this size, the next sync replaces it with a snapshot."""
SNAPSHOT_TO_LOG = 8
"""The log may also reach this fraction of the snapshot, so that the cost of a write does not grow with the state."""

_PART_BYTES = 256 * 1024
_RECORD = struct.Struct(">IIQ")
_CURSOR = struct.Struct(">Q")
_CHECKSUM = struct.Struct(">I")
_SNAPSHOT_MAGIC = b"key-value 1\n"


class DamagedFile(Exception):
    """Raised when the snapshot file is corrupt. The domain must be repaired."""


class KeyValueFiles:
    """The files of one store. The directory must not be shared."""

    def __init__(self, directory: Path) -> None:
        """Open the log, and create the directory if it is missing."""
        directory.mkdir(parents=True, exist_ok=True)
        self._directory = directory
        self._snapshot_path = directory / "snapshot"
        self._log = open(directory / "log", "a+b")  # noqa: SIM115 - stays open while the service runs
        _sync_directory(directory)  # Otherwise a crash could lose a newly created log with all its records.
        self._log_bytes = self._snapshot_bytes = self._snapshot_count = 0

    def read_snapshot(self) -> tuple[int, bytes]:
        """Return the snapshot's cursor and content, or `(1, b"")` if there is no snapshot.

        Raises:
            DamagedFile: its checksum is wrong.
        """
        cursor, parts = self.stream_snapshot()
        return cursor, b"".join(parts)

    def stream_snapshot(self) -> tuple[int, Iterator[bytes]]:
        """Like `read_snapshot`, but return the content in parts. The checksum is verified first."""
        if not self._snapshot_path.exists():
            return 1, iter(())
        self._snapshot_bytes = self._snapshot_path.stat().st_size
        begin, end = len(_SNAPSHOT_MAGIC), self._snapshot_bytes - _CHECKSUM.size
        checksum = 0
        for part in self._snapshot_parts(begin, end):
            checksum = zlib.crc32(part, checksum)
        head = b"".join(self._snapshot_parts(0, begin + _CURSOR.size))
        is_whole = head.startswith(_SNAPSHOT_MAGIC) and end >= begin + _CURSOR.size
        if not is_whole or _CHECKSUM.pack(checksum) != b"".join(self._snapshot_parts(end, self._snapshot_bytes)):
            raise DamagedFile(f"the snapshot {self._snapshot_path} is damaged")
        return _CURSOR.unpack_from(head, begin)[0], self._snapshot_parts(len(head), end)

    def _snapshot_parts(self, begin: int, end: int) -> Iterator[bytes]:
        with open(self._snapshot_path, "rb") as file:
            file.seek(begin)
            for position in range(begin, end, _PART_BYTES):
                yield file.read(min(_PART_BYTES, end - position))

    def replay(self) -> Iterator[tuple[int, list[bytes]]]:
        """Yield the cursor and the updates of every complete record, then truncate the log after the last one."""
        size = self._log.seek(0, os.SEEK_END)
        position = self._log.seek(0)
        while size - position >= _RECORD.size:
            head = self._log.read(_RECORD.size)
            length, checksum, cursor = _RECORD.unpack(head)
            end = position + 8 + length
            if length < _CURSOR.size or end > size:
                break
            body = head[8:] + self._log.read(length - _CURSOR.size)
            if zlib.crc32(body) != checksum:
                break
            yield cursor, decode_fields(body, _CURSOR.size)
            position = end
        self._log.truncate(position)
        self._log.seek(0, os.SEEK_END)
        self._log_bytes = position

    def append(self, cursor: int, updates: Sequence[bytes]) -> None:
        """Append one record; durable after the next `sync`."""
        body = _CURSOR.pack(cursor) + b"".join([encode_field(update) for update in updates])
        self._log_bytes += self._log.write(_RECORD.pack(len(body), zlib.crc32(body), cursor)[:8] + body)

    def sync(self) -> None:
        """Make every record durable."""
        self._log.flush()
        os.fsync(self._log.fileno())

    @property
    def is_log_long(self) -> bool:
        """Whether a snapshot is due."""
        return self._log_bytes > max(LOG_BYTES_MAX, self._snapshot_bytes // SNAPSHOT_TO_LOG)

    def write_snapshot(self, cursor: int, content: bytes | Iterable[bytes]) -> None:
        """Durably replace the snapshot with `content`, which may come in pieces, then empty the log.

        A crash between the two steps is harmless: loading skips the log records that the snapshot includes.
        """
        checksum = 0
        new_path = self._directory / "snapshot.new"
        with open(new_path, "wb", buffering=_PART_BYTES) as file:
            file.write(_SNAPSHOT_MAGIC)
            for piece in chain([_CURSOR.pack(cursor)], [content] if isinstance(content, bytes) else content):
                file.write(piece)
                checksum = zlib.crc32(piece, checksum)
            file.write(_CHECKSUM.pack(checksum))
            self._snapshot_bytes = file.tell()
            file.flush()
            os.fsync(file.fileno())
        os.replace(new_path, self._snapshot_path)
        _sync_directory(self._directory)
        self._log.truncate(0)
        self._log_bytes = 0
        self._snapshot_count += 1

    def check(self) -> Check:
        """Verify the checksums of both files, as they are on the disk."""
        return until_replaced(lambda: self._snapshot_count, chain(self._check_snapshot(), self._check_log()))

    def _check_snapshot(self) -> Check:
        if self._snapshot_bytes:
            reader = DiskReader(self._snapshot_path, self._snapshot_bytes)
            reader.require((yield from reader.take(len(_SNAPSHOT_MAGIC))) == _SNAPSHOT_MAGIC)
            checksum = yield from reader.crc32(self._snapshot_bytes - reader.offset - _CHECKSUM.size)
            reader.require((yield from reader.take(_CHECKSUM.size)) == _CHECKSUM.pack(checksum))

    def _check_log(self) -> Check:
        self._log.flush()
        size = self._log_bytes
        reader = DiskReader(self._directory / "log", size)
        while reader.offset < size:
            length, checksum = struct.unpack(">II", (yield from reader.take(8)))
            reader.require(length >= _CURSOR.size and (yield from reader.crc32(length)) == checksum)

    def close(self) -> None:
        """Close the log."""
        self._log.close()


def _sync_directory(path: Path) -> None:
    directory = os.open(path, os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
