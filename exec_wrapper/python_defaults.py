"""Makes a wrapper on the host's Python behave like one in a guest, where Python 3.14 has changed a default silently."""

import errno
import stat
import sys
from collections.abc import Callable
from functools import partialmethod
from pathlib import Path

_ABSENT = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG)


def keep_guest_defaults() -> None:
    """Change the defaults for the whole process. Only a program may call this, before it loads an adapter."""
    if sys.version_info >= (3, 14):
        _make_kind_checks_strict()
        _fork_by_default()


def _make_kind_checks_strict() -> None:
    """Make `Path.exists` and its siblings raise an error if they cannot tell, instead of answering False.

    `replica_manager/system/path_checks.py` does the same for a manager, whose trusted base excludes this module.
    """
    for name, check in (
        ("exists", partialmethod(_has_kind, lambda _mode: True)),
        ("is_dir", partialmethod(_has_kind, stat.S_ISDIR)),
        ("is_file", partialmethod(_has_kind, stat.S_ISREG)),
        ("is_socket", partialmethod(_has_kind, stat.S_ISSOCK)),
        ("is_symlink", partialmethod(_has_kind, stat.S_ISLNK, follow_symlinks=False)),
    ):
        setattr(Path, name, check)


def _fork_by_default() -> None:
    """Let the workers of `multiprocessing` see what the adapter has set up. Those of a fork server import it afresh.

    The public `set_start_method` works only once, so it would make an adapter's own call fail.
    """
    from multiprocessing import context, get_context

    context._default_context._default_context = get_context("fork")  # type: ignore[attr-defined]


def _has_kind(path: Path, is_kind: Callable[[int], bool], *, follow_symlinks: bool = True) -> bool:
    try:
        return is_kind(path.stat(follow_symlinks=follow_symlinks).st_mode)
    except ValueError:  # No file can have this name.
        return False
    except OSError as error:
        if error.errno in _ABSENT:
            return False
        raise
