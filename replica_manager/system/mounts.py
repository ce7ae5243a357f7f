"""Tells which file systems are mounted, which of those in /etc/fstab are not, and which have no reflinks.

The Ansible role has a link to this file, so it uses only the standard library.

Source: proc(5), `mountinfo`; fstab(5). Both write white space and backslashes in octal. Names are arbitrary bytes.
"""

import contextlib
import errno
import fcntl
import os
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path

FSTAB = Path("/etc/fstab")
_FICLONE = 0x40049409
"""From ioctl_ficlone(2). A host's own Python may be too old to have it in `fcntl`."""


def mount_table(process: int | None = None) -> str:
    """Return the `mountinfo` of a process, by default of this one."""
    return os.fsdecode(Path(f"/proc/{process or 'self'}/mountinfo").read_bytes())


def mount_points() -> Iterator[tuple[str, Path]]:
    """Yield the device and the mount point of every mounted file system."""
    for line in os.fsencode(mount_table()).rstrip(b"\n").split(b"\n"):
        _, _, device, _, point, *_ = line.split(b" ")
        yield device.decode(), unescaped(point)


def mount_point_of(real: Path) -> Path:
    """Return where the file system is mounted that has `real`, a path without symbolic links."""
    return max((point for _, point in mount_points() if real.is_relative_to(point)), default=Path("/"))


def lacks_mount(path: Path, point: Path) -> bool:
    """Return whether `path` is below `point`, and no file system is mounted there or between the two."""
    real = Path(os.path.realpath(path))
    # Only the path's own parents are resolved, because a look at another mount point may hang.
    if not any(one.is_relative_to(point) for one in (path.absolute(), real)):
        return False
    place = Path(os.path.realpath(point))
    return real.is_relative_to(place) and not mount_point_of(real).is_relative_to(place)


def absent_mount(path: Path) -> Path | None:
    """Return the mount point in /etc/fstab whose file system `path` lacks, if there is one."""
    return next((point for point in _fstab_points() if lacks_mount(path, point)), None)


def lacks_reflinks(directory: Path) -> bool:
    """Return whether copies in `directory`, which may not exist yet, cannot share blocks. False if that is unknown."""
    place = next((one for one in (directory, *directory.parents) if os.path.exists(one)), directory)
    try:
        with tempfile.TemporaryFile(dir=place) as source, tempfile.TemporaryFile(dir=place) as copy:
            fcntl.ioctl(copy, _FICLONE, source.fileno())
    except OSError as error:
        return error.errno in (errno.EOPNOTSUPP, errno.ENOTTY)
    return False


def _fstab_points() -> Iterator[Path]:
    with contextlib.suppress(OSError):
        for fields in map(bytes.split, FSTAB.read_bytes().split(b"\n")):
            if len(fields) > 1 and not fields[0].startswith(b"#") and fields[1].startswith(b"/"):
                yield unescaped(fields[1])


def unescaped(field: bytes) -> Path:
    """Return the path in a field of either table."""
    return Path(os.fsdecode(re.sub(rb"\\([0-3][0-7]{2})", lambda code: bytes([int(code[1], 8)]), field)))
