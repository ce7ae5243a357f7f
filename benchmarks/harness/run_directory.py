"""The directory in which a command starts a cell of its own: for one run at a time, and one cell after the other."""

import fcntl
import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.harness.cell import directory_mark
from replica_manager.config.loader import load
from replica_manager.config.schema import Config
from replica_manager.lab.cell import LocalCell, ignore, write_config

CELL_FILE = "cell.toml"
DATABASES = Path("/var/tmp")  # noqa: S108  (a name that somebody else has taken there is refused, not followed)
"""Source: FHS 3.0, section 5.15: it outlasts a reboot, so it is on a disk."""


class DirectoryInUse(Exception):
    """Raised when another run uses the directory: the operator's mistake; that run goes on."""


@contextmanager
def alone_in(directory: Path) -> Iterator[None]:
    """Keep a second run from taking this one's cell down.

    Raises:
        DirectoryInUse: this is the second one.
    """
    with (directory / "lock").open("w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            message = f"another run uses {directory}: wait for it, or name another --directory"
            raise DirectoryInUse(message) from error
        yield


def replace_cell(directory: Path, text: str, report: Callable[[str], None]) -> Config:
    """Write the file of a new cell; the cell of the run before goes with its state, whatever its name was.

    Args:
        directory: for the file.
        text: its content.
        report: takes progress lines.

    Raises:
        ControlError: the former cell cannot be taken down.
    """
    remove_cell(directory, report)
    return write_config(directory / CELL_FILE, text)


def remove_cell(directory: Path, report: Callable[[str], None]) -> None:
    """Take down the cell whose file is in `directory`, if there is one, and remove its state: its run may be killed.

    Raises:
        ControlError: it cannot be taken down.
    """
    file = directory / CELL_FILE
    # An empty one was not on the disk yet when the power was cut, which ended the cell too.
    if file.exists() and file.stat().st_size:
        LocalCell(load(file)).down(report, purge=True)


def databases_of(directory: Path) -> Path:
    """Return where the databases of a run in `directory` are; another run in it finds them after a kill.

    Not below it: databases run as accounts of their own, which cannot enter `/root`, and sockets need short names.
    """
    return DATABASES / f"spare-rubis-{directory_mark(directory)}"


def remove_run(directory: Path) -> None:
    """Remove a run's directory with its cell and its databases, whatever of it a kill has left.

    Raises:
        ControlError: the cell cannot be taken down.
    """
    remove_cell(directory, ignore)
    shutil.rmtree(databases_of(directory), ignore_errors=True)
    shutil.rmtree(directory, ignore_errors=True)
