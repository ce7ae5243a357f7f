"""Keeps large values in temporary files, so that the process's memory does not grow with their number.

The files have no names, so the kernel frees each one when its last view is released or the process exits. Pages that
are read through a mapping count as resident memory. They are unmapped shortly afterwards, and stay in the page cache
until the kernel needs the memory.

Source: mmap(2); madvise(2), `MADV_DONTNEED`; open(2), `O_TMPFILE`.
"""

import mmap
import os
import tempfile
import threading
import time
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import cast

from replica_manager.protocol.large_values import LARGE_BYTES, PIECE_BYTES, MemoryBuffer, view_of

RELEASE_INTERVAL_S = 0.05


class ValueSpool:
    """Creates the file-backed buffers of one process."""

    def __init__(self, directory: Path | None, on_failure: Callable[[str], None]) -> None:
        """Keep files in `directory`, or in the default temporary directory. `on_failure` receives write errors."""
        self.directory = directory
        self.on_failure = on_failure
        self._lock = threading.Lock()
        self._mappings: list[weakref.ref[mmap.mmap]] = []
        """The live mappings. A background thread releases their pages for as long as this list is not empty."""

    def new_buffer(self) -> FileBuffer:
        """Return an empty buffer."""
        return FileBuffer(self)

    def map(self, descriptor: int, size: int) -> bytes:
        """Return a view of the first `size` bytes of a file.

        Raises:
            OSError: the process has too many files or mappings.
        """
        mapping = mmap.mmap(descriptor, size, access=mmap.ACCESS_READ)
        with self._lock:
            if not self._mappings:
                threading.Thread(target=self._release_pages, name="value-spool", daemon=True).start()
            self._mappings.append(weakref.ref(mapping))
        return view_of(cast(bytes, mapping))

    def _release_pages(self) -> None:
        """Release mapped pages periodically. Runs in a thread, since one loop iteration may read several values."""
        is_needed = True
        while is_needed:
            time.sleep(RELEASE_INTERVAL_S)
            with self._lock:
                self._mappings = [reference for reference in self._mappings if _release(reference())]
                is_needed = bool(self._mappings)


def _release(mapping: mmap.mmap | None) -> bool:
    """Remove a mapping's pages from resident memory. Return whether the mapping still exists."""
    if mapping is not None:
        mapping.madvise(mmap.MADV_DONTNEED)
    return mapping is not None


class FileBuffer:
    """A `ValueBuffer` that spills to a file when it becomes large, and falls back to memory after a file error."""

    def __init__(self, spool: ValueSpool) -> None:
        self._spool = spool
        self._memory = MemoryBuffer()
        """The bytes that follow those in the file."""
        self._descriptor: int | None = None
        self._file_bytes = 0
        self._has_failed = False

    def __len__(self) -> int:
        """Return the number of bytes collected."""
        return self._file_bytes + len(self._memory)

    @property
    def memory_bytes(self) -> int:
        """How many of the collected bytes are in memory."""
        return len(self._memory)

    def append(self, data: bytes) -> None:
        """Add a copy of `data`."""
        view = view_of(data)
        for start in range(0, len(view), PIECE_BYTES):
            self._memory.append(view[start : start + PIECE_BYTES])
            if len(self) > LARGE_BYTES and len(self._memory) >= PIECE_BYTES:
                self._write()

    def value(self) -> bytes:
        """Return the bytes collected so far."""
        if len(self) > LARGE_BYTES:
            self._write()
        if self._descriptor is None:
            return self._memory.value()
        if not self._has_failed:
            try:
                return self._spool.map(self._descriptor, self._file_bytes)
            except OSError as error:
                self._fail(error)
        with open(self._descriptor, "rb", closefd=False) as file:
            file.seek(0)
            return file.read(self._file_bytes) + self._memory.value()

    def _write(self) -> None:
        """Move the in-memory bytes to the file. Uses `pwrite`, because with a mapping a full disk raises SIGBUS."""
        if self._has_failed:
            return
        rest = view_of(self._memory.value())
        self._memory = MemoryBuffer()
        try:
            descriptor = self._open() if self._descriptor is None else self._descriptor
            while rest:
                written = os.pwrite(descriptor, rest, self._file_bytes)
                self._file_bytes += written
                rest = rest[written:]
        except OSError as error:
            self._memory.append(rest)
            self._fail(error)

    def _open(self) -> int:
        with tempfile.TemporaryFile(dir=self._spool.directory) as file:
            self._descriptor = os.dup(file.fileno())
        weakref.finalize(self, os.close, self._descriptor)
        return self._descriptor

    def _fail(self, error: OSError) -> None:
        self._has_failed = True
        directory = self._spool.directory or tempfile.gettempdir()
        self._spool.on_failure(
            f"a large value is kept in memory because it cannot be spooled to {directory}: {error.strerror or error}"
        )
