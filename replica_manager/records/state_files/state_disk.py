"""Disk I/O for state files. A file is written under a temporary name and renamed when it is complete."""

import contextlib
import glob
import os
from collections.abc import Callable
from pathlib import Path

from exec_wrapper.protocol.wire import StatePart
from replica_manager.protocol.state_digest import StateReader
from replica_manager.records.state_files.errors import StateFileExists
from replica_manager.records.state_files.state_file import (
    IMPORT_POINT,
    StateFile,
    StateHead,
    encode_end,
    encode_head,
    encode_part_head,
    read_state_file,
)
from replica_manager.system.durable_files import sync_directory
from replica_manager.system.locks import lock, locked

SUFFIX = ".partial"
"""The suffix of a file that is still being written."""
_COPY_BYTES = 1 << 20


class StateFileWriter:
    """Writes one state file. Not thread-safe."""

    def __init__(self, path: Path, *, may_overwrite: bool) -> None:
        """Create an empty temporary file next to `path` that only its owner can read.

        Raises:
            StateFileExists: `path` exists, and either must not be overwritten or is not a regular file.
            OSError: the directory does not exist or is not writable.
        """
        self.path = path
        self._may_overwrite = may_overwrite
        self._refuse_existing()
        _remove_abandoned(path)
        self._partial = path.with_name(f".{path.name}.{os.urandom(4).hex()}{SUFFIX}")
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC | os.O_NOFOLLOW
        self._descriptor = os.open(self._partial, flags, 0o600)
        lock(self._descriptor, wait=True)
        self._reader = StateReader(IMPORT_POINT)
        self.byte_count = 0
        """The total size of the parts written so far."""

    def _refuse_existing(self) -> None:
        if os.path.lexists(self.path) and not (self._may_overwrite and self.path.is_file()):
            raise StateFileExists(f"{self.path} exists" + (" and is not a regular file" if self._may_overwrite else ""))

    @property
    def part_count(self) -> int:
        """The number of parts written so far."""
        return len(self._reader.part_digests)

    @property
    def content_digest(self) -> bytes:
        """The content digest of the parts written so far."""
        return self._reader.content_digest

    def begin(self, head: StateHead) -> None:
        """Write the header, discarding anything written before.

        Raises:
            OSError: the write failed.
        """
        self._reader, self.byte_count = StateReader(IMPORT_POINT), 0
        os.ftruncate(self._descriptor, 0)
        os.lseek(self._descriptor, 0, os.SEEK_SET)
        self._write(encode_head(head))

    def add(self, data: bytes, *, is_last: bool) -> None:
        """Append the next part.

        Raises:
            OSError: the write failed.
        """
        index = self.part_count
        self._write(encode_part_head(index, data))
        self._write(data)
        self._reader.take(StatePart(IMPORT_POINT, index, is_last, data))
        self.byte_count += len(data)

    def finish(self, check: Callable[[Path], None] | None = None) -> None:
        """Append the end record, sync the file, and rename it to its final name unless `check` raises an error.

        Raises:
            StateFileExists: another process has created a file with that name meanwhile.
            OSError: the write failed.
        """
        self._write(encode_end(self.part_count, self.content_digest))
        self._publish(check)

    def finish_as_copy(self, source: Path) -> None:
        """Write all of another state file, instead of `begin`, `add` and `finish`. Raises like `finish`."""
        with source.open("rb") as file:
            while piece := file.read(_COPY_BYTES):
                self._write(piece)
        self._publish(None)

    def _publish(self, check: Callable[[Path], None] | None) -> None:
        os.fsync(self._descriptor)
        os.posix_fadvise(self._descriptor, 0, 0, os.POSIX_FADV_DONTNEED)  # so that `check` reads the disk
        if check is not None:
            check(self._partial)
        self._refuse_existing()
        self._partial.rename(self.path)
        sync_directory(self.path.parent)

    def _write(self, data: bytes) -> None:
        view = memoryview(data)
        while view:
            view = view[os.write(self._descriptor, view) :]

    def close(self) -> None:
        """Close the file, and delete it unless `finish` succeeded. Call this only once."""
        os.close(self._descriptor)
        with contextlib.suppress(OSError):
            self._partial.unlink(missing_ok=True)


def copy_state_file(source: Path, target: Path) -> None:
    """Durably copy a state file. `target` appears only when it is complete. Raises `StateFileExists` and `OSError`."""
    try:
        with contextlib.closing(StateFileWriter(target, may_overwrite=False)) as writer:
            writer.finish_as_copy(source)
    except OSError as error:
        # The error may name no file, or the temporary one.
        raise OSError(error.errno, error.strerror, str(target)) from error


def _remove_abandoned(path: Path) -> None:
    """Delete the temporary files that killed writers left for `path`, because they contain the service's data."""
    for partial in path.parent.glob(f".{glob.escape(path.name)}.{'[0-9a-f]' * 8}{SUFFIX}"):
        # Skip a file that a running writer has locked, or that belongs to another user.
        with contextlib.suppress(OSError), locked(partial, os.O_WRONLY | os.O_NOFOLLOW, refusal=BlockingIOError):
            partial.unlink()


class OpenStateFile:
    """An open state file that implements `ByteSource`. Use it as a context manager."""

    def __init__(self, path: Path) -> None:
        """Open `path` for reading.

        Raises:
            OSError: the file does not exist or is not readable.
        """
        self._descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        self.name = str(path)
        self.size = os.fstat(self._descriptor).st_size

    def __enter__(self) -> OpenStateFile:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def read(self, offset: int, count: int) -> bytes:
        pieces = []
        while count > 0 and (piece := os.pread(self._descriptor, count, offset)):
            pieces.append(piece)
            offset, count = offset + len(piece), count - len(piece)
        return b"".join(pieces)

    def verify(self) -> StateFile:
        """Read and verify the whole file; see `read_state_file`."""
        return read_state_file(self, self.name)

    def close(self) -> None:
        """Close the file."""
        os.close(self._descriptor)
