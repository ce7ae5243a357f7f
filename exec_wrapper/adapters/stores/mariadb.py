"""A MariaDB database as a store. Changes are read from the binary log and applied with the `BINLOG` statement.

An update is a list of records: those of a state (see `mariadb_session`), and

    events   NAME  LAYOUT  FLAGS  IMAGE...            inserts, updates or deletes rows; fires no trigger
    drop     NAME                                     drops a table

It takes one of three forms:

1. Usually it is the net effect: the rows that are gone, then those that are new, with foreign keys not checked.
   Swapping the two gives the undo.
2. If a foreign key may have cascaded, it is the events in their logged order, so that the cascade happens again on
   the replica that applies them. The log does not contain the cascaded rows, so there is no undo.
3. After a schema change it also replaces the affected tables, rows included. There is no undo.

Counters move without an event (a rolled-back insert, INSERT IGNORE), so they are compared after every request.
"""

import base64
import os
import re
from contextlib import closing, contextmanager, suppress
from itertools import chain
from pathlib import Path
from typing import Any, Dict, Iterable, Iterator, List, Mapping, Optional, Set, Tuple

import pymysql

from exec_wrapper.adapters.dumps.mariadb import load_dump
from exec_wrapper.adapters.dumps.mariadb_script import portable
from exec_wrapper.adapters.stores import mariadb_binlog as binlog
from exec_wrapper.adapters.stores.fields import pack_fields, unpack_fields
from exec_wrapper.adapters.stores.file_tree import Exclusions, FileTree
from exec_wrapper.adapters.stores.mariadb_binlog import DELETE, UPDATE, WRITE, BinlogReader, Rows
from exec_wrapper.adapters.stores.mariadb_session import Cascades, Schema, Session, quote
from exec_wrapper.adapters.stores.sql_dumps import output_of
from exec_wrapper.adapters.stores.sql_records import batches, limit_schema_change, net_effect, number_repeats, text
from exec_wrapper.adapters.stores.store import Change, StoreError, UnsupportedChange

_KEEPS_ROWS = re.compile(rb"\s*(CREATE\s+(?!OR\s)|ANALYZE\s|OPTIMIZE\s|FLUSH\s)", re.IGNORECASE)
_FIRST_LITERAL = re.compile(rb"NULL|'(?:[^'\\]|\\.){0,60}'?", re.DOTALL)


def make_store(name: str, options: Mapping[str, Any]) -> "MariaDbStore":
    """Return the store that `sql_servers.mariadb_server` describes."""
    return MariaDbStore(name, options["socket"], options["database"], options["user"])


class MariaDbStore:
    """See `Store`. The server must run with the options of `sql_servers`."""

    def __init__(self, name: str, socket: str, database: str, user: str) -> None:
        self.name = name
        self._socket = socket
        self._database = database
        self._user = user
        self._connected: Optional[Session] = None
        self._log: Optional[BinlogReader] = None
        self._schema = Schema(b"", {}, [])
        self._cascades = Cascades(set(), {})
        self._counters: Dict[bytes, bytes] = {}
        self._statement_count = -1
        self._unordered: Set[bytes] = set()
        self._unsynced: Set[bytes] = set()
        """The tables that have changed since the last `flush`."""
        self._is_schema_unsynced = False

    def open(self) -> None:
        """See `Store`."""
        self.close()
        with self._errors():
            self._connected = Session(self._socket, self._database)
            self._start_capture()

    def close(self) -> None:
        """See `Store`."""
        if self._connected is not None:
            with suppress(pymysql.MySQLError):
                self._connected.close()
        self._connected = None

    def begin_request(self, seed: bytes) -> None:
        """Restore the canonical order of rows in tables that are not stored in key order."""
        with self._errors():
            if self._unordered:
                for table in self._unordered:
                    self._session.reorder(table)
                self._unsynced |= self._unordered
                self._unordered.clear()
                self._set_counters({})
                self.flush()  # Sorting has moved the rows to new files.

    def prevent_writes(self) -> None:
        """See `DatabaseStore`. The setting does not apply to `root`, and the service's account cannot change it."""
        with self._errors():
            # A reused thread adds microseconds to a time that it has seen before, as when a read is executed again.
            self._session.query(b"SET GLOBAL read_only = 1, GLOBAL thread_cache_size = 0")

    def allow_writes(self, disconnect: bool) -> bool:
        """See `DatabaseStore`."""
        with self._errors():
            if disconnect:
                self._session.disconnect_service()
            has_closed = self._session.activity()[0] > 1 and self._session.end_open_transactions()
            self._session.query(b"SET GLOBAL read_only = 0")
            return has_closed

    def capture(self) -> Change:
        """See `Store`. A transaction that is still open is rolled back and raises `UnsupportedChange`."""
        with self._errors():
            connection_count, statement_count = self._session.activity()
            if statement_count == self._statement_count:
                return Change(b"", b"")
            if connection_count > 1 and self._session.end_open_transactions():
                raise UnsupportedChange(
                    "the service left a transaction open in MariaDB database %s; it must commit or roll back before"
                    " a request ends" % self._database
                )
            change = self._read_change()
            self._statement_count = statement_count
            return change

    def apply(self, update: bytes) -> None:
        """See `Store`."""
        records = [unpack_fields(record) for record in unpack_fields(update)]
        with self._errors():
            self._apply_rows([_decode_rows(fields) for kind, *fields in records if kind == b"events"])
            counters = {fields[0]: fields[1] for kind, *fields in records if kind == b"counter"}
            if any(record[0] == b"schema" for record in records):
                self._replace_tables(records)
            self._set_counters(counters)

    def flush(self) -> None:
        """Make everything that was captured, applied or loaded survive a power cut, except rows in MEMORY tables."""
        if not (self._unsynced or self._is_schema_unsynced):
            return
        tables = self._schema.tables
        others = [name for name in self._unsynced & tables.keys() if b"\n) ENGINE=InnoDB" not in tables[name]]
        with self._errors():
            if others:
                self._session.query(b"FLUSH LOCAL TABLES " + b",".join(map(quote, others)))
            if others or self._is_schema_unsynced:
                self._sync_files()
            self._session.sync_redo_log()
        self._unsynced.clear()
        self._is_schema_unsynced = False

    def snapshot_records(self) -> Iterator[bytes]:
        """See `Store`."""
        with self._errors(), closing(Session(self._socket, self._database)) as session:
            schema = session.schema()
            yield from session.records(schema, schema.tables)

    def take_state(self, records: Iterator[bytes]) -> None:
        """See `Store`."""
        with self._errors():
            self._session.clear(self._database.encode())
            for record in records:
                kind, *fields = unpack_fields(record)
                self._session.write(kind, fields)
            self._start_capture()

    def describe_update(self, update: bytes) -> List[Tuple[str, bytes]]:
        """See `Store`. A row is named by its first column."""
        return list(self.describe_state(iter(unpack_fields(update))))

    def describe_state(self, records: Iterator[bytes]) -> Iterator[Tuple[str, bytes]]:
        """See `Store`."""
        return number_repeats(chain.from_iterable(map(_describe, records)))

    def dump(self, path: Path) -> None:
        """See `Store`."""
        options = ["--routines", "--hex-blob", "--skip-dump-date", "--order-by-primary", "--single-transaction"]
        with self._errors(), path.open("wb") as file:
            file.writelines(portable(output_of(self._client("mariadb-dump", "root", *options))))

    def load(self, path: Path) -> None:
        """See `Store`. The dump runs with the rights of the service's account."""
        with self._errors():
            self._session.clear(self._database.encode())
            load_dump(path, self._socket, self._database, self._user)
            self._start_capture()

    @property
    def _session(self) -> Session:
        if self._connected is None:
            raise StoreError("the store %s is not open" % self.name)
        return self._connected

    def _client(self, program: str, user: str, *options: str) -> List[str]:
        common = ["--no-defaults", "--default-character-set=utf8mb4", "--max-allowed-packet=1G"]
        return [program, *common, "--socket=" + self._socket, "--user=" + user, *options, self._database]

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (pymysql.MySQLError, OSError) as error:
            raise StoreError("MariaDB database %s: %s" % (self._database, error)) from error

    def _sync_files(self) -> None:
        """Sync the files of the database. The server does not sync MyISAM tables, and seldom syncs directories."""
        top, name = self._session.query(b"SELECT @@datadir, CAST(CONVERT(DATABASE() USING filename) AS BINARY)")[0]
        tree = FileTree(Path(os.fsdecode(top)), Exclusions(() if self._is_schema_unsynced else ["*.frm"]))
        tree.sync([*tree.children(name), name, b""])

    def _purge_logs(self, current: Path) -> None:
        """Delete the older files of the log. Crash recovery fails if the current file still refers to one."""
        directory = FileTree(current.parent, Exclusions(()))
        directory.sync([current.name.encode()])
        self._session.query(b"PURGE BINARY LOGS TO '%s'" % current.name.encode())
        directory.sync([current.name.encode()])

    def _start_capture(self) -> None:
        file, offset = self._session.query(b"SHOW MASTER STATUS")[0][:2]
        directory = Path(text(self._session.query(b"SELECT @@log_bin_basename")[0][0])).parent
        self._log = BinlogReader(directory / text(file), int(offset), self._database.encode())
        self._purge_logs(self._log.path)
        self._session.query(b"BINLOG '%s'" % base64.b64encode(self._log.format_description))
        self._unordered.clear()
        self._read_catalog()
        self._note_changed(self._schema.tables)

    def _read_catalog(self) -> None:
        self._is_schema_unsynced = True
        self._schema = self._session.schema()
        self._cascades = self._session.cascades()
        self._counters = self._session.counters()
        self._unordered &= self._schema.tables.keys()

    def _note_changed(self, tables: Iterable[bytes]) -> None:
        for table in tables:
            self._unsynced.add(table)
            definition = self._schema.tables.get(table)
            if definition and not (b"\n  PRIMARY KEY " in definition and b"\n) ENGINE=InnoDB" in definition):
                self._unordered.add(table)

    def _read_change(self) -> Change:
        assert self._log is not None
        file = self._log.path
        events = self._log.read()
        if self._log.path != file:
            self._purge_logs(self._log.path)
        rows = [event for event in events if isinstance(event, Rows)]
        statements = [event for event in events if isinstance(event, bytes)]
        if statements:
            return self._read_schema_change(statements, rows)
        before, self._counters = self._counters, self._session.counters()
        moved = [name for name in sorted(before) if self._counters[name] != before[name]]
        counters, old_counters = _counter_records(moved, self._counters), _counter_records(moved, before)
        self._note_changed({event.table for event in rows})
        if any(_may_cascade(event, self._cascades) for event in rows):
            return Change(pack_fields([*map(_encode_rows, rows), *counters]), None)
        forward, backward = _net_records(rows)
        return Change(pack_fields(forward + counters), pack_fields(backward + old_counters))

    def _read_schema_change(self, statements: List[bytes], rows: List[Rows]) -> Change:
        old, old_cascades, old_counters = self._schema, self._cascades, self._counters
        self._read_catalog()
        new = self._schema
        replaced = _affected_tables(old, new, statements)
        if any(_may_cascade(event, cascades) for event in rows for cascades in (old_cascades, self._cascades)):
            replaced |= {name for name, definition in new.tables.items() if b" FOREIGN KEY " in definition}
        kept = new.tables.keys() - replaced
        records = _net_records([event for event in rows if event.table in kept])[0]
        self._note_changed({event.table for event in rows})
        moved = [name for name in sorted(kept) if self._counters.get(name) != old_counters.get(name)]
        records += _counter_records(moved, self._counters)
        if replaced or old != new:
            drops = [pack_fields([b"drop", name]) for name in sorted((old.tables.keys() | replaced) - kept)]
            what = "tables " + ", ".join(map(text, sorted(replaced)))
            with closing(self._session.records(new, replaced)) as content:
                tables = drops + limit_schema_change(content, what)
            # An altered table can differ in hidden ways from one that is created from its definition.
            self._replace_tables([unpack_fields(record) for record in tables])
            records += tables
        return Change(pack_fields(records), None if records else b"")

    def _apply_rows(self, events: List[Rows]) -> None:
        if not events:
            return
        self._session.query(b"BEGIN")
        for rows in events:
            data = binlog.build_events(self._database.encode(), rows)
            self._session.query(b"BINLOG '%s'" % base64.b64encode(data))
        self._session.query(b"COMMIT")
        self._session.reset_settings()
        self._note_changed({rows.table for rows in events})

    def _replace_tables(self, records: List[List[bytes]]) -> None:
        for kind, *fields in records:
            if kind == b"drop":
                self._session.query(b"DROP TABLE IF EXISTS " + quote(fields[0]))
            elif kind != b"events":
                self._session.write(kind, fields)
        expected = self._counters
        self._read_catalog()
        self._counters = {name: expected.get(name, value) for name, value in self._counters.items()}
        self._note_changed(fields[0] for kind, *fields in records if kind == b"table")

    def _set_counters(self, changed: Dict[bytes, bytes]) -> None:
        self._counters.update(changed)
        for name, value in self._session.counters().items():
            if self._counters[name] != value:
                self._session.write(b"counter", [name, self._counters[name]])


def _affected_tables(old: Schema, new: Schema, statements: List[bytes]) -> Set[bytes]:
    """Return the tables whose definition changed, or that a statement which can change rows mentions.

    The second case covers TRUNCATE and RENAME, which can change a table's rows without changing its definition.
    """
    joined = b"\n".join(statement for statement in statements if not _KEEPS_ROWS.match(statement))
    return {
        name
        for name, definition in new.tables.items()
        if old.tables.get(name) != definition
        or re.search(rb"(?<![\w$])%s(?![\w$])" % re.escape(quote(name)[1:-1]), joined)
    }


def _may_cascade(rows: Rows, cascades: Cascades) -> bool:
    if not rows.checks_foreign_keys or rows.kind == WRITE:
        return False
    if rows.kind == DELETE:
        return rows.table in cascades.on_delete
    if rows.table not in cascades.on_update:
        return False
    columns, positions = binlog.parse_columns(rows.layout), cascades.on_update[rows.table]
    values = [binlog.split_image(columns, image)[0] for image in rows.images]
    keys = [[value for index, value in enumerate(row) if index in positions] for row in values]
    return keys[0::2] != keys[1::2]


def _net_records(events: List[Rows]) -> Tuple[List[bytes], List[bytes]]:
    """Return the records of the net effect, and those that undo it."""
    tables: Dict[Tuple[bytes, bytes], Tuple[List[bytes], List[bytes]]] = {}
    for table, layout, kind, _, images in events:
        removed, added = tables.setdefault((table, layout), ([], []))
        removed += images[0::2] if kind == UPDATE else images if kind == DELETE else []
        added += images[1::2] if kind == UPDATE else images if kind == WRITE else []
    forward: List[bytes] = []
    backward: List[bytes] = []
    for (table, layout), changes in sorted(tables.items()):
        gone, new = net_effect(*changes)
        for records, deleted, written in ((forward, gone, new), (backward, new, gone)):
            for kind, images in ((DELETE, deleted), (WRITE, written)):
                records += [_encode_rows(Rows(table, layout, kind, False, batch)) for batch in batches(images)]
    return forward, backward


def _counter_records(names: List[bytes], counters: Dict[bytes, bytes]) -> List[bytes]:
    return [pack_fields([b"counter", name, counters[name]]) for name in names]


def _encode_rows(rows: Rows) -> bytes:
    return pack_fields([b"events", rows.table, rows.layout, bytes([rows.kind, rows.checks_foreign_keys]), *rows.images])


def _decode_rows(fields: List[bytes]) -> Rows:
    table, layout, flags, *images = fields
    return Rows(table, layout, flags[0], bool(flags[1]), images)


def _describe(record: bytes) -> Iterator[Tuple[str, bytes]]:
    kind, *fields = unpack_fields(record)
    table = "table " + text(fields[0]) if fields else ""
    if kind == b"events":
        rows = _decode_rows(fields)
        columns = binlog.parse_columns(rows.layout)
        for image in rows.images[1::2] if rows.kind == UPDATE else rows.images:
            values = list(map(binlog.render_value, columns, binlog.split_image(columns, image)[0]))
            row = "old row" if rows.kind == DELETE else "row"
            yield "%s, %s %s" % (table, row, text(values[0][:60]).strip("'")), b",".join(values)
    elif kind == b"rows":
        for literals in fields[1:]:
            first = _FIRST_LITERAL.match(literals)
            yield "%s, row %s" % (table, text(first[0]).strip("'") if first else "?"), literals
    elif kind == b"objects":
        for object_kind, name, *definition in map(unpack_fields, fields):
            yield "%s %s" % (text(object_kind).lower(), text(name)), b" ".join(definition)
    elif kind == b"schema":
        yield "collation of the database", fields[0]
    else:
        part = {b"table": "definition", b"counter": "counter", b"drop": "dropped"}[kind]
        yield "%s, %s" % (table, part), b"".join(fields[1:])
