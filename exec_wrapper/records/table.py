"""The SQLite file of a record store.

A snapshot is loaded into a file with the next number, which replaces the former one when it is complete. Names are not
used twice, because a cancelled snapshot may still have the former file and its write-ahead log open.
"""

import os
import re
import sqlite3
import struct
import zlib
from contextlib import closing
from pathlib import Path
from typing import Iterable, List, NamedTuple, Optional, Tuple

from exec_wrapper.records.encoding import ROW_OVERHEAD_BYTES, UNCOUNTED_MARK, Row, row_bytes
from exec_wrapper.scrub.steps import Damage

BATCH_BYTES = 256 << 10
"""A batch of rows ends with the row that reaches this size."""
BATCH_ROWS_MAX = 256

# The table has row ids. Without them the values would be part of the index, and each search would read large values.
_SCHEMA = """
PRAGMA journal_mode = OFF;
BEGIN;
CREATE TABLE records (key BLOB NOT NULL UNIQUE, checksum INTEGER NOT NULL, value BLOB NOT NULL);
CREATE TABLE head (checksum INTEGER NOT NULL, value BLOB NOT NULL);
"""
# Debian's SQLite overwrites deleted rows by default, so deleting a GiB would write one.
_SETTINGS = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
PRAGMA secure_delete = OFF;
PRAGMA cache_size = -8192;
PRAGMA wal_autocheckpoint = 4096;
PRAGMA journal_size_limit = 33554432;
"""
_PUT = (
    "INSERT INTO records VALUES (?, ?, ?) "
    "ON CONFLICT (key) DO UPDATE SET checksum = excluded.checksum, value = excluded.value"
)
_SIZE = "SELECT sum((length(key) + length(value) + ?) * (substr(key, 2, ?) IS NOT ?)) FROM records"
_SIZE_CONSTANTS = (ROW_OVERHEAD_BYTES, len(UNCOUNTED_MARK), UNCOUNTED_MARK)
_HEAD = struct.Struct(">QqQ")
_FILE_NAME = re.compile(r"records-(\d+)\.db(-wal|-shm)?")
_UNFINISHED = "records.new"


class Head(NamedTuple):
    """What is committed together with the rows."""

    cursor: int
    used_bytes: int
    quota_bytes: int
    """0 until the first change."""


class Table:
    """The rows of one store. A change opens a transaction, which `commit` or `roll_back` ends."""

    def __init__(self, directory: Path) -> None:
        """Open the newest file in `directory`, or an empty one, and delete the older ones."""
        directory.mkdir(parents=True, exist_ok=True)
        if not _newest_number(directory):
            write_table(directory, (), 1, 0)
            _sync(directory.parent)
        self.path = directory / ("records-%d.db" % _newest_number(directory))
        self._database = connect(self.path)
        self._database.executescript(_SETTINGS)
        self.head = read_head(self._database, self.path)
        # These stay open, because closing any descriptor of a file would release SQLite's locks on it.
        self.descriptors = [os.open(str(self.path) + suffix, os.O_RDONLY) for suffix in ("", "-wal")]
        self._is_synced = False
        _sync(directory)
        for name in os.listdir(directory):
            if name == _UNFINISHED or (_FILE_NAME.fullmatch(name) and not name.startswith(self.path.name)):
                (directory / name).unlink(missing_ok=True)

    def get(self, key: bytes) -> Optional[bytes]:
        """Return the value of `key`."""
        found = self._database.execute("SELECT value FROM records WHERE key = ?", (key,)).fetchall()
        return found[0][0] if found else None

    def batch(self, start: bytes, end: Optional[bytes], count: int) -> Tuple[List[Row], bool]:
        """Return up to `count` rows from the beginning of a range, and whether more may follow."""
        condition, bounds = _within(start, end)
        query = "SELECT key, value FROM records%s ORDER BY key" % condition  # noqa: S608 - a constant
        rows, size = [], 0
        with closing(self._database.execute(query, bounds)) as found:
            for row in found:
                rows.append(row)
                size += len(row[0]) + len(row[1])
                if len(rows) == count or size >= BATCH_BYTES:
                    return rows, True
        return rows, False

    def used_bytes(self, start: bytes, end: Optional[bytes]) -> Optional[int]:
        """Return what a range counts towards the quota, or None if it has no rows. This reads no values."""
        condition, bounds = _within(start, end)
        used: Optional[int] = self._database.execute(_SIZE + condition, _SIZE_CONSTANTS + bounds).fetchall()[0][0]
        return used

    def write(self, key: bytes, value: Optional[bytes]) -> None:
        """Set the value of `key`. None deletes the row."""
        if value is None:
            self._database.execute("DELETE FROM records WHERE key = ?", (key,))
        else:
            self._database.execute(_PUT, (key, checksum(key, value), value))

    def delete_range(self, start: bytes, end: Optional[bytes]) -> None:
        """Delete the rows of a range."""
        condition, bounds = _within(start, end)
        self._database.execute("DELETE FROM records" + condition, bounds)  # noqa: S608 - a constant

    def commit(self, cursor: int, growth_bytes: int = 0, quota_bytes: int = 0) -> None:
        """Commit the changes with the cursor. They are durable after `sync`."""
        head = Head(cursor, self.head.used_bytes + growth_bytes, quota_bytes or self.head.quota_bytes)
        _write_head(self._database, head)
        self.head, self._is_synced = head, False

    def roll_back(self) -> None:
        """Undo what is not committed."""
        self._database.rollback()

    def sync(self) -> None:
        """Sync the write-ahead log. A checkpoint would not do, because it cannot pass a snapshot that is being read."""
        if not self._is_synced:
            os.fdatasync(self.descriptors[1])
            self._is_synced = True

    def close(self) -> None:
        """Close the file."""
        self._database.close()
        while self.descriptors:
            os.close(self.descriptors.pop())


def write_table(directory: Path, rows: Iterable[Row], cursor: int, quota_bytes: int) -> None:
    """Write the file that the next `Table` opens. If reading `rows` fails, nothing has changed."""
    path, used_bytes = directory / _UNFINISHED, 0
    path.write_bytes(b"")
    try:
        with closing(connect(path)) as database:
            database.executescript(_SCHEMA)
            for key, value in rows:
                database.execute(_PUT, (key, checksum(key, value), value))
                used_bytes += row_bytes(key, value)
            _write_head(database, Head(cursor, used_bytes, quota_bytes))
        _sync(path)
        path.rename(directory / ("records-%d.db" % (_newest_number(directory) + 1)))
    finally:
        path.unlink(missing_ok=True)


def connect(path: Path) -> sqlite3.Connection:
    """Open an existing file for use by one thread at a time."""
    return sqlite3.connect(path.absolute().as_uri() + "?mode=rw", uri=True, check_same_thread=False)


def checksum(key: bytes, value: bytes) -> int:
    """Return the checksum of a row."""
    return zlib.crc32(value, zlib.crc32(key, len(key)))


def read_head(database: sqlite3.Connection, path: Path) -> Head:
    """Return the committed head, or raise `Damage`."""
    found = database.execute("SELECT checksum, value FROM head WHERE rowid = 1 AND typeof(value) = 'blob'").fetchall()
    if not found or found[0][0] != checksum(b"", found[0][1]):
        raise Damage("the cursor in %s is damaged" % path)
    return Head(*_HEAD.unpack(found[0][1]))


def _write_head(database: sqlite3.Connection, head: Head) -> None:
    value = _HEAD.pack(*head)
    database.execute("REPLACE INTO head (rowid, checksum, value) VALUES (1, ?, ?)", (checksum(b"", value), value))
    database.commit()


def _within(start: bytes, end: Optional[bytes]) -> Tuple[str, Tuple[bytes, ...]]:
    return (" WHERE key >= ?", (start,)) if end is None else (" WHERE key >= ? AND key < ?", (start, end))


def _newest_number(directory: Path) -> int:
    return max((int(match[1]) for match in map(_FILE_NAME.fullmatch, os.listdir(directory)) if match), default=0)


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
