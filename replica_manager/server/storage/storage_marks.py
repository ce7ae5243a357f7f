"""Whose the storage directories outside of `state_dir` are: disks that the cell does not know are deleted there.

Each has a mark with the cell's name and a word that was drawn for its `state_dir`.  So disks are safe from a copied
configuration with another name, and from a `state_dir` that is mistyped or not mounted: a cell that began anew over it
would take them for leftovers.
"""

import contextlib
import os
from pathlib import Path

from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ForeignDirectory
from replica_manager.system.durable_files import replace_file, sync_directory

MARK = ".spare-cell-s"
"""With the number of a server, for hosts may share a directory: each deletes its own domains' disks."""
WORD = ".spare-storage"
"""In `state_dir`: the word that was drawn for it."""


def mark_of(directory: Path, server: int) -> Path:
    """Return the file that says whose the disks of a server with this number are."""
    return directory / f"{MARK}{server}"


def foreign_owner(config: Config, directory: Path, server: int) -> str:
    """Return the name of the cell whose server `server` has disks there, if it is not this one; without a mark nobody.

    Raises:
        OSError: the mark cannot be read.
    """
    mark = mark_of(directory, server)
    found = mark.read_text() if _is_outside(config, directory) and mark.exists() else ""
    return "" if found in ("", _own_mark(config)) else found.partition(" ")[0]


def claim(config: Config, directory: Path, server: int) -> None:
    """Mark a storage directory as that of this cell's `server`.

    Raises:
        ForeignDirectory: it is another one's; nothing was touched.
        OSError: the disk refuses.
    """
    owner = foreign_owner(config, directory, server)
    if owner:
        mine = f"give the cell {config.cell.name} a directory of its own"
        mark = mark_of(directory, server)
        hint = f"{mine}; if that cell and its disks are not needed, or state_dir has moved, delete {mark}"
        raise ForeignDirectory(f"the storage directory {directory} has the disks of a cell {owner}", hint)
    if _is_outside(config, directory) and not mark_of(directory, server).exists():
        _draw_word(Path(config.cell.state_dir))
        replace_file(mark_of(directory, server), _own_mark(config).encode())


def _is_outside(config: Config, directory: Path) -> bool:
    return not directory.is_relative_to(config.cell.state_dir)


def _own_mark(config: Config) -> str:
    word = Path(config.cell.state_dir) / WORD
    return f"{config.cell.name} {word.read_text() if word.exists() else ''}"


def _draw_word(state_dir: Path) -> None:
    """Servers of one machine may do so at the same time: the first one has drawn it for all."""
    drawn = state_dir / f"{WORD}.{os.getpid()}"
    replace_file(drawn, os.urandom(16).hex().encode())
    with contextlib.suppress(FileExistsError):
        os.link(drawn, state_dir / WORD)
    drawn.unlink()
    sync_directory(state_dir)
