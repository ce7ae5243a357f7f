"""Finds the files that a process can change without an inotify event, because it shares their memory.

Reading the mappings of all processes is slow. So the shim and the supervisor count each new writable mapping of a state
file, and the mappings are read only when that count or such a file has changed.

Source: inotify(7), "Limitations and caveats"; proc_pid_maps(5).
"""

import os
import re
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from exec_wrapper.stores.files.tree import INDEX_SUFFIX, FileTree

_WRITABLE = re.compile(rb"^(\S+) .w.s \S+ \S+ (\d+) +(/.*)$", re.MULTILINE)


def _mappings(process_id: int) -> Iterator[tuple[str, int, bytes]]:
    """Yield the link in /proc, the inode number and the path of each shared and writable mapping of a process."""
    with suppress(FileNotFoundError, ProcessLookupError, PermissionError):
        place = f"/proc/{process_id}"
        text = Path(place, "maps").read_bytes()
        for thread in () if text else os.listdir(place + "/task"):  # The first thread may have exited.
            with suppress(FileNotFoundError, ProcessLookupError):
                if text := Path(place := "/proc/" + thread, "maps").read_bytes():
                    break
        for area, inode, path in _WRITABLE.findall(text):
            yield f"{place}/map_files/{area.decode()}", int(inode), path.replace(b"\\012", b"\n")


def mapped_paths(process_id: int) -> dict[str, str]:
    """Return the files that a process has mapped as shared and writable, by their links in /proc."""
    return {link: os.fsdecode(path) for link, _, path in _mappings(process_id)}


def is_mapping(link: str) -> bool:
    """Return whether a link in /proc is from `mapped_paths`."""
    return "/map_files/" in link


def process_ids() -> Iterable[int]:
    """Return the ids of all processes."""
    return map(int, filter(str.isdigit, os.listdir("/proc")))


def _mappings_in(tree: FileTree) -> set[tuple[int, bytes]]:
    """Return the inode number and the relative path of each such mapping in a tree, by any process."""
    prefix = os.path.join(os.path.realpath(tree.absolute(b"")), b"")
    found = ((inode, path) for process in process_ids() for _, inode, path in _mappings(process))
    return {(inode, path[len(prefix) :]) for inode, path in found if path.startswith(prefix)}


def has_mapped_exclusion(tree: FileTree) -> bool:
    """Return whether a process has mapped an excluded file. The index of an SQLite database does not count."""
    paths = (path.removesuffix(b" (deleted)") for _, path in (() if tree.exclusions.is_empty else _mappings_in(tree)))
    return any(tree.exclusions.covers(path) and not path.endswith(INDEX_SUFFIX) for path in paths)


class MappedFiles:
    """The mapped files of one tree."""

    def __init__(self, tree: FileTree, count: Callable[[], int]) -> None:
        """`count` returns a number that changes after each new mapping, and is 0 before the first."""
        self._tree, self._count = tree, count
        self._seen_count = 0
        self.paths: set[bytes] = set()
        self._unnamed: set[int] = set()
        """The inodes that are mapped under a name that is gone. A hard link can give them another."""

    def read(self, doubts: Iterable[bytes]) -> set[bytes]:
        """Return the files that are mapped, or were at the last call. `doubts` are the paths that have had events."""
        count, earlier = self._count(), self.paths
        # Renaming a file or ending its mapping causes an event.
        is_stale = earlier and any(path == top or path.startswith(top + b"/") for top in doubts for path in earlier)
        if is_stale or count != self._seen_count or (earlier and b"" in doubts) or self._find_unnamed(doubts):
            inner, is_excluded = _mappings_in(self._tree), self._tree.exclusions.covers
            inner = {(inode, path) for inode, path in inner if not is_excluded(path.removesuffix(b" (deleted)"))}
            named = {path for _, path in inner if self._tree.is_plain_file(path)}
            self._unnamed = {inode for inode, path in inner if path not in named}
            self._seen_count, self.paths = count, named | self._find_unnamed([b""])
        return earlier | self.paths

    def _find_unnamed(self, tops: Iterable[bytes]) -> set[bytes]:
        """Return the present paths of those inodes, at or below `tops`."""
        found, paths = set(), list(tops) if self._unnamed else []
        for path in paths:
            with suppress(FileNotFoundError, NotADirectoryError):
                status = os.lstat(self._tree.absolute(path))
                if not path or stat.S_ISDIR(status.st_mode):
                    paths += self._tree.children(path)
                elif status.st_ino in self._unnamed and self._tree.is_plain_file(path):
                    found.add(path)
        return found
