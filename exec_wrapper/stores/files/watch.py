"""Reports which paths of a directory tree may have changed, using inotify(7).

The watch on a directory misses a write through another name of a file, such as a hard link outside the tree. So each
file has a watch of its own. Watches are limited, and the files beyond the limit are checked with lstat(2) at each read.
"""

import ctypes
import errno
import logging
import os
import struct
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from exec_wrapper.stores.files.edits import display, join, parent_of
from exec_wrapper.stores.files.tree import FileTree
from exec_wrapper.stores.store import StoreError, UnsupportedChange

METADATA, CLOSED, CONTENT = 1, 2, 3
"""Levels of doubt: how much of a path may have changed. Each level includes the lower ones.

METADATA: the mode, owner or times.
CLOSED: the file was open for writing. A write through a memory mapping causes no other event.
CONTENT: the bytes of a file, or everything below a directory.
"""

EventCounts = dict[tuple[bool, int], int]
"""How often a path has had each event, by whether its directory has reported it, and by the event's mask."""

_MODIFY, _ATTRIB, _CLOSE_WRITE, _MOVED_FROM, _MOVED_TO, _CREATE, _DELETE = 0x2, 0x4, 0x8, 0x40, 0x80, 0x100, 0x200
_DELETE_SELF, _MOVE_SELF, _OVERFLOW, _IGNORED = 0x400, 0x800, 0x4000, 0x8000
_ONLY_DIRECTORY, _DONT_FOLLOW, _EXCLUDE_UNLINKED = 0x1000000, 0x2000000, 0x4000000
_NAME_EVENTS = _MOVED_FROM | _MOVED_TO | _CREATE | _DELETE
_CONTENT_EVENTS = _MODIFY | _NAME_EVENTS
_MASK = _CONTENT_EVENTS | _ATTRIB | _CLOSE_WRITE | _ONLY_DIRECTORY | _DONT_FOLLOW | _EXCLUDE_UNLINKED
_FILE_MASK = _MODIFY | _ATTRIB | _CLOSE_WRITE | _DONT_FOLLOW
_EVENT = struct.Struct("iIII")
_READ_BYTES = 1 << 16
_LIBC = ctypes.CDLL(None, use_errno=True)
_WATCHES_MAX = Path("/proc/sys/fs/inotify/max_user_watches")
_SHARE_OF_WATCHES = 8
"""The files of one tree take this fraction of the user's watches, which all containers on a host share."""
_CLOCK_TICK_NS = 2 * 10**9
"""Two changes within this time may give a file the same change time."""

_logger = logging.getLogger(__name__)


def are_only_events(events: EventCounts, data_call_count: int, metadata_call_count: int) -> bool:
    """Return whether a file has had the events of exactly so many system calls, apart from being closed."""
    calls = {_MODIFY: data_call_count, _ATTRIB: metadata_call_count}
    expected = {(is_named, mask): count for mask, count in calls.items() if count for is_named in (False, True)}
    return expected == {kind: count for kind, count in events.items() if kind[1] != _CLOSE_WRITE}


class FileWatch:
    """The inotify watches on the directories and files of one tree.

    Reported paths are hints. A renamed directory reports under its old path until `add` is called with the new one; the
    rename itself reports both paths as possibly changed.
    """

    def __init__(self, tree: FileTree, file_watches_max: int | None = None) -> None:
        """`file_watches_max` defaults to a share of the kernel's limit."""
        self._tree = tree
        if file_watches_max is None:
            file_watches_max = int(_WATCHES_MAX.read_text()) // _SHARE_OF_WATCHES
        self._file_watches_max = file_watches_max
        self._files: dict[int, bytes] = {}
        self._file_watches: dict[bytes, int] = {}
        self._polled: dict[bytes, tuple[int, int] | None] = {}
        """The `_version` of each file that has no watch."""
        self._directories: dict[int, bytes] = {}
        self._descriptor = _LIBC.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        if self._descriptor < 0:
            reason = os.strerror(ctypes.get_errno())
            raise StoreError(f"cannot watch {tree.root}: {reason}; raise fs.inotify.max_user_instances")

    def add(self, directory: bytes) -> None:
        """Watch a directory. Call this before listing the directory, so that no change is missed."""
        self._add_directory(directory, _MASK)

    def add_names(self, directory: bytes) -> None:
        """Watch only which names are created, renamed or removed in a directory."""
        self._add_directory(directory, _NAME_EVENTS | _ONLY_DIRECTORY)

    def add_file(self, path: bytes) -> None:
        """Watch the file or symbolic link that is at a path, under all of its names."""
        previous = self._file_watches.get(path)
        watch = -1
        if previous is not None or len(self._files) < self._file_watches_max:
            watch = _LIBC.inotify_add_watch(self._descriptor, self._tree.absolute(path), _FILE_MASK)
        if watch != previous:
            self.remove_file(path)
        if watch >= 0:
            self._files[watch], self._file_watches[path] = path, watch
            return
        if not self._polled:
            _logger.warning(
                "%s has too many files to watch, which slows down each request; raise fs.inotify.max_user_watches",
                self._tree.root,
            )
        self._polled[path] = self._version(path)

    def add_separator(self, file: Path) -> bool:
        """Let touching a file outside the tree keep the events before and after it apart. Return whether it does."""
        return bool(_LIBC.inotify_add_watch(self._descriptor, bytes(file), _ATTRIB | _DONT_FOLLOW) >= 0)

    def remove_file(self, path: bytes) -> None:
        """Stop watching the file that was at a path, unless it has been added under another one."""
        self._polled.pop(path, None)
        watch = self._file_watches.pop(path, -1)
        if self._files.get(watch) == path:
            del self._files[watch]
            _LIBC.inotify_rm_watch(self._descriptor, watch)

    def _version(self, path: bytes) -> tuple[int, int] | None:
        """Return a value that each change of a file alters, or None if the last change is too recent for that."""
        try:
            status = os.lstat(self._tree.absolute(path))
        except OSError:
            return None
        is_recent = abs(time.time_ns() - status.st_ctime_ns) <= _CLOCK_TICK_NS
        return None if is_recent else (status.st_ino, status.st_ctime_ns)

    def _add_directory(self, directory: bytes, mask: int) -> None:
        path = self._tree.absolute(directory)
        watch = _LIBC.inotify_add_watch(self._descriptor, path, mask if directory else mask | _DELETE_SELF | _MOVE_SELF)
        if watch < 0:
            number = ctypes.get_errno()
            reason = "raise fs.inotify.max_user_watches" if number == errno.ENOSPC else os.strerror(number)
            raise StoreError(f"cannot watch {display(path)}: {reason}")
        self._directories[watch] = directory

    def read(self, counts: dict[bytes, EventCounts] | None = None) -> dict[bytes, int]:
        """Return the paths that may have changed since the last call, each with its level of doubt.

        After an event queue overflow the result includes the empty path, which stands for the whole tree. The
        events of each path are added to `counts`. A change of a file without a watch counts as an overflow of its own.
        """
        counts = {} if counts is None else counts
        doubts = {path: CONTENT for path, known in self._polled.items() if not known or known != self._version(path)}
        for path in doubts:
            counts[path] = {(False, _OVERFLOW): 1}
            if not os.path.lexists(self._tree.absolute(path)):
                del self._polled[path]
        while True:
            try:
                events = os.read(self._descriptor, _READ_BYTES)
            except BlockingIOError:
                return self._without_excluded(doubts)
            for event, count in Counter(_split(events)).items():  # Each commit of SQLite repeats the same events.
                watch, mask, _, length = _EVENT.unpack_from(event)
                if changed := self._record(doubts, watch, mask, event[_EVENT.size :].rstrip(b"\0")):
                    own, kind = counts.setdefault(changed, {}), (length > 0, mask)
                    own[kind] = own.get(kind, 0) + count

    def _without_excluded(self, doubts: dict[bytes, int]) -> dict[bytes, int]:
        """An excluded name still changes the time of its directory."""
        for path in [path for path in doubts if path and self._tree.exclusions.matches(path)]:
            if (
                doubts.pop(path) == CONTENT
                and (parent := parent_of(path))
                and not self._tree.exclusions.matches(parent)
            ):
                doubts.setdefault(parent, METADATA)
        return doubts

    def close(self) -> None:
        """Remove all watches."""
        os.close(self._descriptor)

    def _record(self, doubts: dict[bytes, int], watch: int, mask: int, name: bytes) -> bytes | None:
        """Add the doubt of an event. Return its path, if it concerns one below the top."""
        directory = self._directories.get(watch)
        if mask & _OVERFLOW:
            doubts[b""] = CONTENT
        elif mask & (_DELETE_SELF | _MOVE_SELF) and directory == b"":
            raise UnsupportedChange(f"{self._tree.root}, the directory of a store, was moved or removed")
        elif mask & _IGNORED:
            self._directories.pop(watch, None)
            self._files.pop(watch, None)
        elif path := join(directory, name) if name and directory is not None else self._files.get(watch):
            doubt = CONTENT if mask & _CONTENT_EVENTS else CLOSED if mask & _CLOSE_WRITE else METADATA
            doubts[path] = max(doubt, doubts.get(path, 0))
            return path
        return None


def _split(events: bytes) -> Iterator[bytes]:
    position = 0
    while position < len(events):
        start, position = position, position + _EVENT.size + _EVENT.unpack_from(events, position)[3]
        yield events[start:position]
