"""Looks for damage in the file of a record store. Each step has a new connection, and thus no cached pages."""

import os
import sqlite3
from collections.abc import Callable
from contextlib import closing
from typing import Any

from exec_wrapper.records.encoding import row_bytes
from exec_wrapper.records.table import BATCH_BYTES, BATCH_ROWS_MAX, Table, checksum, connect, read_head
from exec_wrapper.scrub.steps import Check, Damage

_EVICTED_BYTES = 8 << 20
_ROWS = """
SELECT id, key, value, checksum, keys.size, garbage.size
FROM records LEFT JOIN keys USING (key, id) LEFT JOIN garbage USING (id) WHERE id >= ? ORDER BY id
"""
_INDEX = "SELECT key, (SELECT key FROM records WHERE id = keys.id) FROM keys WHERE key >= ? ORDER BY key"
_NOT_DAMAGE = ("SQLITE_BUSY", "SQLITE_FULL", "SQLITE_CANTOPEN")

_Verdict = tuple[Any, int] | None
"""Where to continue, and the bytes that were read; None for damage."""


def check_table(table: Table) -> Check:
    """Verify the checksums of the head and of each row, and that the rows and their index match."""
    if not table.path.exists():
        raise Damage(f"{table.path} is missing")
    try:
        with closing(connect(table.path)) as database:
            database.execute("PRAGMA wal_checkpoint(PASSIVE)")
        for descriptor in table.descriptors:  # SQLite reads through the page cache, which would hide damage.
            for offset in range(0, os.fstat(descriptor).st_size, _EVICTED_BYTES):
                os.posix_fadvise(descriptor, offset, _EVICTED_BYTES, os.POSIX_FADV_DONTNEED)
                yield 0
        with closing(connect(table.path)) as database:
            read_head(database, table.path)
            ((last_id, last_key),) = database.execute("SELECT max(id), (SELECT max(key) FROM keys) FROM records")
        if (last_id, last_key) != (None, None):
            if not isinstance(last_id, int) or not isinstance(last_key, (bytes, type(None))):
                raise Damage(f"the index in {table.path} is damaged")
            yield from _walk(table, _ROWS, 0, last_id, _check_row)
            yield from _walk(table, _INDEX, b"", last_key or b"", _check_entry)
    except (sqlite3.DatabaseError, UnicodeDecodeError) as error:
        if getattr(error, "sqlite_errorname", "").startswith(_NOT_DAMAGE):
            raise
        raise Damage(f"SQLite cannot read {table.path}") from error  # Its own message may quote a value.


def _walk(table: Table, query: str, start: Any, last: Any, check: Callable[..., _Verdict]) -> Check:
    """Check batches up to `last`, so that the check ends even if rows are appended faster than it reads them."""
    while start <= last:
        size = count = 0
        with closing(connect(table.path)) as database, closing(database.execute(query, (start,))) as found:
            for row in found:
                verdict = check(*row)
                if verdict is None or verdict[0] <= start:
                    raise Damage(f"a row or its index entry in {table.path} is damaged")
                start, size, count = verdict[0], size + verdict[1], count + 1
                if size >= BATCH_BYTES or count == BATCH_ROWS_MAX:
                    break
        if not count:
            return
        yield size


def _check_row(row_id: int, key: object, value: object, stored: object, *sizes: object) -> _Verdict:
    """A row is listed with its size either in the index or in the garbage."""
    if not isinstance(key, bytes) or not isinstance(value, bytes) or stored != checksum(key, value):
        return None
    return (row_id + 1, len(key) + len(value)) if set(sizes) == {None, row_bytes(key, value)} else None


def _check_entry(key: object, key_of_row: object) -> _Verdict:
    """Check that an entry of the index leads to a row with the same key."""
    return (key + b"\0", len(key)) if isinstance(key, bytes) and key == key_of_row else None
