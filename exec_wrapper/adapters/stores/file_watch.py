"""Reports which paths of a directory tree may have changed, using inotify(7)."""

import ctypes
import errno
import os
import struct
from typing import Dict

from exec_wrapper.adapters.stores.file_edits import display, join
from exec_wrapper.adapters.stores.file_tree import FileTree
from exec_wrapper.adapters.stores.store import StoreError, UnsupportedChange

METADATA, CLOSED, CONTENT = 1, 2, 3
"""Levels of doubt: how much of a path may have changed. Each level includes the lower ones.

METADATA: the mode, owner or times.
CLOSED: the file was open for writing. A write through a memory mapping causes no other event.
CONTENT: the bytes of a file, or everything below a directory.
"""

_MODIFY, _ATTRIB, _CLOSE_WRITE, _MOVED_FROM, _MOVED_TO, _CREATE, _DELETE = 0x2, 0x4, 0x8, 0x40, 0x80, 0x100, 0x200
_DELETE_SELF, _MOVE_SELF, _OVERFLOW, _IGNORED = 0x400, 0x800, 0x4000, 0x8000
_ONLY_DIRECTORY, _DONT_FOLLOW, _EXCLUDE_UNLINKED = 0x1000000, 0x2000000, 0x4000000
_CONTENT_EVENTS = _MODIFY | _MOVED_FROM | _MOVED_TO | _CREATE | _DELETE
_MASK = _CONTENT_EVENTS | _ATTRIB | _CLOSE_WRITE | _ONLY_DIRECTORY | _DONT_FOLLOW | _EXCLUDE_UNLINKED
_EVENT = struct.Struct("iIII")
_READ_BYTES = 1 << 16
_LIBC = ctypes.CDLL(None, use_errno=True)


class FileWatch:
    """The inotify watches on the directories of one tree.

    Reported paths are hints. A renamed directory reports under its old path until `add` is called with the new one; the
    rename itself reports both paths as possibly changed.
    """

    def __init__(self, tree: FileTree) -> None:
        self._tree = tree
        self._directories: Dict[int, bytes] = {}
        self._descriptor = _LIBC.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        if self._descriptor < 0:
            reason = os.strerror(ctypes.get_errno())
            raise StoreError("cannot watch %s: %s; raise fs.inotify.max_user_instances" % (tree.root, reason))

    def add(self, directory: bytes) -> None:
        """Watch a directory. Call this before listing the directory, so that no change is missed."""
        path = self._tree.absolute(directory)
        mask = _MASK if directory else _MASK | _DELETE_SELF | _MOVE_SELF
        watch = _LIBC.inotify_add_watch(self._descriptor, path, mask)
        if watch < 0:
            number = ctypes.get_errno()
            reason = "raise fs.inotify.max_user_watches" if number == errno.ENOSPC else os.strerror(number)
            raise StoreError("cannot watch %s: %s" % (display(path), reason))
        self._directories[watch] = directory

    def read(self) -> Dict[bytes, int]:
        """Return the paths that may have changed since the last call, each with its level of doubt.

        After an event queue overflow the result includes the empty path, which stands for the whole tree.
        """
        doubts: Dict[bytes, int] = {}
        while True:
            try:
                events = os.read(self._descriptor, _READ_BYTES)
            except BlockingIOError:
                return {path: doubt for path, doubt in doubts.items() if not (path and self._is_excluded(path))}
            position = 0
            while position < len(events):
                watch, mask, _, length = _EVENT.unpack_from(events, position)
                position += _EVENT.size + length
                self._record(doubts, watch, mask, events[position - length : position].rstrip(b"\0"))

    def close(self) -> None:
        """Remove all watches."""
        os.close(self._descriptor)

    def _is_excluded(self, path: bytes) -> bool:
        return self._tree.exclusions.matches(path)

    def _record(self, doubts: Dict[bytes, int], watch: int, mask: int, name: bytes) -> None:
        directory = self._directories.get(watch)
        if mask & _OVERFLOW:
            doubts[b""] = CONTENT
        elif mask & (_DELETE_SELF | _MOVE_SELF) and directory == b"":
            raise UnsupportedChange("%s, the directory of a store, was moved or removed" % self._tree.root)
        elif mask & _IGNORED:
            self._directories.pop(watch, None)
        elif name and directory is not None:
            path = join(directory, name)
            doubt = CONTENT if mask & _CONTENT_EVENTS else CLOSED if mask & _CLOSE_WRITE else METADATA
            doubts[path] = max(doubt, doubts.get(path, 0))
