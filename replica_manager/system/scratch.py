"""Private temporary directories that a later process can recognize as abandoned.

The owner holds a lock on its directory, which the kernel releases however the owner ends. It marks the directory only
once it has the lock. A directory that has the mark and can be locked therefore has no owner.
"""

import contextlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

from replica_manager.system.durable_files import make_mark
from replica_manager.system.locks import lock, locked

PARENT = Path("/var/tmp")  # noqa: S108 - for mkdtemp; /tmp may be in memory, and a state may be large
_MARK = "locked-while-in-use"
_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW
_locks: dict[Path, int] = {}


@contextlib.contextmanager
def owned_directory(prefix: str) -> Iterator[Path]:
    """Give a new directory, and delete it afterwards."""
    with contextlib.ExitStack() as stack:
        path = Path(tempfile.mkdtemp(prefix=prefix, dir=PARENT))
        try:
            _locks[path] = stack.enter_context(locked(path, _FLAGS))
            stack.callback(_locks.pop, path)
            make_mark(path / _MARK)
            yield path
        finally:
            remove_directory(path)


def locks_around(path: Path) -> list[int]:
    """Return the descriptors to pass to a child that uses `path`, so that it is not abandoned while the child runs."""
    return [_locks[directory] for directory in (path, *path.parents) if directory in _locks]


def disposable_directory(prefix: str) -> contextlib.AbstractContextManager[Path]:
    """Like `owned_directory`, for data that is never the only copy. Abandoned ones are deleted first."""
    for path in abandoned_directories(prefix):
        remove_directory(path)
    return owned_directory(prefix)


def abandoned_directories(prefix: str) -> Iterator[Path]:
    """Yield this user's directories whose owner has ended. Each stays locked until the next one is asked for."""
    for path in sorted(PARENT.glob(f"{prefix}*")):
        with contextlib.ExitStack() as stack:
            try:
                stack.callback(os.close, descriptor := os.open(path, _FLAGS))
                if os.fstat(descriptor).st_uid != os.geteuid():
                    continue
                os.stat(_MARK, dir_fd=descriptor)
                is_abandoned = lock(descriptor, wait=False)
            except OSError:
                continue
            if is_abandoned:
                yield path


def remove_directory(path: Path) -> None:
    """Delete as much as possible. The mark goes last, so that a later process finishes an interrupted deletion."""
    with contextlib.suppress(OSError):
        for entry in path.iterdir():
            if entry.is_dir() and not entry.is_symlink():
                _remove_tree(entry)
            elif entry.name != _MARK:
                entry.unlink()
        (path / _MARK).unlink(missing_ok=True)
        path.rmdir()


def _remove_tree(path: Path) -> None:
    try:
        shutil.rmtree(path)
    except PermissionError:  # A service may have made its own directories read-only.
        path.chmod(0o700)
        for parent, names, _ in os.walk(path):
            for directory in (Path(parent, name) for name in names):
                if not directory.is_symlink():
                    directory.chmod(0o700)
        shutil.rmtree(path)
