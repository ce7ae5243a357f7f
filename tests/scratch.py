"""Directories for tests: temporary ones, and those that several processes share."""

import atexit
import fcntl
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

_RUN_VARIABLE = "TEST_RUN_DIRECTORY"
_MEMORY = Path("/dev/shm")
_FREE_BYTES_MIN = 4 << 30
"""Enough for the largest tests at the same time. A container often has only 64 MiB."""


@contextmanager
def scratch_directory() -> Iterator[Path]:
    """Give a directory with a short path that all users may read. Its file system may forbid running programs.

    It is in memory if there is room. On a disk, syncing and deleting the files of a database can take many seconds.
    """
    has_room = _MEMORY.is_dir() and shutil.disk_usage(_MEMORY).free >= _FREE_BYTES_MIN
    with tempfile.TemporaryDirectory(prefix="spare-", dir=_MEMORY if has_room else None) as name:
        Path(name).chmod(0o755)
        yield Path(name)


def run_directory() -> Path:
    """Return a directory that all users may read. Child processes inherit it, and its creator deletes it at exit."""
    if _RUN_VARIABLE not in os.environ:
        name = os.environ[_RUN_VARIABLE] = tempfile.mkdtemp(prefix="spare-run-")
        atexit.register(shutil.rmtree, name)
        Path(name).chmod(0o755)
    return Path(os.environ[_RUN_VARIABLE])


def fill_once(directory: Path, fill: Callable[[Path], object]) -> Path:
    """Return `directory`. If it is missing, one process calls `fill` on an empty one while the others wait."""
    directory.parent.mkdir(parents=True, exist_ok=True)
    with open(f"{directory}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not directory.exists():
            unfinished = Path(f"{directory}.unfinished")
            shutil.rmtree(unfinished, ignore_errors=True)
            unfinished.mkdir()
            fill(unfinished)
            unfinished.rename(directory)
    return directory
