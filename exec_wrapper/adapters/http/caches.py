"""Removes the cached and temporary files of requests once they may describe another state than the stores have.

The shim names their directories; see agreed/unreplicated.c. The times of the files show which request has written them.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from time import time_ns

from exec_wrapper.adapters.container.tree import Tree, is_below
from exec_wrapper.protocol.description import Description
from exec_wrapper.stores.files.selection import selections
from exec_wrapper.stores.files.times import is_stamped, marked_ns


class CacheFiles:
    """Those of all lanes. Directories are named as the service sees them."""

    def __init__(self, description: Description) -> None:
        self._tree = Tree(description.container.root if description.container else "/")
        self._root = self._tree.root.rstrip("/")
        self._stores = [top for store in selections(description) for top in store.tops()]
        self._own_directory = description.state_directory
        self._list = Path(description.state_directory, "cache-directories")
        """Lets a replica that starts on this disk again find them."""
        self._known: set[str] = set()
        with suppress(FileNotFoundError):
            self._known.update(map(os.fsdecode, self._list.read_bytes().split(b"\0")[:-1]))
        self._recent: set[str] = set()
        """Those that were written to since `settle`."""
        self._settled_ns = self._started_ns = time_ns()

    def note(self, directories: Iterable[str]) -> None:
        """A request has written to these directories."""
        for directory in directories:
            self._recent.add(directory)
            if directory not in self._known:
                self._known.add(directory)
                with suppress(FileNotFoundError), self._list.open("ab") as file:
                    file.write(os.fsencode(directory) + b"\0")

    def settle(self, time_us: int) -> None:
        """The requests up to the one with this time are kept."""
        self._settled_ns = time_us * 1000
        self._recent.clear()

    def remove_recent(self) -> None:
        """The requests since `settle` are undone."""
        self._remove(self._recent, self._settled_ns)

    def remove_all(self) -> None:
        """The stores have changed without the service."""
        self._remove(self._known, 0)

    def _remove(self, directories: set[str], after_ns: int) -> None:
        for directory in list(directories):
            top = self._tree.resolve(directory)
            if any(is_below(top, store) for store in self._stores) or is_below(self._own_directory, top):
                continue
            for _, entry in self._tree.files(directory, skipped=self._stores):
                with suppress(FileNotFoundError):
                    if entry.is_file(follow_symlinks=False) and self._written_ns(entry) > after_ns:
                        self._tree.remove(entry.path.removeprefix(self._root))

    def _written_ns(self, entry: "os.DirEntry[str]") -> int:
        """Return when a request has last written a file, or 0. A lock has no content that could be outdated."""
        status = entry.stat(follow_symlinks=False)
        if not status.st_size or entry.name.endswith((".lock", ".pid")):
            return 0
        if created_ns := marked_ns(status):
            return max(created_ns, status.st_mtime_ns)
        return status.st_mtime_ns if is_stamped(status) and status.st_ctime_ns > self._started_ns else 0
