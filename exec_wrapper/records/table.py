"""The SQLite file of a record store.

A snapshot is loaded into a file with the next number, which replaces the former one when it is complete. Names are not
used twice, because a cancelled snapshot may still have the former file and its write-ahead log open.

The table `keys` is the index of `records`, and also has the size of each row. Deleting a large range touches only this
index, and lists the rows in `garbage`. Each later change frees more garbage than it has written.

Requests share a transaction. The state of the store is what SQLite has committed, plus the updates in the redo file.
To undo a request that has changed rows, `roll_back` gives up the whole transaction, and applies these updates again.
That is rare, and commits them, so it costs less than a savepoint for each request. It also covers an error such as a
full disk, after which SQLite may have given up the transaction by itself.
"""

import os
import re
import sqlite3
import struct
import zlib
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from exec_wrapper.protocol.buckets import BUCKET_COUNT
from exec_wrapper.records.encoding import ROW_OVERHEAD_BYTES, Row, Update, decode_update, key_bucket, row_bytes
from exec_wrapper.records.quota import ZEROS, Quota
from exec_wrapper.records.redo import REDO_SUFFIX, RedoFile
from exec_wrapper.scrub.steps import Damage
from exec_wrapper.stores.journal import sync_directory

BATCH_BYTES = 256 << 10
"""A batch of rows ends with the row that reaches this size."""
BATCH_ROWS_MAX = 256
OVERLAY_NAME = "overlay.db"
LIVE_ROWS = "keys CROSS JOIN records USING (key, id)"
"""What a query selects from to get the rows without the garbage."""

_SCHEMA = """
PRAGMA journal_mode = OFF;
PRAGMA synchronous = FULL;
BEGIN;
CREATE TABLE records (id INTEGER PRIMARY KEY, key BLOB NOT NULL, checksum INTEGER NOT NULL, value BLOB NOT NULL);
CREATE TABLE keys (key BLOB PRIMARY KEY, id INTEGER NOT NULL, size INTEGER NOT NULL) WITHOUT ROWID;
CREATE TABLE head (checksum INTEGER NOT NULL, value BLOB NOT NULL);
CREATE TABLE garbage (id INTEGER PRIMARY KEY, size INTEGER NOT NULL);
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
_GET = "SELECT id, size, value FROM keys CROSS JOIN records USING (id) WHERE keys.key = ?"
_FREED_BYTES = 64 << 10
"""How much garbage a change frees beyond what it has written."""
_DIRECT_ROWS_MAX = 64
"""A range of up to this many rows is freed at once."""
_HEAD = struct.Struct(f">QQ{2 * BUCKET_COUNT}q")
_FILE_NAME = re.compile(rf"records-(\d+)\.db(-wal|-shm|{re.escape(REDO_SUFFIX)})?")
_UNFINISHED = "records.new"


class Head(NamedTuple):
    """What is committed together with the rows."""

    cursor: int
    used: Sequence[int]
    """The used bytes of each bucket."""
    quota: Quota

    @property
    def used_bytes(self) -> int:
        """The used bytes of all buckets."""
        return sum(self.used)


class Table:
    """The rows of one store. Begin each change or read with `roll_back`, and end a change with `keep` or `commit`."""

    def __init__(self, directory: Path, open_database: Callable[[Path], sqlite3.Connection] | None = None) -> None:
        """Open the newest file in `directory`, or an empty one, commit its redo file, and delete the older ones."""
        directory.mkdir(parents=True, exist_ok=True)
        if not _newest_number(directory):
            write_table(directory, (), 1, 0)
            sync_directory(directory.parent)
        self.path = directory / (f"records-{_newest_number(directory)}.db")
        self._database = (open_database or connect)(self.path)
        self._database.executescript(_SETTINGS)
        self._execute = self._database.cursor().execute
        """For statements with at most one row. It saves creating a cursor for each."""
        self.head = read_head(self._database, self.path)
        """It includes the updates in the redo file."""
        # These stay open, because closing any descriptor of a file would release SQLite's locks on it.
        self.descriptors = [os.open(str(self.path) + suffix, os.O_RDONLY) for suffix in ("", "-wal")]
        self._is_synced = False
        self._is_changed = False
        """Whether the transaction may differ from the state, because a change has begun and not ended."""
        self._may_have_garbage, self._written_bytes = True, 0
        self._entries: dict[bytes, tuple[int, int] | None] = {}
        """The id and the size of keys that this change has looked up; None for a missing key."""
        self._redo = RedoFile(self.path)
        try:
            self._recover()
        except BaseException:
            self.close()
            raise
        sync_directory(directory)
        for name in os.listdir(directory):
            if name in (_UNFINISHED, OVERLAY_NAME) or (
                _FILE_NAME.fullmatch(name) and not name.startswith(self.path.name)
            ):
                (directory / name).unlink(missing_ok=True)

    def quota(self) -> Quota:
        """Return the quota before this change."""
        return self.head.quota

    def bucket_bytes(self, bucket: int) -> int:
        """Return the used bytes of a bucket before this change."""
        return self.head.used[bucket]

    def total_bytes(self) -> int:
        """Return the used bytes of all buckets before this change."""
        return self.head.used_bytes

    def get(self, key: bytes) -> bytes | None:
        """Return the value of `key`."""
        found = self._execute(_GET, (key,)).fetchone()
        self._remember(key, found and found[:2])
        return found[2] if found else None

    def scan(self, start: bytes, end: bytes | None) -> Generator[Row, None, None]:
        """Yield the rows of a range. Close the generator before any change."""
        with closing(select_rows(self._database, start, end)) as found:
            yield from found

    def key_bytes(self, key: bytes) -> int | None:
        """Return what a row counts towards the quota, or None if it does not exist."""
        entry = self._entry(key)
        return None if entry is None else entry[1]

    def count(self, start: bytes, end: bytes | None) -> int:
        """Return the number of rows in a range."""
        return int(self._on_range("SELECT count(*) FROM keys%s", start, end).fetchall()[0][0])

    def range_bytes(self, start: bytes, end: bytes | None) -> int:
        """Return what a range counts towards the quota."""
        return self._on_range("SELECT sum(size) FROM keys%s", start, end).fetchall()[0][0] or 0

    def write(self, key: bytes, value: bytes | None) -> None:
        """Set the value of `key`. None deletes the row."""
        entry, execute = self._entry(key), self._execute
        del self._entries[key]
        self._is_changed = True
        size = 0 if value is None else row_bytes(key, value)
        # SQLite merges pages only after a deletion. A row that shrank in place could keep a page to itself.
        if entry is not None and (value is None or size < entry[1]):
            execute("DELETE FROM records WHERE id = ?", entry[:1])
            execute("DELETE FROM keys WHERE key = ?", (key,))
            entry = None
        if value is None:
            return
        self._written_bytes += size
        if entry is None:
            _insert(execute, key, value, size)
            return
        execute("UPDATE records SET checksum = ?, value = ? WHERE id = ?", (checksum(key, value), value, entry[0]))
        if size != entry[1]:
            execute("UPDATE keys SET size = ? WHERE key = ?", (size, key))

    def delete_range(self, start: bytes, end: bytes | None) -> None:
        """Delete the rows of a range."""
        self._is_changed = True
        self._entries.clear()
        with closing(self._on_range("SELECT id FROM keys%s", start, end)) as found:
            ids = found.fetchmany(_DIRECT_ROWS_MAX + 1)
        if len(ids) <= _DIRECT_ROWS_MAX:
            self._database.executemany("DELETE FROM records WHERE id = ?", ids)
        else:
            self._on_range("INSERT INTO garbage SELECT id, size FROM keys%s", start, end)
            self._may_have_garbage = True
        self._on_range("DELETE FROM keys%s", start, end)

    def keep(self, cursor: int, change: Update, update: bytes) -> None:
        """End a request that has made `change`, encoded as `update`. It survives the process, but not a power cut."""
        if not self._redo.has_room(update):
            self.commit(cursor, change.used, change.quota)
            return
        head = self._prepare_end(cursor, change.used, change.quota)
        self._redo.append(self.head.cursor, cursor, update)
        self.head, self._is_changed = head, False

    def commit(self, cursor: int, used: Iterable[tuple[int, int]] = (), quota: Quota | None = None) -> None:
        """Commit all changes with the cursor and the new used bytes of buckets. They are durable after `sync`."""
        head, self._is_synced = self._prepare_end(cursor, used, quota), False
        _write_head(self._database, head)
        self._redo.restart()
        self.head, self._is_changed = head, False

    def apply(self, updates: Iterable[bytes], cursor: int) -> None:
        """Commit updates, or raise `ValueError`. Between deletions of ranges, each key is written only once."""
        values: dict[bytes, bytes | None] = {}
        used: dict[int, int] = {}
        quota = None
        for change in map(decode_update, updates):
            for bounds in change.ranges:
                self._write_all(values)
                self.delete_range(*bounds)
            values.update(change.values)
            used.update(change.used)
            quota = change.quota or quota
        self._write_all(values)
        self.commit(cursor, used.items(), quota)

    def roll_back(self) -> None:
        """Undo a change that has not ended, and restore what an error has undone. If this fails, call it again."""
        self._entries.clear()
        if self._is_changed or (self._redo.updates and not self._database.in_transaction):
            self._is_changed, self._may_have_garbage, self._written_bytes = True, True, 0
            self._database.rollback()
            if self._redo.updates:
                self.apply(self._redo.updates, self.head.cursor)
            self._is_changed = False

    def flush(self) -> None:
        """Commit the state. Until then, other connections see an earlier one."""
        self.roll_back()
        if self._redo.updates:
            self.commit(self.head.cursor)

    def sync(self) -> None:
        """Sync the write-ahead log. A checkpoint would not do, because it cannot pass a snapshot that is being read."""
        self.flush()
        if not self._is_synced:
            os.fdatasync(self.descriptors[1])
            self._is_synced = True

    def close(self) -> None:
        """Close the files. What is not committed stays in the redo file."""
        self._database.close()
        self._redo.close()
        while self.descriptors:
            os.close(self.descriptors.pop())

    def _recover(self) -> None:
        entries = list(self._redo.read(self.head.cursor))
        if entries:
            self.apply((update for _, update in entries), entries[-1][0])
        self._redo.erase()

    def _prepare_end(self, cursor: int, used: Iterable[tuple[int, int]], quota: Quota | None) -> Head:
        """Free some garbage, and return the head that follows this change."""
        self._is_changed = True
        self._may_have_garbage = self._may_have_garbage and self._free_garbage(self._written_bytes + _FREED_BYTES)
        self._written_bytes = 0
        all_used = list(self.head.used)
        for bucket, used_bytes in used:
            all_used[bucket] = used_bytes
        return Head(cursor, all_used, quota or self.head.quota)

    def _write_all(self, values: dict[bytes, bytes | None]) -> None:
        for key, value in values.items():
            self.write(key, value)
        values.clear()

    def _entry(self, key: bytes) -> tuple[int, int] | None:
        if key not in self._entries:
            self._remember(key, self._execute("SELECT id, size FROM keys WHERE key = ?", (key,)).fetchone())
        return self._entries[key]

    def _remember(self, key: bytes, entry: tuple[int, int] | None) -> None:
        if len(self._entries) == BATCH_ROWS_MAX:
            self._entries.clear()
        self._entries[key] = entry

    def _on_range(self, statement: str, start: bytes, end: bytes | None) -> sqlite3.Cursor:
        condition, bounds = within(start, end)
        return self._database.execute(statement % condition, bounds)

    def _free_garbage(self, wanted_bytes: int) -> bool:
        """Delete about `wanted_bytes` of the rows that are listed in `garbage`. Return whether more may be left."""
        last_id = 0
        with closing(self._database.execute("SELECT id, size FROM garbage ORDER BY id")) as found:
            for row_id, size in found:
                last_id, wanted_bytes = row_id, wanted_bytes - max(size, ROW_OVERHEAD_BYTES)
                if wanted_bytes <= 0:
                    break
        self._database.execute("DELETE FROM records WHERE id IN (SELECT id FROM garbage WHERE id <= ?)", (last_id,))
        self._database.execute("DELETE FROM garbage WHERE id <= ?", (last_id,))
        return wanted_bytes <= 0


def write_table(
    directory: Path, rows: Iterable[Row], cursor: int, quota_bytes: int, shares: tuple[int, ...] = ZEROS
) -> None:
    """Write and sync the file that the next `Table` opens. If reading `rows` fails, nothing has changed."""
    path, used = directory / _UNFINISHED, list(ZEROS)
    path.write_bytes(b"")
    try:
        with closing(connect(path)) as database:
            database.executescript(_SCHEMA)
            for key, value in rows:
                size = row_bytes(key, value)
                _insert(database.execute, key, value, size)
                used[key_bucket(key)] += size
            _write_head(database, Head(cursor, used, Quota(quota_bytes, shares)))
        path.rename(directory / (f"records-{_newest_number(directory) + 1}.db"))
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
        raise Damage(f"the cursor in {path} is damaged")
    cursor, quota_bytes, *numbers = _HEAD.unpack(found[0][1])
    return Head(cursor, numbers[BUCKET_COUNT:], Quota(quota_bytes, tuple(numbers[:BUCKET_COUNT])))


def select_rows(database: sqlite3.Connection, start: bytes = b"", end: bytes | None = None) -> sqlite3.Cursor:
    """Start to read the keys and values of a range, in order."""
    condition, bounds = within(start, end)
    query = f"SELECT key, value FROM {LIVE_ROWS}{condition} ORDER BY key"  # noqa: S608 - constants
    return database.execute(query, bounds)


def within(start: bytes, end: bytes | None) -> tuple[str, tuple[bytes, ...]]:
    """Return the clause that selects a range, and its parameters."""
    return (" WHERE key >= ?", (start,)) if end is None else (" WHERE key >= ? AND key < ?", (start, end))


def _insert(execute: Callable[..., sqlite3.Cursor], key: bytes, value: bytes, size: int) -> None:
    inserted = execute("INSERT INTO records VALUES (NULL, ?, ?, ?)", (key, checksum(key, value), value))
    inserted.execute("INSERT INTO keys VALUES (?, ?, ?)", (key, inserted.lastrowid, size))


def _write_head(database: sqlite3.Connection, head: Head) -> None:
    value = _HEAD.pack(head.cursor, head.quota.total_bytes, *head.quota.shares, *head.used)
    database.execute("REPLACE INTO head (rowid, checksum, value) VALUES (1, ?, ?)", (checksum(b"", value), value))
    database.commit()


def _newest_number(directory: Path) -> int:
    return max((int(match[1]) for match in map(_FILE_NAME.fullmatch, os.listdir(directory)) if match), default=0)
