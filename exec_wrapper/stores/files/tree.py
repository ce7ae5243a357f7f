"""Reads and writes one directory tree, and never follows a symbolic link in it."""

import ctypes
import errno
import os
import shutil
import stat
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from exec_wrapper.stores.files.edits import (
    ABSENT,
    DIRECTORY,
    FILE,
    NO_ENTRY,
    PATH_BYTES_MAX,
    SYMLINK,
    UNSUPPORTED,
    Edit,
    Entry,
    display,
    join,
)
from exec_wrapper.stores.files.selection import Exclusions
from exec_wrapper.stores.files.times import agreed_time_ns, as_mark, marked_ns, set_directory_time
from exec_wrapper.stores.journal import write_all
from exec_wrapper.stores.listing import raise_unless_gone
from exec_wrapper.stores.store import StoreError, UnsupportedChange

RECORD_BYTES = 1 << 20
"""Maximum file content in one record of a snapshot."""
WAL_SUFFIX, INDEX_SUFFIX = b"-wal", b"-shm"
SQLITE_MAGIC = b"SQLite format 3\0"
_WAL_STARTS = (b"\x37\x7f\x06\x82", b"\x37\x7f\x06\x83")
"""The magic numbers of a log. Source: SQLite, "Database File Format", 4.1."""
_OPEN_WAL = (
    b"is the write-ahead log of an SQLite database that is locked, damaged or missing; "
    b"end each transaction within its request, and do not use locking_mode=EXCLUSIVE"
)
_DIRECTORY_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
_FILE_FLAGS = os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
_LIBC = ctypes.CDLL(None)
_SYNC_FILE_RANGE_WRITE = 2


class FileTree:
    """A directory without its excluded paths. Methods raise `OSError`."""

    def __init__(self, root: Path, exclusions: Exclusions, is_import: bool = False) -> None:
        """With `is_import`, hard links and SQLite logs read as plain files, and extended attributes are ignored."""
        self.root = root
        self.exclusions = exclusions
        self._prefix = os.fsencode(root) + b"/"
        self._is_import = is_import
        self.logged: set[bytes] = set()
        """The SQLite databases whose logs are empty. Those logs and their indexes read as absent."""

    # ── reading: the caller guarantees that no directory in `path` is a symbolic link ──

    def absolute(self, path: bytes) -> bytes:
        """Return the path for system calls."""
        return self._prefix + path

    def children(self, directory: bytes) -> list[bytes]:
        """Return the paths in a directory, sorted."""
        paths = (join(directory, name) for name in sorted(os.listdir(self._prefix + directory)))
        return [path for path in paths if not self.exclusions.matches(path) and not self._is_merged(path)]

    def _is_merged(self, path: bytes) -> bool:
        return path.endswith((WAL_SUFFIX, INDEX_SUFFIX)) and path[: -len(WAL_SUFFIX)] in self.logged

    def entry(self, path: bytes) -> Entry:
        """Return the current entry of a path."""
        if self._is_merged(path):
            return NO_ENTRY
        try:
            status = os.lstat(self._prefix + path)
        except FileNotFoundError:
            return NO_ENTRY
        reason = self._unsupported_reason(path, status)
        if reason:
            return Entry(UNSUPPORTED, target=reason)
        mode, uid, gid = stat.S_IMODE(status.st_mode), status.st_uid, status.st_gid
        if stat.S_ISREG(status.st_mode):
            return Entry(FILE, mode, uid, gid, agreed_time_ns(status), status.st_size, born_ns=marked_ns(status))
        if stat.S_ISDIR(status.st_mode):
            return Entry(DIRECTORY, mode, uid, gid, marked_ns(status))
        return Entry(SYMLINK, 0, uid, gid, target=os.readlink(self._prefix + path))

    def _unsupported_reason(self, path: bytes, status: os.stat_result) -> bytes:
        if len(path) > PATH_BYTES_MAX:
            return b"has a path of more than %d bytes" % PATH_BYTES_MAX
        if stat.S_IFMT(status.st_mode) not in (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK):
            return b"is a socket, a pipe or a device; exclude it from the store"
        if self._is_import:
            return b""
        if status.st_nlink > 1 and not stat.S_ISDIR(status.st_mode):
            return b"has several hard links; use a copy or a symbolic link"
        if _attributes(self._prefix + path):
            return b"has extended attributes or an access control list; use its mode and owner instead"
        if path.endswith(WAL_SUFFIX) and stat.S_ISREG(status.st_mode) and self.is_log(path):
            return _OPEN_WAL
        return b""

    def open_file(self, path: bytes) -> int:
        """Return a descriptor for reading."""
        return os.open(self._prefix + path, os.O_RDONLY | _FILE_FLAGS)

    def is_plain_file(self, path: bytes) -> bool:
        """Return whether a path is a regular file that no symbolic link leads to. Any path is allowed."""
        file = self._prefix + path
        return os.path.isfile(file) and os.path.realpath(file) == os.path.join(os.path.realpath(self._prefix), path)

    def is_log(self, path: bytes) -> bool:
        """Return whether a file begins like SQLite's log, or is empty beside a database. No store has it as state."""
        if start := self.head(path, 4):
            return start in _WAL_STARTS
        database = path.removesuffix(WAL_SUFFIX)
        return self.is_plain_file(database) and self.head(database, len(SQLITE_MAGIC)) == SQLITE_MAGIC

    def is_empty(self, path: bytes) -> bool:
        """Return whether a path exists and has no content."""
        with suppress(FileNotFoundError, NotADirectoryError):
            return not os.lstat(self._prefix + path).st_size
        return False

    def head(self, path: bytes, size: int) -> bytes:
        """Return the first bytes of a file."""
        with closing_descriptor(self.open_file(path)) as descriptor:
            return os.read(descriptor, size)

    def walk(self) -> Iterator[tuple[bytes, Entry]]:
        """Yield every path and its entry, depth first and sorted by name."""
        stack = self.children(b"")[::-1]
        while stack:
            path = stack.pop()
            entry = self.entry(path)
            yield path, entry
            if entry.kind == DIRECTORY:
                stack += self.children(path)[::-1]

    def find_logs(self) -> list[bytes]:
        """Return the paths that are named like the log of an SQLite database."""
        logs: list[bytes] = []
        for directory, children, names in os.walk(self._prefix, onerror=raise_unless_gone):
            inner = directory[len(self._prefix) :]
            children[:] = [name for name in children if not self.exclusions.matches(join(inner, name))]
            if len(inner) > PATH_BYTES_MAX:  # Like `walk`, stop here. Deeper paths may be too long to list.
                children.clear()
            logs += [join(inner, name) for name in names if name.endswith(WAL_SUFFIX)]
        return [path for path in logs if not self.exclusions.matches(path)]

    def find_excluded(self) -> list[bytes]:
        """Return the excluded paths whose directories are not excluded."""
        directories = [b"", *(path for path, entry in self.walk() if entry.kind == DIRECTORY)]
        paths = (join(directory, name) for directory in directories for name in os.listdir(self._prefix + directory))
        return sorted(filter(self.exclusions.matches, paths))

    def read_edits(self) -> Iterator[Edit]:
        """Yield the edits that turn an empty directory into this one."""
        for path, entry in self.walk():
            if entry.kind == UNSUPPORTED:
                raise UnsupportedChange(self.describe_unsupported(path, entry))
            if entry.kind == FILE:
                yield from content_edits(path, entry, self.open_file(path))
            elif entry.kind != ABSENT:
                yield Edit(path, entry)

    def describe_unsupported(self, path: bytes, entry: Entry) -> str:
        """Return the message for an `UNSUPPORTED` entry."""
        return f"{display(self._prefix + path)} {entry.target.decode()}"

    # ── writing: paths come from other domains, so every directory on the way is checked ──

    def write(self, edit: Edit, is_fresh: bool = False) -> None:
        """Apply an edit without a `source`. Unless `is_fresh`, an existing file is changed in place."""
        name, entry = edit.path.rpartition(b"/")[2], edit.entry
        with closing_descriptor(self._open_parent(edit.path)) as parent:
            if edit.path in self.logged and (is_fresh or entry.kind != FILE):
                self.logged.remove(edit.path)
                for suffix in (WAL_SUFFIX, INDEX_SUFFIX):
                    with suppress(FileNotFoundError):
                        os.unlink(name + suffix, dir_fd=parent)
            is_kept = self._keep_or_remove(parent, name, edit, is_fresh)
            if entry.kind == FILE:
                _write_file(parent, name, edit)
            elif entry.kind == DIRECTORY:
                if not is_kept:
                    os.mkdir(name, 0o700, dir_fd=parent)
                with closing_descriptor(os.open(name, _DIRECTORY_FLAGS | os.O_NOFOLLOW, dir_fd=parent)) as descriptor:
                    _set_permissions(descriptor, entry)
                    for attribute in _attributes(self._prefix + edit.path):
                        os.removexattr(descriptor, attribute)
                set_directory_time(self._prefix + edit.path, entry.mtime_ns)
            elif entry.kind == SYMLINK:
                os.symlink(entry.target, name, dir_fd=parent)
                os.chown(name, entry.uid, entry.gid, dir_fd=parent, follow_symlinks=False)

    def replace(self, edits: Iterable[Edit]) -> None:
        """Make the tree equal to a snapshot. Excluded paths stay, unless their directory is removed."""
        self.logged.clear()
        written: set[bytes] = set()
        directories = [b""]
        for edit in edits:
            self.write(edit, is_fresh=edit.path not in written)
            written.add(edit.path)
            if edit.entry.kind == DIRECTORY:
                directories.append(edit.path)
        for directory in directories:
            for path in self.children(directory):
                if path not in written:
                    self.write(Edit(path, NO_ENTRY))
            set_directory_time(self._prefix + directory)

    def sync(self, paths: Sequence[bytes]) -> None:
        """Make files and directories durable. Writing starts for all of them first, so that they share a commit."""
        for step in (_start_writing, os.fsync):
            for path in paths:
                with suppress(FileNotFoundError), closing_descriptor(self.open_file(path)) as descriptor:
                    step(descriptor)

    def _open_parent(self, path: bytes) -> int:
        descriptor = os.open(self._prefix, _DIRECTORY_FLAGS)
        for name in path.split(b"/")[:-1]:
            with closing_descriptor(descriptor) as outer:
                try:
                    descriptor = os.open(name, _DIRECTORY_FLAGS | os.O_NOFOLLOW, dir_fd=outer)
                except (FileNotFoundError, NotADirectoryError) as error:
                    raise StoreError(f"{display(path)} is not inside a directory of {self.root}") from error
        return descriptor

    def _keep_or_remove(self, parent: int, name: bytes, edit: Edit, is_fresh: bool) -> bool:
        """Remove what is at the path, unless the edit changes it in place; return whether it is kept."""
        try:
            status = os.lstat(name, dir_fd=parent)
        except FileNotFoundError:
            return False
        if stat.S_ISDIR(status.st_mode):
            if edit.entry.kind == DIRECTORY:
                return True
            shutil.rmtree(os.fsdecode(name), dir_fd=parent)
            self.logged -= {path for path in self.logged if path.startswith(edit.path + b"/")}
        elif stat.S_ISREG(status.st_mode) and edit.entry.kind == FILE and not is_fresh:
            if status.st_nlink > 1:
                raise StoreError(f"{display(self._prefix + edit.path)} has several hard links")
            return True
        else:
            os.unlink(name, dir_fd=parent)
        return False


def content_edits(path: bytes, entry: Entry, descriptor: int) -> Iterator[Edit]:
    """Yield the edits that write a whole file, at least one. Closes the descriptor."""
    with closing_descriptor(descriptor):
        for offset in range(0, entry.size or 1, RECORD_BYTES):
            data = os.pread(descriptor, min(RECORD_BYTES, entry.size - offset), offset)
            yield Edit(path, entry, [(offset, data)] if data else [])


def write_content(descriptor: int, edit: Edit) -> None:
    """Write the extents of an edit to an open file, and set the file's size."""
    for offset, data in edit.extents:
        write_all(descriptor, memoryview(data), offset)
    if os.fstat(descriptor).st_size != edit.entry.size:
        os.ftruncate(descriptor, edit.entry.size)


@contextmanager
def closing_descriptor(descriptor: int) -> Iterator[int]:
    """Close a file descriptor at the end of the block."""
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _write_file(parent: int, name: bytes, edit: Edit) -> None:
    with closing_descriptor(os.open(name, os.O_WRONLY | os.O_CREAT | _FILE_FLAGS, 0o600, dir_fd=parent)) as descriptor:
        write_content(descriptor, edit)
        _set_permissions(descriptor, edit.entry)
        os.utime(descriptor, ns=(as_mark(edit.entry.born_ns), edit.entry.mtime_ns))


def _start_writing(descriptor: int) -> None:
    _LIBC.sync_file_range(descriptor, ctypes.c_int64(0), ctypes.c_int64(0), _SYNC_FILE_RANGE_WRITE)


def _set_permissions(descriptor: int, entry: Entry) -> None:
    os.fchown(descriptor, entry.uid, entry.gid)  # First, because it clears the set-user-ID bit.
    os.fchmod(descriptor, entry.mode)


def _attributes(path: bytes) -> list[str]:
    """Return the extended attributes that a service can set. Security labels belong to the host."""
    try:
        names = os.listxattr(path, follow_symlinks=False)
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
        return []
    return [name for name in names if name.startswith(("user.", "system.posix_acl"))]
