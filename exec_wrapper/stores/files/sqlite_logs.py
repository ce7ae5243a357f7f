"""Keeps the write-ahead logs of SQLite databases out of a file store.

A log and its index depend on the history of the open connections, so they cannot be replicated. After each request, the
log is therefore merged into its database, and only the database file is state.

Source: SQLite, "Database File Format", 1.3 and 4.1, and "WAL-mode File Format", 2.1.
"""

import logging
import os
import struct
import sys
from contextlib import closing

from exec_wrapper.stores.files.edits import FILE, display
from exec_wrapper.stores.files.times import set_modified
from exec_wrapper.stores.files.tree import INDEX_SUFFIX, SQLITE_MAGIC, WAL_SUFFIX, FileTree, closing_descriptor
from exec_wrapper.stores.files.written import Writes

_logger = logging.getLogger(__name__)

_PAGE_BYTES_MIN = 512
"""The version is 2 in WAL mode. The counters are big-endian."""
_INDEX_HEADER = struct.Struct("=10I")
"""Without its checksum. The index starts with two copies."""
_CHANGE_COUNT, _FRAME_COUNT, _PAGE_COUNT = 2, 4, 5
_MERGED_FRAME_COUNT = slice(96, 100)
_LOG_HEADER_BYTES, _FRAME_HEADER_BYTES, _LOG_PAGE_BYTES = 32, 24, slice(8, 12)
_WORD = 0xFFFFFFFF
_PLANNED_FRAMES_MAX = 4096
"""After a longer log, the database is compared in full."""


def is_database(tree: FileTree, path: bytes) -> bool:
    """Return whether a path is an SQLite database."""
    return tree.entry(path).kind == FILE and tree.head(path, len(SQLITE_MAGIC)) == SQLITE_MAGIC


def plan_merge(tree: FileTree, path: bytes) -> Writes:
    """Return what `merge_log` will do to a database: write each new page once, set the size, and set the times.

    The ranges are those of all frames in the log, valid or not. Only the number of writes relies on the index.
    """
    index = tree.head(path + INDEX_SUFFIX, _MERGED_FRAME_COUNT.stop).ljust(_MERGED_FRAME_COUNT.stop, b"\0")
    words = _INDEX_HEADER.unpack_from(index)
    with closing_descriptor(tree.open_file(path + WAL_SUFFIX)) as log:
        page_bytes = max(int.from_bytes(os.pread(log, _LOG_HEADER_BYTES, 0)[_LOG_PAGE_BYTES], "big"), _PAGE_BYTES_MIN)
        frames = range(_LOG_HEADER_BYTES, os.fstat(log).st_size, _FRAME_HEADER_BYTES + page_bytes)[:_PLANNED_FRAMES_MAX]
        pages = [int.from_bytes(os.pread(log, 4, offset), "big") for offset in frames]
    new = pages[int.from_bytes(index[_MERGED_FRAME_COUNT], sys.byteorder) : words[_FRAME_COUNT]]
    if len(pages) == _PLANNED_FRAMES_MAX or not new:
        return Writes([], 0, 1)  # Any write is then unexplained.
    ranges = [((page - 1) * page_bytes, page * page_bytes) for page in pages if page]
    write_count = len({page for page in new if page <= words[_PAGE_COUNT]})
    return Writes([*ranges, (words[_PAGE_COUNT] * page_bytes, sys.maxsize)], write_count + 1, 1)


def merge_log(tree: FileTree, path: bytes) -> bool:
    """Move a database's log into it; return False if it is locked or damaged, or if the disk is full."""
    import sqlite3  # A minimal Python lacks it.

    database, log = tree.absolute(path), os.lstat(tree.absolute(path + WAL_SUFFIX))
    mtime_ns = log.st_mtime_ns if log.st_size else os.lstat(database).st_mtime_ns
    try:
        with closing(sqlite3.connect(os.fsdecode(database), timeout=0)) as connection:
            connection.execute("PRAGMA synchronous = OFF")  # The store flushes the file.
            is_busy = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()[0]
    except sqlite3.Error as error:
        _logger.warning("cannot merge the log of %s: %s", display(database), error)
        return False
    set_modified(database, mtime_ns)
    return not is_busy


def expire_caches(tree: FileTree, path: bytes) -> None:
    """Make idle connections read a database again whose file has changed, and whose log is empty."""
    index = tree.absolute(path + INDEX_SUFFIX)
    if not os.path.isfile(index):
        return
    with closing_descriptor(os.open(index, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC)) as descriptor:
        words = list(_INDEX_HEADER.unpack(os.pread(descriptor, _INDEX_HEADER.size, 0).ljust(_INDEX_HEADER.size, b"\0")))
        words[_CHANGE_COUNT] = (words[_CHANGE_COUNT] + 1) & _WORD
        words[_PAGE_COUNT] = 0  # The size of the file then counts.
        first = second = 0
        for position in range(0, len(words), 2):
            first = (first + words[position] + second) & _WORD
            second = (second + words[position + 1] + first) & _WORD
        os.pwrite(descriptor, 2 * (_INDEX_HEADER.pack(*words) + struct.pack("=2I", first, second)), 0)
