"""The content of a file store as of its last capture: entries in memory, and a copy of each file on disk."""

import itertools
import os
import shutil
from collections.abc import Iterable, Sequence
from pathlib import Path

from exec_wrapper.stores.files.edits import ABSENT, FILE, NO_ENTRY, Edit, Entry, parent_of
from exec_wrapper.stores.files.times import LatestStamps
from exec_wrapper.stores.files.tree import closing_descriptor, write_content


class Shadow:
    """The shadow copy. Its files are named by number, so renames are free and no path from the service is used."""

    def __init__(self, directory: Path) -> None:
        """Start empty; `directory` is deleted and created again."""
        self._directory = directory
        self._entries: dict[bytes, Entry] = {}
        self.stamps = LatestStamps(self._entries)
        self._children: dict[bytes, set[bytes]] = {}
        self._copies: dict[bytes, str] = {}
        self._numbers = itertools.count()
        self.delete()
        directory.mkdir(0o700, parents=True)

    def entry(self, path: bytes) -> Entry:
        """Return the entry of a path as of the last capture."""
        return self._entries.get(path, NO_ENTRY)

    def children(self, directory: bytes) -> Iterable[bytes]:
        """Return the paths that were in a directory."""
        return self._children.get(directory, ())

    def copy_of(self, path: bytes) -> str:
        """Return where the copy of a file is."""
        return self._copies[path]

    def open_file(self, path: bytes) -> int:
        """Return a descriptor for reading the copy of a file."""
        return os.open(self._copies[path], os.O_RDONLY | os.O_CLOEXEC)

    def apply(self, edits: Sequence[Edit]) -> None:
        """Apply the edits of one update."""
        moved = {edit.path: self._copies.pop(edit.source) for edit in edits if edit.source}
        for edit in edits:
            if edit.entry.kind != self.entry(edit.path).kind or edit.source:
                self._remove(edit.path)
            if edit.source:
                self._copies[edit.path] = moved[edit.path]
            if edit.entry.kind != ABSENT:
                self._write(edit)

    def delete(self) -> None:
        """Remove the copies."""
        shutil.rmtree(self._directory, ignore_errors=True)

    def _write(self, edit: Edit) -> None:
        path, is_new = edit.path, edit.path not in self._copies
        if edit.entry.kind == FILE and (edit.extents or edit.entry.size != self.entry(path).size or is_new):
            if is_new:
                self._copies[path] = f"{self._directory}/{next(self._numbers)}"
            flags = os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC
            with closing_descriptor(os.open(self._copies[path], flags, 0o600)) as descriptor:
                write_content(descriptor, edit)
        self._entries[path] = edit.entry
        self.stamps.note(path)
        self._children.setdefault(parent_of(path), set()).add(path)

    def _remove(self, top: bytes) -> None:
        self._children.get(parent_of(top), set()).discard(top)
        stack: list[bytes] = [top]
        while stack:
            path = stack.pop()
            self._entries.pop(path, None)
            stack += self._children.pop(path, ())
            if path in self._copies:
                os.unlink(self._copies.pop(path))
