"""The times of a store's files and directories.

A request *stamps* each file that it changes with its own time, in whole microseconds (`shim/agreed/files.c`). Of any
other time, only the whole seconds are state, because it comes from one replica's clock.

No program can set when a file was created, and the kernel gives a directory the real time with each name in it. So
these two times are kept as a *mark*: an access time so far in the future that the kernel does not update it.
"""

import os
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path

from exec_wrapper.stores.files.edits import FILE, Entry

RESERVED_US = 50
"""For each file that it has changed, a request may have used this much time; see `shim/agreed/ticks.c`."""
_LOOK_AHEAD_US = 100_000
"""A later time does not come from the requests just before, or only after they have waited."""
_SECOND_NS = 10**9
_MARK_NS = _SECOND_NS << 32
"""How far a mark is ahead of the time that it stands for. As in `shim/agreed/files.c`."""


def is_stamped(status: os.stat_result) -> bool:
    """Return whether a program has set a file's time. One from the kernel equals the time of its last change."""
    return status.st_mtime_ns % 1000 == 0 and status.st_mtime_ns != status.st_ctime_ns


def agreed_time_ns(status: os.stat_result) -> int:
    """Return the part of a file's time that is state."""
    return status.st_mtime_ns if is_stamped(status) else status.st_mtime_ns // 10**9 * 10**9


def marked_ns(status: os.stat_result) -> int:
    """Return the time that a mark stands for, or 0."""
    time_ns = status.st_atime_ns - _MARK_NS
    return time_ns if _SECOND_NS <= time_ns < _MARK_NS else 0


def as_mark(time_ns: int) -> int:
    """Return the access time that stands for this time, or for none."""
    return time_ns + _MARK_NS if time_ns else 0


def set_modified(path: bytes, time_ns: int) -> None:
    """Set the modification time of a file, and keep its mark."""
    os.utime(path, ns=(os.lstat(path).st_atime_ns, time_ns), follow_symlinks=False)


def set_directory_time(path: bytes, time_ns: int | None = None) -> None:
    """Give a directory this time, or by default that of its mark again. With 0, its time is unknown."""
    status = os.lstat(path)
    time_ns = marked_ns(status) if time_ns is None else time_ns
    if marked_ns(status) != time_ns or time_ns not in (0, status.st_mtime_ns):
        os.utime(path, ns=(as_mark(time_ns), time_ns or status.st_mtime_ns), follow_symlinks=False)


def keeps_times(directory: Path) -> bool:
    """Return whether the file system of a directory can store a stamp and a mark, and a read leaves the mark."""
    before, mark_ns = directory.stat(), as_mark(_SECOND_NS + 1000)
    os.utime(directory, ns=(mark_ns, before.st_mtime_ns))
    any(directory.iterdir())
    is_kept = directory.stat().st_atime_ns == mark_ns
    os.utime(directory, ns=(before.st_atime_ns, before.st_mtime_ns))
    return is_kept


class LatestStamps:
    """An index of the newest times in a mapping of entries. What it returns depends on the entries alone."""

    def __init__(self, entries: Mapping[bytes, Entry]) -> None:
        self._entries = entries
        self._floor_us = 2**63
        self._paths: set[bytes] = set()
        """Includes each path that was stamped at or after the floor."""

    def note(self, path: bytes) -> None:
        """Call this after the entry of a path was set."""
        if self._stamp_of(path) >= self._floor_us:
            self._paths.add(path)

    def around(self, time_us: int) -> list[int]:
        """Return the stamp of each file that is not much older than this time."""
        floor_us = max(time_us - _LOOK_AHEAD_US, 1)
        known = self._paths if floor_us >= self._floor_us else self._entries
        self._floor_us, self._paths = floor_us, {path for path in known if self._stamp_of(path) >= floor_us}
        return list(map(self._stamp_of, self._paths))

    def _stamp_of(self, path: bytes) -> int:
        """Return 0 for whole seconds. Some caches give each of many files its expiry as its time."""
        entry = self._entries.get(path)
        return entry.mtime_ns // 1000 if entry and entry.kind == FILE and entry.mtime_ns % 10**9 else 0


def first_free_time_us(time_us: int, stamps_us: Iterable[int]) -> int:
    """Return the time at which a request begins: its agreed time, unless the writers of these files may have used it.

    Two requests may be only a microsecond apart, and would otherwise make the same names from their clocks.
    """
    for stamp_us, file_count in sorted(Counter(stamps_us).items()):
        if stamp_us <= time_us + _LOOK_AHEAD_US:
            time_us = max(time_us, stamp_us + file_count * RESERVED_US)
    return time_us
