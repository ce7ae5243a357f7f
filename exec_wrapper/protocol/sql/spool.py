"""Holds the result of a step, which may be larger than memory, and computes its digest."""

import hashlib
import tempfile
from collections.abc import Iterator
from typing import IO

from exec_wrapper.protocol.sql.requests import DIGEST_BYTES, PAGE_BYTES


class Spool:
    """Bytes that move to a temporary file once they exceed a page."""

    def __init__(self) -> None:
        self.size = 0
        self.hash = hashlib.blake2b(digest_size=DIGEST_BYTES)
        self._buffer = bytearray()
        self._file: IO[bytes] | None = None

    def __del__(self) -> None:
        if self._file is not None:
            self._file.close()

    def write(self, data: bytes) -> None:
        """Append data."""
        self.size += len(data)
        self.hash.update(data)
        self._buffer += data
        if len(self._buffer) > PAGE_BYTES:
            self._flush()

    def read(self, start: int, size: int) -> bytes:
        """Return at most `size` bytes."""
        if self._file is None:
            return bytes(self._buffer[start : start + size])
        self._flush().seek(start)
        return self._file.read(size)

    def pages(self, start: int = 0, end: int | None = None) -> Iterator[bytes]:
        """Yield the bytes from `start` to `end`."""
        end = self.size if end is None else end
        return (self.read(at, min(PAGE_BYTES, end - at)) for at in range(start, end, PAGE_BYTES))

    def _flush(self) -> IO[bytes]:
        self._file = self._file or tempfile.TemporaryFile(dir="/var/tmp")  # noqa: SIM115 - /tmp may be in memory
        self._file.seek(0, 2)
        self._file.write(self._buffer)
        self._buffer.clear()
        return self._file
