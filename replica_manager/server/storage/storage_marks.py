"""Records which cell owns each storage directory outside `state_dir`, since a server deletes unknown disks there.

The marker contains the cell's name and a random token that is kept in its `state_dir`. This protects the disks from a
copied configuration with another name, and from a `state_dir` that is mistyped or not mounted. A cell that was
bootstrapped in such a case would treat the disks as leftovers.
"""

import contextlib
import os
from pathlib import Path

from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ForeignDirectory
from replica_manager.system.durable_files import replace_file, sync_directory

MARK = ".spare-cell-s"
"""The server's number is appended. Hosts may share a directory, and each deletes only its own domains' disks."""
CELL_ID_FILE = ".spare-storage"
"""The file in `state_dir` that holds the random token."""
WORD = CELL_ID_FILE  # the name in releases 0.1.0 and 0.2.0


def mark_of(directory: Path, server: int) -> Path:
    """Return the marker file that names the owner of this server number's disks."""
    return directory / f"{MARK}{server}"


def foreign_owner(config: Config, directory: Path, server: int) -> str:
    """Return the name of another cell that owns the disks of `server` in `directory`; empty if there is none.

    Raises:
        OSError: the marker cannot be read.
    """
    mark = mark_of(directory, server)
    found = mark.read_text() if _is_outside(config, directory) and mark.exists() else ""
    return "" if found in ("", _own_mark(config)) else found.partition(" ")[0]


def claim(config: Config, directory: Path, server: int) -> None:
    """Mark a storage directory as used by this cell's `server`.

    Raises:
        ForeignDirectory: another cell owns it; nothing was changed.
        OSError: the disk has failed.
    """
    owner = foreign_owner(config, directory, server)
    if owner:
        mine = f"give the cell {config.cell.name} a directory of its own"
        mark = mark_of(directory, server)
        hint = f"{mine}; if the other cell's disks are no longer needed, or state_dir has moved, delete {mark}"
        raise ForeignDirectory(f"the storage directory {directory} contains the disks of the cell {owner}", hint)
    if _is_outside(config, directory) and not mark_of(directory, server).exists():
        _create_token(Path(config.cell.state_dir))
        replace_file(mark_of(directory, server), _own_mark(config).encode())


def _is_outside(config: Config, directory: Path) -> bool:
    return not directory.is_relative_to(config.cell.state_dir)


def _own_mark(config: Config) -> str:
    token = Path(config.cell.state_dir) / CELL_ID_FILE
    return f"{config.cell.name} {token.read_text() if token.exists() else ''}"


def _create_token(state_dir: Path) -> None:
    """Create the random token. If several servers on one machine race, the first token wins."""
    candidate = state_dir / f"{CELL_ID_FILE}.{os.getpid()}"
    replace_file(candidate, os.urandom(16).hex().encode())
    with contextlib.suppress(FileExistsError):
        os.link(candidate, state_dir / CELL_ID_FILE)
    candidate.unlink()
    sync_directory(state_dir)
