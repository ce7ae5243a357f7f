"""Keeps the live stores as a copy of last resort, in case the journal cannot be loaded.

A rebuild empties a store and then relies on the code that loads snapshots and applies updates. If that code has a
defect, it fails on every replica, and the content that the service itself wrote is the only copy of the state. A
store's directory is therefore *kept* before a rebuild, until the rebuilt store has caught up with it.

    live-cursor    every change below this sequence number is on disk, in the kept directory or else in the live one
    kept/NAME      the directory of the store NAME, as it was before a rebuild

A kept directory consists of hard links, so keeping it copies no content. That is safe because a rebuild replaces every
file instead of overwriting it. `spare service dump` reads these files from the disk of a domain.

A database that resumes (see `ResumableStore`) is not kept, because it changes its files in place. Resuming may undo
changes below `live-cursor`. The database is then first marked at its latest content, so that a rescue can return there.
The file `LATEST_MARK_FILE` in its directory names that mark until the database has caught up.
"""

import errno
import os
import shutil
import stat
import struct
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import quote

from exec_wrapper.stores.files.edits import PATH_BYTES_MAX
from exec_wrapper.stores.files.selection import Exclusions
from exec_wrapper.stores.files.tree import closing_descriptor
from exec_wrapper.stores.journal import JournalError, remove_file, replace_file, sync_directory, write_all
from exec_wrapper.stores.listing import paths_below

CURSOR_FILE = "live-cursor"
LATEST_MARK_FILE = "spare-latest-mark"
_KEPT, _UNFINISHED = "kept", "kept.unfinished"
_CURSOR = struct.Struct(">Q")
_SYNC_THREADS = 16
"""An empty PostgreSQL database has 1,000 files. Concurrent syncs share the flushes of the disk's cache."""


def kept_directory(state_directory: Path, name: str) -> Path:
    """Return where the store `name` is kept during a rebuild."""
    return state_directory / _KEPT / quote(name, "")


def decode_cursor(content: bytes) -> int:
    """Return the number in a `CURSOR_FILE`; 0 if it was never written completely."""
    return int(_CURSOR.unpack(content)[0]) if len(content) == _CURSOR.size else 0


class LiveCopies:
    """The live and kept directories of a replica's stores. Methods raise `JournalError` if the disk fails."""

    def __init__(self, state_directory: Path, directories: Mapping[str, Path]) -> None:
        """`directories` has the live directory of each store to protect, by name."""
        self.directories = directories
        self._state_directory = state_directory
        self.cursor = 0
        """The content of `CURSOR_FILE`; 0 while the stores have never held more than the image."""
        with self._reporting():
            if directories and (state_directory / CURSOR_FILE).exists():
                self.cursor = decode_cursor((state_directory / CURSOR_FILE).read_bytes())
            self._kept = {name for name in directories if kept_directory(state_directory, name).exists()}
        self._marked: set[str] = set()

    @property
    def has_kept(self) -> bool:
        """Whether a store has been kept and not yet released."""
        return bool(self._kept or self._marked)

    def is_exposed(self, name: str) -> bool:
        """Whether emptying the store now could destroy the last copy of a change."""
        return self.cursor > 0 and name not in self._kept and name in self.directories

    def keep(self, name: str, exclusions: Exclusions | None = None) -> None:
        """Keep a store's directory, unless an earlier copy is still kept. No process may be writing to it."""
        if not self.is_exposed(name):
            return
        target, unfinished = kept_directory(self._state_directory, name), self._state_directory / _UNFINISHED
        with self._reporting():
            shutil.rmtree(unfinished, ignore_errors=True)
            unfinished.mkdir(0o700)
            if self.directories[name].is_dir():
                _link_tree(self.directories[name], unfinished, exclusions)
            target.parent.mkdir(0o700, exist_ok=True)
            unfinished.rename(target)
            sync_directory(target.parent)
            sync_directory(self._state_directory)
        self._kept.add(name)

    def prepare_resume(self, name: str) -> None:
        """Prepare the directory of a stopped database that will resume.

        A rescue sees only those files of a container that the domain has opened for writing, and not the image's.
        """
        top = self.directories[name]
        with self._reporting(), ThreadPoolExecutor(_SYNC_THREADS) as threads:
            if (top / LATEST_MARK_FILE).exists():
                self._marked.add(name)
            if not self.cursor:
                list(threads.map(_claim, paths_below(top)))

    def keep_mark(self, name: str, mark: str) -> None:
        """Keep the mark of a database's latest content, unless an earlier copy or mark is still kept."""
        if self.is_exposed(name) and name not in self._marked:
            replace_file(self.directories[name] / LATEST_MARK_FILE, mark.encode())
            self._marked.add(name)

    def sync(self, name: str) -> None:
        """Sync a new data directory. A database server syncs only the files that it has written itself."""
        top = self.directories[name]
        with self._reporting(), ThreadPoolExecutor(_SYNC_THREADS) as threads:
            paths = [path for path in (*paths_below(top), top, top.parent) if path.is_file() or path.is_dir()]
            list(threads.map(_sync_file, paths))

    def is_superseded_at(self, cursor: int) -> bool:
        """Whether live stores at `cursor` have every change of the kept ones."""
        return not self.has_kept or cursor >= self.cursor

    def record(self, cursor: int) -> None:
        """Record that the live stores are on disk at `cursor`, and delete the kept ones."""
        assert self.is_superseded_at(cursor)
        if not self.directories:
            return
        with self._reporting():
            for name in sorted(self._marked):
                remove_file(self.directories[name] / LATEST_MARK_FILE)
                self._marked.remove(name)
            if self._kept:
                # Delete only after a durable rename, so that a partly deleted directory is never taken for a copy.
                unfinished = self._state_directory / _UNFINISHED
                shutil.rmtree(unfinished, ignore_errors=True)
                (self._state_directory / _KEPT).rename(unfinished)
                sync_directory(self._state_directory)
                self._kept.clear()
                shutil.rmtree(unfinished)
            flags = os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC
            with closing_descriptor(os.open(self._state_directory / CURSOR_FILE, flags, 0o600)) as descriptor:
                write_all(descriptor, memoryview(_CURSOR.pack(cursor)), 0)
                os.fdatasync(descriptor)
            if not self.cursor:
                sync_directory(self._state_directory)
        self.cursor = cursor

    @contextmanager
    def _reporting(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            place = error.filename or self._state_directory
            raise JournalError(f"cannot keep a copy of the stores: {place}: {error.strerror}") from error


def _link_tree(source: Path, target: Path, exclusions: Exclusions | None) -> None:
    """Give every file below `source` a second name below `target`. Sockets, pipes and devices are left out."""
    pairs = [(source, target)]
    for old_directory, new_directory in pairs:
        for old in old_directory.iterdir():
            if exclusions and exclusions.matches(os.fsencode(old.relative_to(source))):
                continue
            new, mode = new_directory / old.name, old.lstat().st_mode
            if stat.S_ISDIR(mode):
                new.mkdir()
                new.chmod(stat.S_IMODE(mode))
                if len(os.fsencode(old.relative_to(source))) <= PATH_BYTES_MAX:  # No store has deeper paths as state.
                    pairs.append((old, new))
            elif stat.S_ISLNK(mode):
                new.symlink_to(os.readlink(old))
            elif stat.S_ISREG(mode):
                _link_or_copy(old, new)
    for _, new_directory in pairs:
        sync_directory(new_directory)


def _link_or_copy(old: Path, new: Path) -> None:
    try:
        os.link(old, new)
    except OSError as error:
        if error.errno not in (errno.EXDEV, errno.EMLINK):
            raise
        shutil.copy2(old, new)
        _sync_file(new)


def _claim(path: Path) -> None:
    """Make an overlay file system copy a file or a directory to its upper layer."""
    if path.is_dir():
        os.utime(path)
    elif path.is_file():
        os.close(os.open(path, os.O_WRONLY | os.O_CLOEXEC | os.O_NOFOLLOW))


def _sync_file(path: Path) -> None:
    # A running server deletes files, such as those of temporary tables.
    with suppress(FileNotFoundError), closing_descriptor(os.open(path, os.O_RDONLY | os.O_CLOEXEC)) as descriptor:
        os.fsync(descriptor)
