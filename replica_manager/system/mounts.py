"""Tells which file systems are mounted, and notices a path whose file system is absent.

The mount point of an absent file system is an ordinary directory. What is written there ends up on another disk, and
the next mount hides it. What is read there is empty or outdated.

Source: proc(5), `mountinfo`; fstab(5). Both write white space and backslashes in octal. Names are arbitrary bytes.
"""

import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path

from replica_manager.system.directories import user_record
from replica_manager.system.durable_files import replace_file
from replica_manager.system.errors import ManagerError

FSTAB = Path("/etc/fstab")


class NotMounted(ManagerError):
    """Raised when the file system that should hold a path is not mounted."""

    def __init__(self, path: Path, point: Path, source: Path) -> None:
        """The file `source` says that a file system belongs on `point`."""
        super().__init__(f"{path} belongs on the file system at {point}, which is not mounted")
        self.hint = f"mount it; if it is gone for good, delete {'its line in ' * (source == FSTAB)}{source}"


def mount_table(process: int | None = None) -> str:
    """Return the `mountinfo` of a process, by default of this one."""
    return os.fsdecode(Path(f"/proc/{process or 'self'}/mountinfo").read_bytes())


def mount_points() -> Iterator[tuple[str, Path]]:
    """Yield the device and the mount point of every mounted file system."""
    for line in os.fsencode(mount_table()).rstrip(b"\n").split(b"\n"):
        _, _, device, _, point, *_ = line.split(b" ")
        yield device.decode(), unescaped(point)


def require_mounted(path: Path) -> None:
    """Raise `NotMounted` if `path` lacks the file system that /etc/fstab names, or that `remember_mount` has seen."""
    real = Path(os.path.realpath(path))
    present = _mount_point_of(real)
    for point, source in _expected(real):
        # Only the path's own parents are resolved, because a look at another mount point may hang.
        if any(one.is_relative_to(point) for one in (path.absolute(), real)):
            place = Path(os.path.realpath(point))
            if real.is_relative_to(place) and not present.is_relative_to(place):
                raise NotMounted(path, point, source)


def remember_mount(directory: Path) -> None:
    """Record on which file system `directory` is, for mounts that /etc/fstab lacks. Needs a writable home."""
    real = Path(os.path.realpath(directory))
    if (point := _mount_point_of(real)) != Path("/"):
        with contextlib.suppress(OSError):
            _record(real).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            replace_file(_record(real), bytes(point))


def _expected(real: Path) -> Iterator[tuple[Path, Path]]:
    """Yield mount points, each with the file that names it."""
    with contextlib.suppress(OSError):
        for fields in map(bytes.split, FSTAB.read_bytes().split(b"\n")):
            if len(fields) > 1 and not fields[0].startswith(b"#") and fields[1].startswith(b"/"):
                yield unescaped(fields[1]), FSTAB
    with contextlib.suppress(OSError):
        yield Path(os.fsdecode(_record(real).read_bytes())), _record(real)


def _mount_point_of(real: Path) -> Path:
    return max((point for _, point in mount_points() if real.is_relative_to(point)), default=Path("/"))


def _record(real: Path) -> Path:
    return user_record("directory", real, ".mount")


def unescaped(field: bytes) -> Path:
    """Return the path in a field of either table."""
    return Path(os.fsdecode(re.sub(rb"\\([0-3][0-7]{2})", lambda code: bytes([int(code[1], 8)]), field)))
