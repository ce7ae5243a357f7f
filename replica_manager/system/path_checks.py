"""Makes `Path.exists`, its siblings and `Path.glob` raise an error if they cannot tell.

Python's own answer False for a path that the process may not reach, or that is on a failing disk. Its `glob` finds
nothing on such a disk, or when the process has run out of file descriptors. Marks, keys and stored state would then
count as absent, and a command or a member would go on as if they had never been written.
"""

import errno
import os
import stat
from collections.abc import Callable, Iterator, Sequence
from fnmatch import fnmatchcase
from functools import partialmethod
from pathlib import Path

_ABSENT = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG)
_ABSENT_OR_FORBIDDEN = (*_ABSENT, errno.EACCES, errno.EPERM)
_PYTHONS_GLOB = Path.glob


def make_path_checks_strict() -> None:
    """Replace the methods for the whole process, so that no caller can forget it. Only a program may call this."""
    for name, check in (
        ("exists", partialmethod(_has_kind, lambda _mode: True)),
        ("is_dir", partialmethod(_has_kind, stat.S_ISDIR)),
        ("is_file", partialmethod(_has_kind, stat.S_ISREG)),
        ("is_socket", partialmethod(_has_kind, stat.S_ISSOCK)),
        ("is_symlink", partialmethod(_has_kind, stat.S_ISLNK, follow_symlinks=False)),
        ("glob", _glob),  # `rglob` calls it
    ):
        setattr(Path, name, check)


def complete_glob(directory: Path, pattern: str) -> list[Path]:
    """Return the sorted matches. Unlike `Path.glob`, it also raises `OSError` for a directory that it may not read."""
    return sorted(_select(directory, Path(pattern).parts, _ABSENT))


def raise_unless_absent(error: OSError) -> None:
    """Pass this as `onerror` to `os.walk`, which otherwise skips each directory that it cannot list."""
    if error.errno not in _ABSENT:
        raise error


def _glob(path: Path, pattern: str, **options: bool | None) -> Iterator[Path]:
    """Still skip forbidden directories, because a search may meet `lost+found` or those of other users."""
    own = _PYTHONS_GLOB(path, pattern, **options)  # type: ignore[arg-type]  # checks the pattern, and lists nothing yet
    has_options = options.get("case_sensitive") is not None or options.get("recurse_symlinks")
    if has_options or str(pattern).endswith(("/", "**")):
        return own  # only libraries use these forms
    return _select(path, Path(pattern).parts, _ABSENT_OR_FORBIDDEN)


def _select(path: Path, parts: Sequence[str], skipped: Sequence[int]) -> Iterator[Path]:
    """Yield the matches below `path`. An error whose number is in `skipped` means that there are none."""
    if not parts:
        yield path
        return
    part, rest = parts[0], parts[1:]
    try:
        if set(part).isdisjoint("*?["):
            (path / part).lstat()
            steps = [(part, rest)]
        else:
            with os.scandir(path) as entries:
                if part == "**":
                    steps = [("", rest), *((one.name, parts) for one in entries if one.is_dir(follow_symlinks=False))]
                else:
                    steps = [(one.name, rest) for one in entries if fnmatchcase(one.name, part)]
    except ValueError:  # No file can have this name.
        return
    except OSError as error:
        if error.errno in skipped:
            return
        raise
    for name, remaining in steps:
        yield from _select(path / name, remaining, skipped)


def _has_kind(path: Path, is_kind: Callable[[int], bool], *, follow_symlinks: bool = True) -> bool:
    try:
        return is_kind(path.stat(follow_symlinks=follow_symlinks).st_mode)
    except ValueError:  # No file can have this name.
        return False
    except OSError as error:
        if error.errno in _ABSENT:
            return False
        raise
