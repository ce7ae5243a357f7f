"""Notices that a file which a process keeps open was renamed, replaced or deleted, as logrotate does."""

import asyncio
import os
from contextlib import suppress
from pathlib import Path
from stat import S_ISREG

LOOK_S = 1.0


def is_at(path: Path, opened: os.stat_result) -> bool:
    """Return whether `path` still names the file that was `opened`. Raises `OSError` if the disk has failed."""
    try:
        return os.path.samestat(os.stat(path), opened)
    except FileNotFoundError, NotADirectoryError:
        return False


def follow_output(descriptor: int, interval_s: float = LOOK_S) -> None:
    """If `descriptor` writes to a file, keep it on the file of that name for as long as the event loop runs."""
    loop = asyncio.get_running_loop()

    def look() -> None:
        with suppress(OSError):  # The former file is better than none.
            if not is_at(path, os.fstat(descriptor)):
                flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
                successor = os.open(path, flags, 0o600)
                os.dup2(successor, descriptor)
                os.close(successor)
        loop.call_later(interval_s, look)

    with suppress(OSError):
        path, opened = Path(os.readlink(f"/proc/self/fd/{descriptor}")), os.fstat(descriptor)
        if S_ISREG(opened.st_mode) and is_at(path, opened):
            loop.call_later(interval_s, look)
