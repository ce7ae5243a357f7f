"""The content of a file store as of its last capture: entries in memory, and a copy of each file on disk."""

import hashlib
import itertools
import marshal
import os
import shutil
from collections.abc import Iterable, Sequence
from pathlib import Path

from exec_wrapper.stores.files.edits import ABSENT, FILE, NO_ENTRY, Edit, Entry, parent_of
from exec_wrapper.stores.files.selection import Exclusions
from exec_wrapper.stores.files.times import LatestStamps
from exec_wrapper.stores.files.tree import FileTree, closing_descriptor, write_content
from exec_wrapper.stores.journal import replace_file, sync_directory
from exec_wrapper.stores.store import CannotResume

_INDEX = "index"
"""On a closed disk, this file has the entries and the numbers of their copies."""


class Shadow:
    """The shadow copy. Its files are named by number, so renames are free and no path from the service is used."""

    def __init__(self, directory: Path, digest: str = "") -> None:
        """Continue from the `save` that has returned `digest`. Without one, `directory` is deleted and created again.

        Raises:
            CannotResume: the directory is not as it was saved.
        """
        self._directory = directory
        self._entries: dict[bytes, Entry] = {}
        self.stamps = LatestStamps(self._entries)
        self._children: dict[bytes, set[bytes]] = {}
        self._copies: dict[bytes, str] = {}
        self._numbers = itertools.count()
        self._unsynced: set[bytes] = set()
        """The paths whose copies may have changed since the last `save`. It has no more than `_copies`."""
        if digest:
            self._load(digest)
        else:
            self.delete()
            directory.mkdir(0o700, parents=True)

    @property
    def path_count(self) -> int:
        """The number of entries."""
        return len(self._entries)

    def save(self) -> str:
        """Make the copies and the entries durable, and return a digest of the entries."""
        names = {path: os.path.basename(copy) for path, copy in self._copies.items()}
        FileTree(self._directory, Exclusions(())).sync([names[path].encode() for path in self._unsynced])
        self._unsynced.clear()
        index = marshal.dumps([(path, names.get(path), *entry) for path, entry in self._entries.items()])
        replace_file(self._directory / _INDEX, index)
        sync_directory(self._directory.parent)
        return hashlib.sha256(index).hexdigest()

    def _load(self, digest: str) -> None:
        index, names = (self._directory / _INDEX).read_bytes(), set()
        if hashlib.sha256(index).hexdigest() != digest:
            raise CannotResume(f"{self._directory / _INDEX} has changed since the disk was closed")
        for path, name, *fields in marshal.loads(index):  # noqa: S302 - `save` has written these bytes
            self._entries[path] = Entry(*fields)
            self._children.setdefault(parent_of(path), set()).add(path)
            if name:
                self._copies[path] = f"{self._directory}/{name}"
                names.add(name)
        if names | {_INDEX} != set(os.listdir(self._directory)):
            raise CannotResume(f"{self._directory} has other files than when the disk was closed")
        self._numbers = itertools.count(max(map(int, names), default=0) + 1)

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
        self._unsynced.difference_update(edit.source for edit in edits)
        for edit in edits:
            if edit.entry.kind != self.entry(edit.path).kind or edit.source:
                self._remove(edit.path)
            if edit.source:
                self._copies[edit.path] = moved[edit.path]
                self._unsynced.add(edit.path)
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
            self._unsynced.add(path)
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
                self._unsynced.discard(path)
