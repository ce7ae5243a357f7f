"""The lock that lets only one command at a time start or stop members of a one-machine cell.

The lock is on `state_dir` itself, which is created first and which `down --purge` removes last. A lock file, or
`runtime_dir`, could be removed and recreated while a command runs, and two commands could then hold the lock.

The supervisor does not take the lock. Commands either stop it before they stop members, or leave alone the members that
it starts.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from replica_manager.config.schema import Config
from replica_manager.deploy.machine.fence import lock_holders
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.records.processes import Reporter
from replica_manager.system.locks import lock


@contextmanager
def at_work(config: Config, report: Reporter) -> Iterator[None]:
    """Hold the cell's lock, waiting first for any other command that holds it.

    The lock is not reentrant: a process that enters twice deadlocks. Child processes do not inherit it.

    Args:
        report: receives a line if the command has to wait.

    Raises:
        ProcessError: `state_dir` cannot be created or locked.
    """
    directory = Path(config.cell.state_dir)
    try:
        made = [path for path in (directory, *directory.parents) if not path.exists()]
        descriptor = _lock(directory, report)
    except OSError as error:
        raise ProcessError(f"state_dir {directory} cannot be created or locked: {error.strerror}") from error
    try:
        yield
    finally:
        # Remove directories that were created only for the lock, so that `down` without a cell leaves nothing.
        with suppress(OSError):
            for path in made:
                path.rmdir()
        os.close(descriptor)


def _lock(directory: Path, report: Reporter) -> int:
    """Create `directory` if necessary, lock it, and return the descriptor that holds the lock."""
    while True:
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        with suppress(FileNotFoundError):  # the previous lock holder removed the directory
            descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
            _wait_for(descriptor, directory, report)
            if _is_still(directory, descriptor):
                return descriptor
            os.close(descriptor)


def _wait_for(descriptor: int, directory: Path, report: Reporter) -> None:
    if not lock(descriptor, wait=False):
        holders = ", ".join(f"process {pid}" for pid in lock_holders(directory)) or "another command"
        report(f"{holders} is starting or stopping members of this cell; waiting until it has finished")
        lock(descriptor, wait=True)


def _is_still(directory: Path, descriptor: int) -> bool:
    """Return whether `descriptor` still refers to `directory`, which may have been removed or recreated meanwhile."""
    try:
        return os.path.samestat(directory.stat(), os.fstat(descriptor))
    except FileNotFoundError:
        return False
