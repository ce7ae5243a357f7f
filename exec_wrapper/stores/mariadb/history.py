"""What has happened to a MariaDB database since each of its marks, in a form that survives a crash.

A *mark* is an earlier content to which a start can return; see `ResumableStore`. The history consists of the binary log
and of the table `mysql.spare_history`.

Invariant: no change of a row is on disk before its record.

- The service's changes are in the binary log, which the server syncs before InnoDB commits.
- The store's own changes are not logged. It first inserts each update into a table, with its position in the binary
  log. After a crash, InnoDB has a prefix of its commits. The table must be flushed before the service writes again.
  Otherwise a crash could keep only the service's record, whose old row would be taken for the row at the mark.

A crash can lose a change and keep its record, so the records do not say what the database holds. They do name every
primary key that may have changed, and the first record of a key shows what it held at the mark. Overwriting those keys
therefore restores the content at the mark, whichever changes have survived, and it can be repeated after another crash.

The server logs a schema change only after making it. The table therefore also holds a fingerprint of the definitions
and of InnoDB's table ids, which `TRUNCATE` changes.
"""

import os
import re
from collections.abc import Iterator
from typing import NamedTuple

from exec_wrapper.stores.fields import pack_fields, unpack_fields
from exec_wrapper.stores.labels import decode_mariadb_rows
from exec_wrapper.stores.mariadb.binlog import DELETE, UPDATE, Event, Rows, parse_columns, split_image
from exec_wrapper.stores.mariadb.catalog import ForeignKeys, Schema
from exec_wrapper.stores.mariadb.connection import Connection
from exec_wrapper.stores.mariadb.events import may_cascade
from exec_wrapper.stores.sql_records import text
from exec_wrapper.stores.store import CannotResume

_TABLE = b"mysql.spare_history"
_COLUMNS = b"id bigint AUTO_INCREMENT PRIMARY KEY, kind char(16), log_position bigint, content longblob"
_MARK, _UPDATE, _FINGERPRINT = b"mark", b"update", b"fingerprint"
_SETS_COUNTER = re.compile(rb"ALTER TABLE (`[^`]*`)+ AUTO_INCREMENT = \d+(, ALGORITHM=NOCOPY)?")
"""How the store sets a counter. If a crash interrupts that, the server's recovery logs it in spite of `sql_log_bin`."""


class Past(NamedTuple):
    """The history from one mark on."""

    counters: dict[bytes, bytes]
    """The counters at the mark."""
    fingerprint: bytes
    """The latest fingerprint that was recorded since the mark."""
    events: list[Event]


class Versions(NamedTuple):
    """The rows of one table whose keys occur in some events."""

    table: bytes
    layout: bytes
    touched: list[bytes]
    """One image for each key."""
    first: list[bytes]
    """The rows with those keys before the events."""
    last: list[bytes]
    """The rows with those keys after the events."""


class History:
    """The history table. It records nothing without a mark. A position is a `BinlogReader.position`."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        connection.query(b"CREATE TABLE IF NOT EXISTS %s (%s) ENGINE=InnoDB" % (_TABLE, _COLUMNS))
        self.oldest_position = self._read_oldest_position()
        """From where the binary log is needed; None if there is no mark."""

    def mark(self, position: int, counters: dict[bytes, bytes], fingerprint: bytes) -> str:
        """Add a mark, and make all commits durable. A random token tells it from the marks of other databases."""
        token = os.urandom(16).hex()
        self.oldest_position = self.oldest_position or position
        self._add(_MARK, position, pack_fields([token.encode(), *map(pack_fields, counters.items())]))
        number = int(self._connection.query(b"SELECT LAST_INSERT_ID()")[0][0])
        self.add_fingerprint(position, fingerprint)
        self._connection.sync_redo_log()
        return f"{number} {token}"

    def add_update(self, position: int, update: bytes) -> None:
        """Record an update that is about to be applied."""
        self._add(_UPDATE, position, update)

    def add_fingerprint(self, position: int, fingerprint: bytes) -> None:
        """Record that the store has moved rows to new storage without changing them."""
        self._add(_FINGERPRINT, position, fingerprint)

    def release_before(self, mark: str) -> None:
        """Forget the earlier marks."""
        self._connection.query(b"DELETE FROM %s WHERE id < %d" % (_TABLE, int(mark.split()[0])))
        self.oldest_position = self._read_oldest_position()

    def clear(self) -> None:
        """Forget all marks, durably. Call this before a change that the history cannot describe."""
        if self.oldest_position is not None:
            self._connection.query(b"DELETE FROM " + _TABLE)
            self._connection.sync_redo_log()
            self.oldest_position = None

    def since(self, mark: str) -> Past:
        """Return what has happened since a mark, by merging the table with the binary log."""
        number, token = mark.encode().split()
        query = b"SELECT kind, log_position, content FROM %s WHERE id >= %d ORDER BY id" % (_TABLE, int(number))
        rows = self._connection.query(query)
        if not rows or rows[0][0] != _MARK or unpack_fields(rows[0][2])[0] != token:
            raise CannotResume("MariaDB's tables were replaced after the last sync")
        counters = {fields[0]: fields[1] for fields in map(unpack_fields, unpack_fields(rows[0][2])[1:])}
        log = self._connection.follow_log(self._connection.database)
        end, start, fingerprint = log.position, int(rows[0][1]), b""
        events: list[Event] = []
        for kind, position, content in rows:
            if kind == _FINGERPRINT:
                fingerprint = content
            elif kind == _UPDATE:
                events += log.read_between(start, int(position))
                start = int(position)
                records = map(unpack_fields, unpack_fields(content))
                events += [decode_mariadb_rows(fields[1:]) for fields in records if fields[0] == b"events"]
        return Past(counters, fingerprint, events + log.read_between(start, end))

    def _add(self, kind: bytes, position: int, content: bytes) -> None:
        if self.oldest_position is not None:
            values = b"NULL, '%s', %d, x'%s'" % (kind, position, content.hex().encode())
            self._connection.query(b"INSERT INTO %s VALUES (%s)" % (_TABLE, values))

    def _read_oldest_position(self) -> int | None:
        rows = self._connection.query(b"SELECT log_position FROM %s ORDER BY id LIMIT 1" % _TABLE)
        return int(rows[0][0]) if rows else None


def row_versions(events: list[Event], schema: Schema, keys: ForeignKeys) -> Iterator[Versions]:
    """Yield the versions of each changed table.

    Raises:
        CannotResume: the events do not show every changed row in full, or no primary key identifies it.
    """
    by_table: dict[tuple[bytes, bytes], list[Rows]] = {}
    for event in events:
        if not isinstance(event, Rows):
            if _SETS_COUNTER.fullmatch(event):
                continue
            raise CannotResume("MariaDB has logged a schema change since the last sync")
        table = schema.tables.get(event.table)
        is_plain = table and table.primary_key and not any(column.expression for column in table.columns)
        if not is_plain or not event.images or may_cascade(event, keys):
            raise CannotResume(f"a change of table {text(event.table)} since the last sync cannot be undone")
        by_table.setdefault((event.table, event.layout), []).append(event)
    for (name, layout), changes in by_table.items():
        table = schema.tables[name]
        key = [index for index, column in enumerate(table.columns) if column.name in table.primary_key]
        yield _versions(name, layout, key, changes)


def _versions(name: bytes, layout: bytes, key_positions: list[int], events: list[Rows]) -> Versions:
    columns, versions = parse_columns(layout), Versions(name, layout, [], [], [])
    latest: dict[tuple[bytes | None, ...], bytes] = {}
    for event in events:
        for index, image in enumerate(event.images):
            is_removed = event.kind == DELETE or (event.kind == UPDATE and index % 2 == 0)
            values = split_image(columns, image)[0]
            key = tuple(values[position] for position in key_positions)
            if key not in latest:
                versions.touched.append(image)
                if is_removed:
                    versions.first.append(image)
            latest[key] = b"" if is_removed else image
    versions.last.extend(filter(None, latest.values()))
    return versions
