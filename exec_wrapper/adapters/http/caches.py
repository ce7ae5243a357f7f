"""Removes the cached and temporary files of requests once they may describe another state than the stores have.

The shim lists what requests write there; see agreed/unreplicated.c. Paths are as the service sees them.
"""

import errno
import os
import re
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path

from exec_wrapper.adapters.container.tree import Tree, is_below
from exec_wrapper.adapters.container.view import LANE_DIRECTORIES
from exec_wrapper.adapters.http import process_table
from exec_wrapper.adapters.shim import READ_WRITE, Shim
from exec_wrapper.protocol.description import Description

_TOP = re.compile(r".*?/(?:cache|caches|\.cache)/|/(?:tmp|var/tmp|dev/shm)/[^/]+/", re.DOTALL)
"""The directory of the cache that has a path. A file directly in /tmp goes alone, as at any cleaning of that."""
_HARMLESS_ERRORS = {
    errno.ENOENT,  # It is gone.
    errno.ENOTDIR,  # So is its directory.
    errno.EISDIR,  # It is a directory that must stay.
    errno.ENOTEMPTY,  # Another lane has just written into the emptied directory.
    errno.EROFS,  # The request could not write there either.
    errno.EBUSY,  # It is a mount point.
}


class CacheFiles:
    """Those of all lanes. `shim` is that of the first."""

    def __init__(self, description: Description, shim: Shim) -> None:
        self._tree, self._shim = Tree(description.container.root if description.container else "/"), shim
        self._lane_directories = LANE_DIRECTORIES if description.container else description.lane_directories
        self._keeps_server = description.keeps_server
        self._list = Path(description.state_directory, "cache-files")
        """Has the settled ones, for a replica that starts on this disk again."""
        self._settled: set[str] = set()
        with suppress(FileNotFoundError):
            self._settled.update(map(os.fsdecode, self._list.read_bytes().split(b"\0")[:-1]))
        self._recent: set[str] = set()
        self._left_by_writes: set[str] = set()
        """The first lane's private files that requests other than reads have written."""
        self._of_daemons: defaultdict[str, set[str]] = defaultdict(set)
        self._pruned_count = len(self._settled)

    def note_lane(self, shim: Shim, tag: int) -> None:
        """Call this after a request. No write of the first lane could correct another's private files, so they go."""
        paths = set(shim.take_cache_paths())
        if shim is self._shim:
            if shim.access == READ_WRITE:
                self._left_by_writes |= self._present(self._private(paths))
        elif private := self._private(paths):
            paths -= private
            for process_id in process_table.tagged(tag)[:1]:  # It lives on, and may remember its directories.
                _remove(Tree(f"/proc/{process_id}/root").remove, private)
        self._recent |= paths

    def needs_first_lane(self) -> bool:
        """Return whether a write has left a file that no other lane has, such as an upload that awaits its preview."""
        for path in list(self._left_by_writes):
            if os.path.isfile(self._tree.root + path):
                return True
            self._left_by_writes.remove(path)
        return False

    def remove_copies(self) -> None:
        """Call this in the mounts of a container's new lane, which has a copy of the first lane's private files."""
        _remove(self._tree.remove_with_content, self._private(self._settled | self._recent))

    def note_daemon(self, name: str) -> None:
        """Call this after a daemon's run. Its files are a part of its memory, and last as long as that."""
        self._of_daemons[name].update(self._shim.take_cache_paths())
        self._of_daemons[name] = self._present(self._of_daemons[name])

    def remove_of_daemon(self, name: str) -> None:
        """A daemon has ended."""
        _remove(self._tree.remove_with_content, self._of_daemons.pop(name, ()))

    def settle(self) -> None:
        """The requests so far are kept."""
        new, mode = self._present(self._take_recent() - self._settled), "ab"
        if not new:
            return
        self._settled |= new
        if len(self._settled) > 2 * self._pruned_count:
            new = self._settled = self._present(self._settled)
            self._left_by_writes &= new
            self._pruned_count, mode = len(new), "wb"
        with self._list.open(mode) as file:
            file.writelines(os.fsencode(path) + b"\0" for path in new)

    def remove_recent(self) -> None:
        """The requests since `settle` are undone."""
        recent = self._take_recent()
        rewritten = recent & self._settled  # One may have held a version, without which old entries would be valid.
        _remove(self._tree.remove_with_content, recent)
        if rewritten and not self._keeps_server:
            self.remove_all()
        elif rewritten:  # A kept server lives on, and may need its other temporary files.
            tops = tuple(top[0] for top in map(_TOP.match, rewritten) if top)
            _remove(self._tree.remove_with_content, [path for path in self._settled if path.startswith(tops)])

    def remove_all(self) -> None:
        """The stores have changed without the service."""
        _remove(self._tree.remove_with_content, self._settled | self._take_recent())
        self._settled.clear()
        self._pruned_count = 0
        self._list.unlink(missing_ok=True)

    def _take_recent(self) -> set[str]:
        recent, self._recent = self._recent, set()
        return recent.union(self._shim.take_cache_paths())

    def _present(self, paths: set[str]) -> set[str]:
        return {path for path in paths if os.path.lexists(self._tree.root + path)}

    def _private(self, paths: set[str]) -> set[str]:
        return {path for path in paths if any(is_below(path, top) for top in self._lane_directories)}


def _remove(remove: Callable[[str], None], paths: Iterable[str]) -> None:
    for path in paths:
        try:
            remove(path)
        except OSError as error:
            if error.errno not in _HARMLESS_ERRORS:
                raise
