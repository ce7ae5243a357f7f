"""Refuses a path whose file system is absent.

The mount point of an absent file system is an ordinary directory. What is written there ends up on another disk, and
the next mount hides it. What is read there is empty or outdated.
"""

import contextlib
import os
from pathlib import Path

from replica_manager.system import mounts
from replica_manager.system.directories import user_record
from replica_manager.system.durable_files import replace_file
from replica_manager.system.errors import ManagerError


class NotMounted(ManagerError):
    """Raised when the file system that should hold a path is not mounted."""

    def __init__(self, path: Path, point: Path, source: Path) -> None:
        """The file `source` says that a file system belongs on `point`."""
        super().__init__(f"{path} belongs on the file system at {point}, which is not mounted")
        self.hint = f"mount it; if it is gone for good, delete {'its line in ' * (source == mounts.FSTAB)}{source}"


def require_mounted(path: Path) -> None:
    """Raise `NotMounted` if `path` lacks the file system that /etc/fstab names, or that `remember_mount` has seen."""
    if point := mounts.absent_mount(path):
        raise NotMounted(path, point, mounts.FSTAB)
    record = _record(Path(os.path.realpath(path)))
    try:
        point = Path(os.fsdecode(record.read_bytes()))
    except OSError:
        return
    if mounts.lacks_mount(path, point):
        raise NotMounted(path, point, record)


def remember_mount(directory: Path) -> None:
    """Record on which file system `directory` is, for mounts that /etc/fstab lacks. Needs a writable home."""
    real = Path(os.path.realpath(directory))
    if (point := mounts.mount_point_of(real)) != Path("/"):
        with contextlib.suppress(OSError):
            _record(real).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            replace_file(_record(real), bytes(point))


def _record(real: Path) -> Path:
    return user_record("directory", real, ".mount")
