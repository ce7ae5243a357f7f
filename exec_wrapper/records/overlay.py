"""The updates that were tried or staged but are not committed, and the rows as a tried request sees them.

Everything is indexed by key and sequence number, so a request pays only for the updates of keys that it touches.
The values are in a scratch database that is never committed. It reaches the disk only when it outgrows its cache.

In `View`, `deleted_at` is the sequence number of the latest update that has deleted a key as part of a range, or 0.
Unless it is 0, the committed row and all earlier changes of that key are hidden.
"""

import heapq
import sqlite3
from bisect import bisect_left, bisect_right, insort
from collections.abc import Generator, Iterator
from contextlib import closing
from itertools import groupby
from operator import itemgetter

from exec_wrapper.errors import ProtocolError
from exec_wrapper.protocol.buckets import BUCKET_COUNT
from exec_wrapper.protocol.wire import OVERLAY_BYTES_MAX, OVERLAY_UPDATES_MAX
from exec_wrapper.records.encoding import Pair, Row, Update, row_bytes
from exec_wrapper.records.quota import Quota
from exec_wrapper.records.table import OVERLAY_NAME, Table, connect, within

# Sequence numbers are stored as big-endian bytes, because SQLite's integers are signed.
_SCHEMA = """
PRAGMA journal_mode = OFF;
PRAGMA synchronous = OFF;
PRAGMA secure_delete = OFF;
PRAGMA cache_size = -8192;
CREATE TABLE versions (key BLOB, sequence BLOB, value BLOB, UNIQUE (key, sequence));
CREATE INDEX by_sequence ON versions (sequence, key);
"""
_LATEST = "SELECT value FROM versions WHERE key = ? AND sequence BETWEEN ? AND ? ORDER BY sequence DESC LIMIT 1"


class Overlay:
    """The updates from a table's cursor on, each under its sequence number."""

    def __init__(self, table: Table) -> None:
        """Start without updates."""
        self.table = table
        self._path = table.path.with_name(OVERLAY_NAME)
        self._path.write_bytes(b"")
        self.database: sqlite3.Connection = connect(self._path)
        self.database.executescript(_SCHEMA)
        self.deletions = _Deletions()
        self._updates: dict[int, tuple[int, dict[int, int], Quota | None]] = {}
        """The size of each update, its used bytes by bucket, and its quota."""
        self._bytes = 0
        # Sorted sequence numbers: of all updates, of those with a quota, and of those with a bucket's used bytes.
        self._all: list[int] = []
        self._with_quota: list[int] = []
        self._with_used: list[list[int]] = [[] for _ in range(BUCKET_COUNT)]

    def begin(self, sequence: int) -> "View":
        """Return a view whose changes replace the update at `sequence`. Call `keep` or `remove` afterwards."""
        if sequence in self._updates:
            self.remove(sequence)
        return View(self, sequence)

    def latest(self) -> "Table | View":
        """Return the state with all updates, only for reading."""
        return View(self, self._all[-1] + 1) if self._all else self.table

    def keep(self, sequence: int, update: Update, update_bytes: int) -> None:
        """Keep a view's changes, which amount to `update`. Raises `ProtocolError` if the overlay is full."""
        if len(self._all) >= OVERLAY_UPDATES_MAX or self._bytes + update_bytes > OVERLAY_BYTES_MAX:
            self.remove(sequence)
            raise ProtocolError(
                f"the overlay is full with {len(self._all)} updates of {self._bytes} bytes; apply them first"
            )
        self._updates[sequence] = update_bytes, dict(update.used), update.quota
        self._bytes += update_bytes
        for index in self._indexes_of(sequence):
            insort(index, sequence)

    def remove(self, sequence: int) -> None:
        """Forget the changes at `sequence`."""
        self.database.execute("DELETE FROM versions WHERE sequence = ?", (_stored(sequence),))
        self.deletions.remove(sequence)
        if sequence in self._updates:
            for index in self._indexes_of(sequence):
                del index[bisect_left(index, sequence)]
            self._bytes -= self._updates.pop(sequence)[0]

    def trim(self, cursor: int) -> None:
        """Forget the updates below `cursor`."""
        for sequence in reversed(self._all[: bisect_left(self._all, cursor)]):
            self.remove(sequence)

    def quota_before(self, sequence: int) -> Quota:
        """Return the quota that the request `sequence` sees."""
        latest = _latest(self._with_quota, sequence - 1)
        return (self._updates[latest][2] if latest else None) or self.table.quota()

    def used_before(self, sequence: int, bucket: int) -> int:
        """Return the used bytes of a bucket that the request `sequence` sees."""
        latest = _latest(self._with_used[bucket], sequence - 1)
        return self._updates[latest][1][bucket] if latest else self.table.bucket_bytes(bucket)

    def close(self) -> None:
        """Delete the scratch database."""
        self.database.close()
        self._path.unlink(missing_ok=True)

    def _indexes_of(self, sequence: int) -> list[list[int]]:
        _, used, quota = self._updates[sequence]
        return [self._all, *([self._with_quota] if quota else []), *(self._with_used[bucket] for bucket in used)]


class View:
    """Stands in for the `Table` in one tried request.

    Reads see the table and the overlay's updates up to the request's sequence number. Writes form its own update.
    """

    def __init__(self, overlay: Overlay, sequence: int) -> None:
        """Use `Overlay.begin`."""
        self._overlay, self._sequence, self._stored = overlay, sequence, _stored(sequence)
        self._table, self._database, self._deletions = overlay.table, overlay.database, overlay.deletions

    def quota(self) -> Quota:
        return self._overlay.quota_before(self._sequence)

    def bucket_bytes(self, bucket: int) -> int:
        return self._overlay.used_before(self._sequence, bucket)

    def total_bytes(self) -> int:
        return sum(map(self.bucket_bytes, range(BUCKET_COUNT)))

    def get(self, key: bytes) -> bytes | None:
        deleted_at = self._deletions.latest(key, self._sequence)
        for (value,) in self._version(key, deleted_at):
            return value
        return None if deleted_at else self._table.get(key)

    def key_bytes(self, key: bytes) -> int | None:
        deleted_at = self._deletions.latest(key, self._sequence)
        for (value,) in self._version(key, deleted_at):
            return None if value is None else row_bytes(key, value)
        return None if deleted_at else self._table.key_bytes(key)

    def scan(self, start: bytes, end: bytes | None) -> Generator[Row, None, None]:
        for first, last, deleted_at in self._deletions.pieces(start, end, self._sequence):
            with closing(self._table.scan(first, last)) as committed:
                changed = self._changes(first, last, deleted_at)
                merged = changed if deleted_at else heapq.merge(changed, committed, key=itemgetter(0))
                for _, versions in groupby(merged, itemgetter(0)):
                    key, value = next(versions)  # The merge is stable, so a change precedes the committed row.
                    if value is not None:
                        yield key, value

    def count(self, start: bytes, end: bytes | None) -> int:
        total = 0
        for first, last, deleted_at in self._deletions.pieces(start, end, self._sequence):
            total += 0 if deleted_at else self._table.count(first, last)
            for key, value in self._changes(first, last, deleted_at):
                was_counted = not deleted_at and self._table.key_bytes(key) is not None
                total += (value is not None) - was_counted
        return total

    def range_bytes(self, start: bytes, end: bytes | None) -> int:
        total = 0
        for first, last, deleted_at in self._deletions.pieces(start, end, self._sequence):
            total += 0 if deleted_at else self._table.range_bytes(first, last)
            for key, value in self._changes(first, last, deleted_at):
                total += 0 if value is None else row_bytes(key, value)
                total -= 0 if deleted_at else self._table.key_bytes(key) or 0
        return total

    def write(self, key: bytes, value: bytes | None) -> None:
        self._database.execute("REPLACE INTO versions VALUES (?, ?, ?)", (key, self._stored, value))

    def delete_range(self, start: bytes, end: bytes | None) -> None:
        condition, bounds = within(start, end)
        query = f"DELETE FROM versions INDEXED BY by_sequence{condition} AND sequence = ?"  # noqa: S608 - a constant
        self._database.execute(query, (*bounds, self._stored))
        self._deletions.add(start, end, self._sequence)

    def roll_back(self) -> None:
        self._overlay.remove(self._sequence)

    def _version(self, key: bytes, deleted_at: int) -> list[tuple[bytes | None]]:
        """Return the latest change of a key, if there is one. An update's values apply after its ranges."""
        return self._database.execute(_LATEST, (key, _stored(deleted_at), self._stored)).fetchall()

    def _changes(self, start: bytes, end: bytes | None, deleted_at: int) -> Iterator[Pair]:
        while True:
            ((key,),) = self._database.execute("SELECT min(key) FROM versions WHERE key >= ?", (start,))
            if key is None or (end is not None and key >= end):
                return
            for (value,) in self._version(key, deleted_at):
                yield key, value
            start = key + b"\0"


class _Deletions:
    """The deleted ranges. Their bounds cut the keys into pieces, and each piece lists the updates that delete it."""

    def __init__(self) -> None:
        self._starts = [b""]
        self._sequences: list[list[int]] = [[]]
        self._ranges: dict[int, list[Pair]] = {}

    def add(self, start: bytes, end: bytes | None, sequence: int) -> None:
        if end is None or start < end:
            self._ranges.setdefault(sequence, []).append((start, end))
            for index in self._cut_out(start, end):
                insort(self._sequences[index], sequence)

    def remove(self, sequence: int) -> None:
        for bounds in self._ranges.pop(sequence, ()):
            pieces = self._cut_out(*bounds)
            for index in pieces:
                del self._sequences[index][bisect_left(self._sequences[index], sequence)]
            for index in (pieces.stop, pieces.start):  # Join neighbors that have become equal.
                if 0 < index < len(self._starts) and self._sequences[index] == self._sequences[index - 1]:
                    del self._starts[index], self._sequences[index]

    def latest(self, key: bytes, up_to: int) -> int:
        """Return the number of the latest update that deletes `key` with a range, or 0."""
        return _latest(self._sequences[bisect_right(self._starts, key) - 1], up_to)

    def pieces(self, start: bytes, end: bytes | None, up_to: int) -> Iterator[tuple[bytes, bytes | None, int]]:
        """Yield the bounds of each piece of a range, and what `latest` returns for its keys."""
        index = bisect_right(self._starts, start)
        while index < len(self._starts) and (end is None or self._starts[index] < end):
            yield start, self._starts[index], self.latest(start, up_to)
            start, index = self._starts[index], index + 1
        yield start, end, self.latest(start, up_to)

    def _cut_out(self, start: bytes, end: bytes | None) -> range:
        """Make pieces start at both bounds of a range, and return the indexes of the pieces inside it."""
        return range(self._cut(start), len(self._starts) if end is None else self._cut(end))

    def _cut(self, key: bytes) -> int:
        """Make a piece start at `key`, and return its index."""
        index = bisect_left(self._starts, key)
        if self._starts[index : index + 1] != [key]:
            self._starts.insert(index, key)
            self._sequences.insert(index, list(self._sequences[index - 1]))
        return index


def _latest(sequences: list[int], up_to: int) -> int:
    index = bisect_right(sequences, up_to)
    return sequences[index - 1] if index else 0


def _stored(sequence: int) -> bytes:
    return sequence.to_bytes(8, "big")
