"""Makes `Path.exists` and its siblings raise an error if they cannot tell.

Python's own answer False for a path that the process may not reach, or that is on a failing disk. Marks, keys and
stored state would then count as absent, and a command or a member would go on as if they had never been written.
"""

import errno
import stat
from collections.abc import Callable
from functools import partialmethod
from pathlib import Path

_ABSENT = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG)


def make_path_checks_strict() -> None:
    """Replace the methods for the whole process, so that no caller can forget it. Only a program may call this."""
    for name, check in (
        ("exists", partialmethod(_has_kind, lambda _mode: True)),
        ("is_dir", partialmethod(_has_kind, stat.S_ISDIR)),
        ("is_file", partialmethod(_has_kind, stat.S_ISREG)),
        ("is_socket", partialmethod(_has_kind, stat.S_ISSOCK)),
        ("is_symlink", partialmethod(_has_kind, stat.S_ISLNK, follow_symlinks=False)),
    ):
        setattr(Path, name, check)


def _has_kind(path: Path, is_kind: Callable[[int], bool], *, follow_symlinks: bool = True) -> bool:
    try:
        return is_kind(path.stat(follow_symlinks=follow_symlinks).st_mode)
    except ValueError:  # No file can have this name.
        return False
    except OSError as error:
        if error.errno in _ABSENT:
            return False
        raise
