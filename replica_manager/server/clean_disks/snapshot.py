"""Holds the voted snapshot of a rebuild, so that its donors need not wait until the clean disks have loaded it."""

import os
import tempfile
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

from exec_wrapper.protocol.wire import SetState
from replica_manager.server.domains.clean_disk_files import CleanDiskError, require_room


class _Part(NamedTuple):
    offset: int
    size: int
    digest: bytes


class StoredSnapshot:
    """The parts, in a file without a name that ends with this object. The methods block, and raise `OSError`."""

    def __init__(self, directory: Path, head: SetState) -> None:
        self.head, self._directory = head, directory
        self._file = tempfile.TemporaryFile(dir=directory)  # noqa: SIM115
        self._parts: list[_Part] = []
        self.byte_count = 0

    def __del__(self) -> None:
        if hasattr(self, "_file"):
            self._file.close()

    @property
    def part_count(self) -> int:
        """The number of parts so far."""
        return len(self._parts)

    def add(self, data: bytes) -> None:
        """Append a part. Raises `CleanDiskError` if space is short."""
        require_room(self._directory, len(data))
        self._file.write(data)
        self._file.flush()
        self._parts.append(_Part(self.byte_count, len(data), sha256(data).digest()))
        self.byte_count += len(data)

    def part(self, index: int) -> bytes:
        """Return a part. Raises `CleanDiskError` if it has changed: both clean disks would share the damage."""
        offset, size, digest = self._parts[index]
        data = os.pread(self._file.fileno(), size, offset)
        if sha256(data).digest() != digest:
            raise CleanDiskError(f"the snapshot in {self._directory} is damaged")
        return data
