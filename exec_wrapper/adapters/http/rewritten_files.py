"""The files whose content an application has changed while it started.

The adapter undoes such a change, but the application may remember the file as it has left it. A later write can then
overwrite a record, on all replicas alike. SQLite notices the undo by itself, and a log is never read.
"""

import os
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from exec_wrapper.adapters.errors import WriteRefused
from exec_wrapper.stores.files.edits import ABSENT, FILE, Edit, decode_update
from exec_wrapper.stores.files.mappings import is_mapping
from exec_wrapper.stores.files.selection import SQLITE_SUFFIXES
from exec_wrapper.stores.files.tree import SQLITE_MAGIC

Version = tuple[int, int, int] | None
_LOG_FLAGS = os.O_WRONLY | os.O_APPEND
_LOG_NAME = re.compile(r"(\.log|/logs?/[^/]+)\Z")


class Written(NamedTuple):
    """A request has written to such a file."""

    path: str
    is_held: bool
    """The application has it open, and chooses where it writes."""


class RewrittenFiles:
    """Remembers these files for as long as a process that has started with them lives."""

    def __init__(self) -> None:
        self._files: dict[str, tuple[bool, Version]] = {}
        """By path: `Written.is_held`, and the file's version when the request began."""
        self._mapped: set[str] = set()
        self._process_ids: Collection[int] = ()

    def note_start(
        self, undone: Mapping[Path, bytes], process_ids: Collection[int], open_files: Mapping[str, str]
    ) -> None:
        """Find the files that a start has rewritten, after those changes were undone.

        `undone` has the undone update of each directory. `open_files` has the open paths, by their links in /proc.
        """
        has_survivor, self._process_ids = not set(process_ids).isdisjoint(self._process_ids), process_ids
        files = {path: is_held for path, (is_held, _) in self._files.items() if has_survivor}
        mapped = {path for link, path in open_files.items() if is_mapping(link)}
        self._mapped = mapped | self._mapped if has_survivor else mapped
        for directory, update in undone.items():
            edits = {os.path.realpath(directory / os.fsdecode(edit.path)): edit for edit in decode_update(update)}
            edits = {path: edit for path, edit in edits.items() if not path.endswith(SQLITE_SUFFIXES)}
            removed = {path for path, edit in edits.items() if edit.entry.kind == ABSENT and os.path.isfile(path)}
            for path, edit in edits.items():
                modes = set(_modes(path, open_files))
                is_log = modes == {_LOG_FLAGS} if modes else bool(_LOG_NAME.search(path))
                # A start that removes one file and creates another may have moved the records.
                is_moved = path in removed or (bool(removed) and edit.entry.size > 0 and not os.path.lexists(path))
                if is_moved or _misleads(edit, path, is_log):
                    files[path] = bool(modes & {os.O_WRONLY, os.O_RDWR})
        self._files = {path: (is_held, None) for path, is_held in files.items()}

    def begin_request(self) -> None:
        """Note the files' versions, so that the changes of an update or an undo do not count as the request's."""
        self._files = {path: (is_held, version_of(path)) for path, (is_held, _) in self._files.items()}

    def take_written(self) -> Iterator[Written]:
        """Yield the files that have changed since `begin_request`, once.

        Then raise `WriteRefused` if one is mapped, because the undo has changed the application's own memory.
        """
        found = [Written(path, is_held) for path, (is_held, known) in self._files.items() if version_of(path) != known]
        for written in found:
            del self._files[written.path]
        yield from found
        for path in (written.path for written in found if written.path in self._mapped):
            raise WriteRefused(
                f"it has written to {path}, which the service mapped and changed while it started; "
                "if that is a lock file, list it in state_exclude"
            )


def version_of(path: str) -> Version:
    """Return what changes with each write to a file."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_size, status.st_mtime_ns, status.st_ctime_ns


def _modes(path: str, open_files: Mapping[str, str]) -> Iterator[int]:
    """Yield the access mode and `O_APPEND` of each descriptor that has the file open."""
    for link in (link for link, target in open_files.items() if target == path and not is_mapping(link)):
        with suppress(OSError):
            flags = Path(link.replace("/fd/", "/fdinfo/")).read_text(encoding="ascii").split()[3]
            yield int(flags, 8) & (os.O_ACCMODE | os.O_APPEND)


def _misleads(edit: Edit, path: str, is_log: bool) -> bool:
    """Whether undoing an edit has changed the content of a file, except by cutting off the end of a log."""
    if edit.entry.kind != FILE or not os.path.isfile(path):
        return False
    with open(path, "rb") as file:
        size = os.fstat(file.fileno()).st_size
        if file.read(len(SQLITE_MAGIC)) == SQLITE_MAGIC:
            return False
        is_kept = all(data.startswith(os.pread(file.fileno(), len(data), at)) for at, data in edit.extents)
    return bool(edit.source) or not is_kept or edit.entry.size < size or (edit.entry.size > size and not is_log)
