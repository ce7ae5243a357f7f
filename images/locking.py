"""File locks that serialize builds. The kernel releases them when the process exits, even after a crash."""

import fcntl
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from images.progress import ProgressLog

RETRY_S: Final = 0.5


@contextmanager
def exclusive(path: Path, progress: ProgressLog, what: str) -> Iterator[None]:
    """Hold the lock `path` during the block, and report progress while waiting for it.

    Args:
        path: the lock file; it is not deleted afterwards.
        progress: shows that the build is waiting.
        what: what the other build is working on, for display.

    Raises:
        OSError: the lock file cannot be created.
    """
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("w") as file:
        while True:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                progress.tick(f"waiting for another build of {what}")
                time.sleep(RETRY_S)
        yield
