"""TODO."""

from pathlib import Path

from replica_manager.protocol.control_errors import ProcessError
from replica_manager.system.durable_files import make_mark

OWNER_MARK = ".spare-cell"
"""File in the directories that `spare cell up` made; only in such a directory is anything ever deleted."""
SERVED_MARK = ".spare-served"
"""In a state directory whose cell has come to serve: its logs may hold what clients were told."""


def is_marked(directory: Path) -> bool:
    """Say whether a cell made `directory`: asked before anything in it is deleted.

    Raises:
        ProcessError: its mark cannot be read; it may say that the directory is another cell's.
    """
    mark = directory / OWNER_MARK
    try:
        mark.read_bytes()
    except (FileNotFoundError, NotADirectoryError):
        return False
    except OSError as error:
        hint = "has its disk failed? `spare cell down` without --purge ends what runs"
        raise ProcessError(f"{mark} cannot be read: {error.strerror}", hint) from error
    return True


def mark_served(state_dir: Path) -> None:
    """Note durably that the cell has come to serve.

    Without the mark the next start would take the cell for new and discard its logs, also after a power cut.
    """
    make_mark(state_dir / SERVED_MARK)
