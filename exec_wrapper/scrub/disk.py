"""Reads files from the disk itself. The page cache would hide damage, and a check would displace the service's data."""

import errno
import fcntl
import mmap
import os
import zlib
from collections.abc import Generator
from pathlib import Path

from exec_wrapper.scrub.steps import DISK_ERRORS, Damage

CHUNK_BYTES = 256 << 10
_ALIGNMENT = 4096
_NO_FILE = (errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.ELOOP, errno.ENXIO, errno.ESPIPE)


def read_disk(path: Path | str | bytes, offset: int, size: int) -> bytes | None:
    """Return `size` bytes, or fewer at the end of the file, or None if there is no such file.

    `offset` is a multiple of 4096. The kernel first writes any changes to this range that it has cached.

    Raises:
        Damage: the disk cannot read them.
    """
    assert offset % _ALIGNMENT == 0
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            return _read(descriptor, offset, max(0, min(size, os.fstat(descriptor).st_size - offset)))
        finally:
            os.close(descriptor)
    except OSError as error:
        if error.errno in DISK_ERRORS:
            raise Damage(f"cannot read {os.fsdecode(path)!a} at byte {offset}: {error.strerror}") from error
        if error.errno in _NO_FILE:
            return None
        raise


def _read(descriptor: int, offset: int, size: int) -> bytes:
    if not size:
        return b""
    try:
        fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_DIRECT)
        with mmap.mmap(-1, size + -size % _ALIGNMENT, mmap.MAP_PRIVATE) as aligned:
            return aligned[: min(size, os.preadv(descriptor, [aligned], offset))]
    except OSError as error:
        if error.errno != errno.EINVAL:
            raise
    fcntl.fcntl(descriptor, fcntl.F_SETFL, 0)  # This file system has no direct reads.
    os.posix_fadvise(descriptor, offset, size + -size % _ALIGNMENT, os.POSIX_FADV_DONTNEED)
    return os.pread(descriptor, size, offset)


class DiskReader:
    """Reads the first `size` bytes of a file in order, one chunk for each step of a check."""

    def __init__(self, path: Path, size: int) -> None:
        """These bytes must not change meanwhile."""
        self._path, self._size = path, size
        self._chunk = memoryview(b"")
        self.offset = 0

    def take(self, count: int) -> Generator[int, None, bytes]:
        """Return the next few bytes."""
        data = b""
        while len(data) < count:
            data += yield from self._piece(count - len(data))
        return data

    def crc32(self, count: int, checksum: int = 0) -> Generator[int, None, int]:
        """Continue `checksum` over the next bytes, however many."""
        end = self.offset + count
        while self.offset < end:
            checksum = zlib.crc32((yield from self._piece(end - self.offset)), checksum)
        return checksum

    def require(self, is_intact: bool) -> None:
        """Raise `Damage` unless the bytes so far are intact."""
        if not is_intact:
            raise Damage(f"{self._path} is damaged near or before byte {self.offset}")

    def _piece(self, count: int) -> Generator[int, None, memoryview]:
        self.require(self.offset + count <= self._size)
        if not self._chunk:
            wanted = min(CHUNK_BYTES, self._size - self.offset)
            self._chunk = memoryview(read_disk(self._path, self.offset, wanted) or b"")
            if len(self._chunk) < wanted:
                raise Damage(f"{self._path} is missing or truncated")
            yield wanted
        piece, self._chunk = self._chunk[:count], self._chunk[count:]
        self.offset += len(piece)
        return piece
