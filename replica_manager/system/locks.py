"""Exclusive locks on files and directories. Source: flock(2).

A lock lasts until the last copy of its descriptor is closed. The kernel therefore releases it however its holder ends,
and a child that is given the descriptor keeps it. The library `filelock` can neither do that nor lock a directory.
"""

import fcntl
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

LOCK_FILE: Final = os.O_WRONLY | os.O_CREAT
"""NFS grants an exclusive lock only on a file that is open for writing."""
_POLL_S: Final = 0.05


@contextmanager
def locked(
    path: Path,
    flags: int = LOCK_FILE,
    mode: int = 0o666,
    *,
    refusal: Exception | type[Exception] | None = None,
    on_wait: Callable[[], object] | None = None,
) -> Iterator[int]:
    """Open `path` like `os.open`, lock it during the block, and give the descriptor. It is never emptied or deleted.

    Args:
        refusal: is raised if another descriptor has the lock, even one of this process. By default, the call waits.
        on_wait: is called again and again during the wait, and may raise.

    Raises:
        OSError: `path` cannot be opened or locked.
    """
    descriptor = os.open(path, flags, mode)
    try:
        while not lock(descriptor, wait=refusal is None and on_wait is None):
            if refusal is not None:
                raise refusal
            if on_wait is not None:
                on_wait()
            time.sleep(_POLL_S)
        yield descriptor
    finally:
        os.close(descriptor)


def lock(descriptor: int, *, wait: bool) -> bool:
    """Lock a file that is already open. Return False if another descriptor has the lock, and `wait` is false."""
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX if wait else fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def unlock(descriptor: int) -> None:
    """Release a lock, also for the children that have inherited it."""
    fcntl.flock(descriptor, fcntl.LOCK_UN)
