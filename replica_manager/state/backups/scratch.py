"""The temporary directories of backups and restores, and the deletion of those that killed processes have left.

Such a directory may have the last copy of a state: the cell may have been lost before the upload, or the repository
after a download. A process therefore notes what it is about to write, and an abandoned directory is deleted only when
the repository can restore at least that much.
"""

import contextlib
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from replica_manager.state.backups.catalog import Catalog
from replica_manager.system.durable_files import replace_file
from replica_manager.system.scratch import abandoned_directories, owned_directory, remove_directory

_PREFIX, _NOTE = "spare-backup-", "content.json"


class Content(NamedTuple):
    """How far the data in a directory reaches."""

    timeline: int
    through: int
    """Its last sequence number; 0 while that is not known."""
    number: int = 0
    """The number of the backup that it is or comes from; 0 for updates."""


class _Note(msgspec.Struct, frozen=True):
    repository: str
    cell: str
    timeline: int
    through: int
    number: int


def scratch_directory() -> contextlib.AbstractContextManager[Path]:
    """Give a private directory. Call `note_content` before the service's data is written to it."""
    return owned_directory(_PREFIX)


@contextlib.contextmanager
def subdirectory(scratch: Path) -> Iterator[Path]:
    """Give a directory in `scratch` that has a note of its own."""
    with tempfile.TemporaryDirectory(dir=scratch, ignore_cleanup_errors=True) as name:
        yield Path(name)


def note_content(directory: Path, repository: str, cell: str, content: Content) -> None:
    """Record durably what `directory` is about to get. This replaces its former note."""
    replace_file(directory / _NOTE, msgspec.json.encode(_Note(repository, cell, *content)))


def remove_abandoned(repository: str, catalog: Catalog) -> list[Path]:
    """Delete the abandoned directories that `catalog` makes needless, and return this cell's other ones.

    A catalog says only what the repository should have, so call this after a new backup has been read back.
    """
    kept = []
    for directory in abandoned_directories(_PREFIX):
        try:
            files = (*directory.glob(_NOTE), *directory.glob(f"*/{_NOTE}"))
            notes = [msgspec.json.decode(file.read_bytes(), type=_Note) for file in files]
        except OSError, msgspec.DecodeError:
            continue
        if any((note.repository, note.cell) != (repository, catalog.cell) for note in notes):
            continue
        if all(_can_restore(catalog, note) for note in notes):
            remove_directory(directory)
        else:
            kept.append(directory)
    return kept


def _can_restore(catalog: Catalog, note: _Note) -> bool:
    if not note.timeline:  # Without an archive, a later backup may belong to another history.
        return False
    bases = (base for base in catalog.bases_of(note.timeline) if base.load != "failed" and base.number >= note.number)
    return any(catalog.reach(base) >= note.through for base in bases)
