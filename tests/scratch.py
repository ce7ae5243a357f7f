"""Temporary directories in memory. On a disk, syncing and deleting the files of a database can take many seconds."""

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_MEMORY = Path("/dev/shm")
_FREE_BYTES_MIN = 4 << 30
"""Enough for the largest tests at the same time. A container often has only 64 MiB."""


@contextmanager
def scratch_directory() -> Iterator[Path]:
    """Give a directory with a short path that all users may read. Its file system may forbid running programs."""
    has_room = _MEMORY.is_dir() and shutil.disk_usage(_MEMORY).free >= _FREE_BYTES_MIN
    with tempfile.TemporaryDirectory(prefix="spare-", dir=_MEMORY if has_room else None) as name:
        Path(name).chmod(0o755)
        yield Path(name)
