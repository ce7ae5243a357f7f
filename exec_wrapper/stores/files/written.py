"""Compares only the written blocks of a large file, if the kernel confirms that nothing else has changed it.

The shim logs the range of each write that it sees (`preload/writes.c`), and the store announces its own. A write that
is missing from these *known* writes would be missing on every replica, so no vote could find it. The log is therefore
never assumed to be complete. A file is *tracked* from a comparison in full, and stays tracked only while two pieces of
evidence from the kernel agree with the known writes. Neither depends on how another write is made, or by whom.

1. The events. inotify reports a write, and a change of times, once for the file and once for its directory. It merges
   only equal neighbors, and these two alternate, so they can be counted. Each count must equal that of the known
   writes. Any other event ends the tracking, except that of closing the file. So whatever goes wrong with the log,
   such as an overflow or a kill before the entry, leaves an event unexplained.
   A call through a hard link elsewhere has only the file's event. So that this cannot merge with the last event of a
   known write, the shim then touches another watched file, and the store reads the events right after its own writes.
2. The modification time. Some writes cause no event: those through a mapping, by io_submit(2), and in some kernels by
   splice(2). But the kernel then gives the file equal times of modification and of change, whereas each known write
   ends by stamping it (`times`). A write counts as known only if it finds a stamp, and so must the comparison.
   To make the two times differ, a process would have to change the file's metadata, and that is an event.
   A mapping changes the time only when it writes to a clean page. So the file is written back before the comparison
   that starts the tracking, and `_shows_mapped_writes` tests that this is enough on its file system.

A known write must not explain the events of another one. It takes its number in the log before it starts, and fills the
entry when it has ended. `read_doubts` accepts it only if the number was taken after the previous reading of the events,
and the entry was filled before the current one. All its events are then in the current reading.

What remains is a race: an unknown write to the same file, by another thread, at the very moment of a known one. That
depends on timing, so it does not strike all replicas alike, and the vote shows it. `check` always compares in full.

Source: inotify(7), "Limitations and caveats"; mmap(2), "Timestamps changes for file-backed mappings".
"""

import mmap
import os
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Protocol

from exec_wrapper.stores.files.diff import Files, Range, changed_ranges
from exec_wrapper.stores.files.edits import parent_of
from exec_wrapper.stores.files.times import is_stamped
from exec_wrapper.stores.files.tree import FileTree, closing_descriptor
from exec_wrapper.stores.files.watch import EventCounts, FileWatch, are_only_events

TRACKED_BYTES_MIN = 64 << 10
"""A smaller file is always compared in full. As in preload/writes.c."""
_CANDIDATES_MAX = 4096

Identity = tuple[int, int]
"""The device and the inode number of a file."""


class WriteLog(Protocol):
    """The writes that the shim has seen. Each has caused one event for its data, and one for its time."""

    @property
    def touched_path(self) -> Path:
        """The file whose times are set after each of them."""

    @property
    def write_count(self) -> int:
        """The number that the next write will take before it starts."""

    @property
    def mapping_count(self) -> int:
        """See `MappedFiles`."""

    def logged_writes(self, first: int) -> list[tuple[Identity, Range]]:
        """Return writes from the number `first` on that have ended. Any may be missing."""


class Writes(NamedTuple):
    """Known system calls on one file. Bytes that they have appended need no range."""

    ranges: Sequence[Range]
    data_call_count: int
    """The calls that have written to the file or set its size."""
    metadata_call_count: int
    """The calls that have set its mode, its owner or both of its times."""


class WrittenBlocks:
    """The tracked files of one tree.

    Invariant: a tracked file differs from its shadow only in its ranges and beyond the shadow's size, unless it has
    unread events or no stamp.
    """

    def __init__(self, tree: FileTree, watch: FileWatch, log: WriteLog | None, scratch: Path) -> None:
        """`scratch` is a directory outside the tree. Only files on its file system are tracked."""
        self._tree, self._watch, self._scratch = tree, watch, scratch
        self._log = log if log and watch.add_separator(log.touched_path) else None
        self._first = log.write_count if log else 0
        self._known: dict[Identity, list[Writes]] = {}
        """The writes whose events the next reading must have."""
        self._tracked: dict[bytes, tuple[Identity, list[Range]]] = {}
        self._candidates: set[Identity] = set()
        """Files that have had a known write. For others, starting to track is not worth writing them back."""
        self._is_suitable: bool | None = None

    def announce(self, path: bytes, writes: Writes) -> None:
        """Say what this process is about to do with a file. Call `read_doubts` shortly before and after that."""
        with suppress(FileNotFoundError, NotADirectoryError):
            status = os.lstat(self._tree.absolute(path))
            if is_stamped(status):
                self._known.setdefault((status.st_dev, status.st_ino), []).append(writes)

    def forget(self, path: bytes) -> None:
        """Stop tracking a file. The caller does this for all paths below a directory that may have changed."""
        self._tracked.pop(path, None)

    def read_doubts(self) -> dict[bytes, int]:
        """Like `FileWatch.read`. Stop tracking each file whose events are not those of its known writes."""
        known, self._known = self._known, {}
        for identity, written in self._log.logged_writes(self._first) if self._log else ():
            known.setdefault(identity, []).append(Writes([written], 1, 1))
        events: dict[bytes, EventCounts] = {}
        doubts = self._watch.read(events)
        self._first = self._log.write_count if self._log else 0
        if b"" in doubts:  # Events were lost.
            self._tracked.clear()
        for path in [path for path in doubts if path in self._tracked]:
            self._explain(path, events.get(path, {}), known.get(self._tracked[path][0], ()))
        if len(self._candidates) > _CANDIDATES_MAX:
            self._candidates.clear()
        self._candidates.update(known)
        return doubts

    def changed_ranges(self, shadow: Files, path: bytes, size: int) -> list[Range]:
        """Like `diff.changed_ranges`. The caller must then make the shadow equal the file, or replace the file."""
        identity, ranges = self._tracked.pop(path, (None, None))
        if size < TRACKED_BYTES_MIN:
            return changed_ranges(shadow, self._tree, path, size)
        status = os.lstat(self._tree.absolute(path))
        current = (status.st_dev, status.st_ino)
        is_tracked = is_stamped(status) and identity == current
        if is_tracked or (is_stamped(status) and current in self._candidates and self._write_back(path)):
            self._tracked[path] = (current, [])
        return changed_ranges(shadow, self._tree, path, size, ranges if is_tracked else None)

    def _explain(self, path: bytes, events: EventCounts, known: Sequence[Writes]) -> None:
        data_call_count = sum(writes.data_call_count for writes in known)
        if are_only_events(events, data_call_count, sum(writes.metadata_call_count for writes in known)):
            self._tracked[path][1].extend(written for writes in known for written in writes.ranges)
        else:
            self.forget(path)

    def _write_back(self, path: bytes) -> bool:
        """Make the next write through any mapping of a file change its time. Return False if that is impossible."""
        if os.stat(self._tree.absolute(parent_of(path))).st_dev != self._scratch.stat().st_dev:
            return False
        if self._is_suitable is None:
            with suppress(OSError):  # On a full disk, try again later.
                self._is_suitable = _shows_mapped_writes(self._scratch)
        if self._is_suitable:
            with closing_descriptor(self._tree.open_file(path)) as descriptor:
                os.fdatasync(descriptor)
        return bool(self._is_suitable)


def _shows_mapped_writes(directory: Path) -> bool:
    """Test the second piece of evidence. It fails on tmpfs."""
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        file.truncate(1)
        with mmap.mmap(file.fileno(), 1) as mapping:
            for _ in range(2):
                os.fdatasync(file.fileno())
                os.utime(file.fileno(), (0, 0))
                os.preadv(file.fileno(), [mapping], 0)  # On a full disk, an assignment would raise SIGBUS.
        return not is_stamped(os.fstat(file.fileno()))
