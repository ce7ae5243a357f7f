"""Removes the cached and temporary files of requests once they may describe another state than the stores have.

The shim lists what requests write there; see agreed/unreplicated.c. Paths are as the service sees them.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from exec_wrapper.adapters.container.tree import Tree, is_below
from exec_wrapper.adapters.http import process_table
from exec_wrapper.adapters.shim import Shim
from exec_wrapper.protocol.description import Description

_PRIVATE = ("/tmp", "/var/tmp")  # noqa: S108
"""Each additional lane has its own."""


class CacheFiles:
    """Those of all lanes. `shim` is that of the first."""

    def __init__(self, description: Description, shim: Shim) -> None:
        self._tree, self._shim = Tree(description.container.root if description.container else "/"), shim
        self._list = Path(description.state_directory, "cache-files")
        """Has the settled ones, for a replica that starts on this disk again."""
        self._settled: set[str] = set()
        with suppress(FileNotFoundError):
            self._settled.update(map(os.fsdecode, self._list.read_bytes().split(b"\0")[:-1]))
        self._recent: set[str] = set()

    def note_lane(self, shim: Shim, tag: int) -> None:
        """Call this after a request. No write of the first lane could correct another's private files, so they go."""
        paths = shim.take_cache_paths()
        if paths and shim is not self._shim:
            private = {path for path in paths if any(is_below(path, top) for top in _PRIVATE)}
            for process_id in process_table.tagged(tag)[:1] if private else ():
                _remove(Tree(f"/proc/{process_id}/root"), private)
            paths = [path for path in paths if path not in private]
        self._recent.update(paths)

    def settle(self) -> None:
        """The requests so far are kept."""
        if not (recent := self._take_recent()):
            return
        present = {path for path in recent if os.path.lexists(self._tree.root + path)}
        if new := present - self._settled:
            with self._list.open("ab") as file:
                file.writelines(os.fsencode(path) + b"\0" for path in new)
        self._settled -= recent
        self._settled |= present

    def remove_recent(self) -> None:
        """The requests since `settle` are undone."""
        _remove(self._tree, self._take_recent())

    def remove_all(self) -> None:
        """The stores have changed without the service."""
        _remove(self._tree, self._settled | self._take_recent())
        self._settled.clear()
        self._list.unlink(missing_ok=True)

    def _take_recent(self) -> set[str]:
        recent, self._recent = self._recent, set()
        return recent.union(self._shim.take_cache_paths())


def _remove(tree: Tree, paths: Iterable[str]) -> None:
    for path in paths:
        with suppress(NotADirectoryError):
            tree.remove_with_content(path)
