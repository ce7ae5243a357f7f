"""One command at a time starts and ends members of a one-machine cell.

What is locked is `state_dir` itself: it is there before anything else of a cell, and `down --purge` removes it last.  A
file in it, or `runtime_dir`, would be removed and made again while a command is at work, and two could hold it then.
The keeper takes no lock: commands end it before they end members, or leave what it starts alone.
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from replica_manager.config.schema import Config
from replica_manager.lab.fence import lock_holders
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.records.processes import Reporter


@contextmanager
def at_work(config: Config, report: Reporter) -> Iterator[None]:
    """Keep other commands from starting and ending members of the cell; wait until they have finished.

    Not to be entered twice by one process: it would wait for itself.  Processes that are started meanwhile do not have
    the lock.

    Args:
        config: complete configuration.
        report: takes a line if there is somebody to wait for.

    Raises:
        ProcessError: state_dir cannot be made or locked.
    """
    directory = Path(config.cell.state_dir)
    try:
        made = [path for path in (directory, *directory.parents) if not path.exists()]
        descriptor = _lock(directory, report)
    except OSError as error:
        raise ProcessError(f"state_dir {directory} cannot be made or locked: {error.strerror}") from error
    try:
        yield
    finally:
        # What was made for the lock alone goes again, so that `down` leaves nothing where no cell ever was.
        with suppress(OSError):
            for path in made:
                path.rmdir()
        os.close(descriptor)


def _lock(directory: Path, report: Reporter) -> int:
    """Return a descriptor that has the lock on `directory`, which is made if it does not exist."""
    while True:
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        with suppress(FileNotFoundError):  # whoever had the lock has removed it again
            descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            _wait_for(descriptor, directory, report)
            if _is_still(directory, descriptor):
                return descriptor
            os.close(descriptor)


def _wait_for(descriptor: int, directory: Path, report: Reporter) -> None:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        who = ", ".join(f"process {pid}" for pid in lock_holders(directory)) or "another command"
        report(f"{who} is starting or ending members of this cell; waiting until it has finished")
        fcntl.flock(descriptor, fcntl.LOCK_EX)


def _is_still(directory: Path, descriptor: int) -> bool:
    """Say whether the locked directory has not been removed, and perhaps made again, while we waited."""
    try:
        return os.path.samestat(directory.stat(), os.fstat(descriptor))
    except FileNotFoundError:
        return False
