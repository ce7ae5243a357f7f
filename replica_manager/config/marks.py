"""Marker files that record which cell owns a directory, and whether the cell has ever served."""

from pathlib import Path

from replica_manager.protocol.control_errors import ProcessError
from replica_manager.system.durable_files import make_mark

OWNER_MARK = ".spare-cell"
"""Marks a directory that `spare cell up` created. Cell state is deleted only from marked directories."""
SERVED_MARK = ".spare-served"
"""Marks the state directory of a cell that has served. Its logs may contain acknowledged requests."""


def is_marked(directory: Path) -> bool:
    """Return whether a cell created `directory`. Check this before deleting anything in it.

    Raises:
        ProcessError: the marker cannot be read, so the directory might belong to another cell.
    """
    mark = directory / OWNER_MARK
    try:
        mark.read_bytes()
    except (FileNotFoundError, NotADirectoryError):
        return False
    except OSError as error:
        hint = "check whether its disk has failed; `spare cell down` without --purge still stops the cell"
        raise ProcessError(f"{mark} cannot be read: {error.strerror}", hint) from error
    return True


def mark_served(state_dir: Path) -> None:
    """Record durably that the cell has served.

    The marker must survive a power cut: without it, the next start would treat the cell as new and discard its logs.
    """
    make_mark(state_dir / SERVED_MARK)
