"""A PostgreSQL database as a store. Triggers log the changed rows, including cascaded ones.

A snapshot is a `schema` record followed by `rows` and `sequence` records. An update is a list of records:

    schema    SQL              replaces everything with these definitions, from `pg_dump --schema-only`
    delete    NAME  ROW...     deletes rows, given in their text form
    rows      NAME  ROW...     inserts rows
    sequence  NAME  VALUE      sets a sequence

An update is the net effect of a request, so swapping `delete` and `rows` yields the undo. After a schema change the
update is the whole state, and there is no undo.

A query without a complete ORDER BY returns rows in their physical order, which depends on the table's history: it
differs between a replica that executed requests, one that applied updates, and one that loaded a snapshot. A changed
table is therefore rewritten in key order before the next request, unless it is larger than `REORDERED_TABLE_BYTES_MAX`.
"""

import re
from contextlib import closing, contextmanager
from itertools import chain
from pathlib import Path
from typing import Any, Dict, Generator, Iterable, Iterator, List, Mapping, Optional, Set, Tuple

import psycopg2

from exec_wrapper.adapters.stores.fields import pack_fields, unpack_fields
from exec_wrapper.adapters.stores.postgresql_session import Session
from exec_wrapper.adapters.stores.sql_dumps import feed, output_of, portable_postgresql_dump, read_dump
from exec_wrapper.adapters.stores.sql_records import (
    batches,
    limit_schema_change,
    net_effect,
    number_repeats,
    spooled,
    text,
)
from exec_wrapper.adapters.stores.sql_servers import POSTGRESQL_PROGRAMS
from exec_wrapper.adapters.stores.store import Change, StoreError, UnsupportedChange

_OWN_TRIGGER = re.compile(
    rb"--\n-- Name: [^\n]*spare_capture_\w+; Type: (?:EVENT )?TRIGGER;[^\n]*\n--\n\n[^;]*spare_capture\.log_\w+\(\);\n+"
)
_VARYING_LINE = re.compile(rb"^(\\(un)?restrict \w+|-- Dumped (from|by) [^\n]* version [^\n]*)\n+", re.MULTILINE)
_CLUSTER_MARK = re.compile(rb"^ALTER TABLE [^\n]* CLUSTER ON [^\n]*;\n\n?", re.MULTILINE)
_CLOSING_LINE = b"-- PostgreSQL database dump complete\n"
_FIRST_VALUE = re.compile(rb'\("?([^,")]{0,60})')


def make_store(name: str, options: Mapping[str, Any]) -> "PostgreSqlStore":
    """Return the store that `sql_servers.postgresql_server` describes."""
    return PostgreSqlStore(name, options["socket_directory"], options["database"], options["user"])


class PostgreSqlStore:
    """See `Store`. The server must run with the settings of `sql_servers`."""

    def __init__(self, name: str, socket_directory: str, database: str, user: str) -> None:
        self.name = name
        self._socket_directory = socket_directory
        self._database = database
        self._user = user
        self._connected: Optional[Session] = None
        self._sequences: Dict[str, str] = {}
        self._position = ""
        self._restored_schema: Optional[bytes] = None
        self._printed_schema: Dict[bytes, bytes] = {}
        self._unordered: Set[str] = set()

    def open(self) -> None:
        """See `Store`."""
        self.close()
        with self._errors():
            self._connected = Session(self._socket_directory, self._database)
            self._restored_schema = None
            self._session.install()
            self._session.read_catalog()
            if self._session.tables and self._session.query("TABLE spare_capture.schema_changes LIMIT 1"):
                self._normalize()
            else:
                self._start_capture()

    def close(self) -> None:
        """See `Store`."""
        if self._connected is not None:
            self._connected.close()
        self._connected = None

    def begin_request(self, seed: bytes) -> None:
        """Restore the canonical order of rows. `random()` needs no seed: it draws from the shim's stream."""
        with self._errors():
            while self._unordered:
                self._session.reorder(self._unordered.pop())

    def prevent_writes(self) -> None:
        """See `DatabaseStore`. The shim does all of it, because a session can override the server's settings."""

    def allow_writes(self, disconnect: bool) -> bool:
        """See `DatabaseStore`."""
        with self._errors():
            if disconnect:
                self._session.disconnect_service()
            return self._session.poll()[0] and self._session.end_open_transactions()

    def capture(self) -> Change:
        """See `Store`. A transaction that is still open is rolled back and raises `UnsupportedChange`."""
        with self._errors():
            is_open, position = self._poll()
            if is_open and self._session.end_open_transactions():
                raise UnsupportedChange(
                    "the service left a transaction open in PostgreSQL database %s; it must commit or roll back"
                    " before a request ends" % self._database
                )
            if position == self._position and not is_open:
                return Change(b"", b"")
            self._position = position
            commands = sorted({row[0] for row in self._session.query("TABLE spare_capture.schema_changes")})
            return self._read_schema_change(commands) if commands else self._read_change()

    def apply(self, update: bytes) -> None:
        """See `Store`."""
        records = unpack_fields(update)
        if records and unpack_fields(records[0])[0] == b"schema":
            self.take_state(iter(records))
            return
        with self._errors():
            self._session.query("BEGIN")
            self._write(records)
            self._session.query("COMMIT")

    def flush(self) -> None:
        """Make everything that is committed survive a power cut, except the rows of unlogged tables."""
        with self._errors():
            # A synchronous commit syncs the log up to its own record, but only if its transaction has written to it.
            self._session.query("SET LOCAL synchronous_commit = on; SELECT pg_logical_emit_message(true, 'spare', '')")

    def snapshot_records(self) -> Generator[bytes, None, None]:
        """See `Store`."""
        with self._errors(), closing(Session(self._socket_directory, self._database)) as session:
            session.read_catalog()
            yield pack_fields([b"schema", self._schema(session)])
            for name in session.tables:
                yield from _row_records(b"rows", name, session.read_rows(name))
            yield from _sequence_records(session.sequences())

    def take_state(self, records: Iterator[bytes]) -> None:
        """See `Store`."""
        with self._errors():
            self._restored_schema = None
            self._session.clear()
            self._write(records)
            self._start_capture()

    def describe_update(self, update: bytes) -> List[Tuple[str, bytes]]:
        """See `Store`. A row is named by its first column."""
        return list(self.describe_state(iter(unpack_fields(update))))

    def describe_state(self, records: Iterator[bytes]) -> Iterator[Tuple[str, bytes]]:
        """See `Store`."""
        return number_repeats(chain.from_iterable(map(_describe, records)))

    def dump(self, path: Path) -> None:
        """See `Store`. The store need not be open."""
        with self._errors(), path.open("wb") as file:
            # Only the last section keeps its closing line, by which `load` recognizes a complete dump.
            file.write(self._definitions("--section=pre-data").replace(_CLOSING_LINE, b""))
            file.writelines(portable_postgresql_dump(output_of(self._pg_dump("--section=data")), _CLOSING_LINE))
            file.write(self._definitions("--section=post-data"))

    def load(self, path: Path) -> None:
        """See `Store`. The dump is plain, compressed with gzip, or in custom format. It runs as the service."""
        with self._errors():
            with closing(read_dump(path)) as start:
                is_archive = next(start, b"").startswith(b"PGDMP")
            restore = [POSTGRESQL_PROGRAMS + "/pg_restore", "--file=-", str(path.absolute())]
            lines = portable_postgresql_dump(output_of(restore) if is_archive else read_dump(path))
            self._restored_schema = None
            self._session.clear()
            feed(self._client("psql", self._user, "--no-psqlrc", "--quiet", "--set=ON_ERROR_STOP=1"), lines)
            self._normalize()

    @property
    def _session(self) -> Session:
        if self._connected is None:
            raise StoreError("the store %s is not open" % self.name)
        return self._connected

    def _client(self, program: str, user: str, *options: str) -> List[str]:
        address = ["--host=" + self._socket_directory, "--username=" + user, "--dbname=" + self._database]
        return ["%s/%s" % (POSTGRESQL_PROGRAMS, program), *address, *options]

    def _pg_dump(self, part: str) -> List[str]:
        options = ("--no-owner", "--no-privileges", "--exclude-schema=spare_capture", "--encoding=UTF8")
        return self._client("pg_dump", "root", *options, part)

    def _schema(self, session: Session) -> bytes:
        """Return the schema. It is cached until it changes: `pg_dump` is slower than reading a small site's rows."""
        if self._restored_schema is None or session.query("TABLE spare_capture.schema_changes LIMIT 1"):
            return self._definitions("--schema-only")
        if self._restored_schema not in self._printed_schema:
            self._printed_schema = {self._restored_schema: self._definitions("--schema-only")}
        return self._printed_schema[self._restored_schema]

    def _definitions(self, part: str) -> bytes:
        script = b"".join(output_of(self._pg_dump(part)))
        for pattern in (_OWN_TRIGGER, _VARYING_LINE, _CLUSTER_MARK):
            script = pattern.sub(b"", script)
        return script

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (psycopg2.Error, OSError) as error:
            # Keep only the first line: the others quote rows, which may contain users' secrets.
            raise StoreError("PostgreSQL database %s: %s" % (self._database, str(error).split("\n")[0])) from error

    def _poll(self) -> Tuple[bool, str]:
        try:
            return self._session.poll()
        except psycopg2.Error:  # The service has dropped a sequence that the poll reads.
            self._session.read_catalog()
            return self._session.poll()

    def _normalize(self) -> None:
        """Reload the database from its own snapshot.

        The server prints some definitions (for example CHECK constraints with lists) differently once they have been
        restored from their printed form. Without this step, a replica that loaded the snapshot would later produce a
        different snapshot than its donor.
        """
        with spooled(self.snapshot_records()) as records:
            self.take_state(records)

    def _start_capture(self) -> None:
        self._session.read_catalog()
        self._session.watch_tables()
        self._sequences = self._session.sequences()
        self._position = ""
        self._unordered = set(self._session.tables)

    def _read_change(self) -> Change:
        changes: Dict[int, Tuple[List[bytes], List[bytes]]] = {}
        for oid, is_new, image in self._session.query("DELETE FROM spare_capture.changed_rows RETURNING *"):
            changes.setdefault(oid, ([], []))[is_new].append(image.encode())
        forward: List[bytes] = []
        backward: List[bytes] = []
        for name, table in self._session.tables.items():
            if table.oid in changes:
                self._unordered.add(name)
                gone, new = net_effect(*changes[table.oid])
                forward += [*_row_records(b"delete", name, gone), *_row_records(b"rows", name, new)]
                backward += [*_row_records(b"delete", name, new), *_row_records(b"rows", name, gone)]
        before, self._sequences = self._sequences, self._session.sequences()
        moved = [name for name in before if self._sequences[name] != before[name]]
        forward += _sequence_records({name: self._sequences[name] for name in moved})
        backward += _sequence_records({name: before[name] for name in moved})
        return Change(pack_fields(forward), pack_fields(backward))

    def _read_schema_change(self, commands: List[str]) -> Change:
        with closing(self.snapshot_records()) as state:
            records = limit_schema_change(state, ", ".join(commands[:5]))
        self.take_state(iter(records))  # See `_normalize` for the reason.
        return Change(pack_fields(records), None)

    def _write(self, records: Iterable[bytes]) -> None:
        for kind, subject, *values in map(unpack_fields, records):
            name = subject.decode()
            if kind == b"schema":
                self._session.create_schema(name, self._user)
                self._restored_schema = subject
            elif kind == b"sequence":
                self._sequences[name] = values[0].decode()
                self._session.set_sequence(name, self._sequences[name])
            elif kind in (b"rows", b"delete"):
                (self._session.insert if kind == b"rows" else self._session.delete)(name, values)
                self._unordered.add(name)
            else:
                raise StoreError("a PostgreSQL record has the unknown kind %r" % kind[:20])


def _row_records(kind: bytes, name: str, rows: Iterable[bytes]) -> Iterator[bytes]:
    return (pack_fields([kind, name.encode(), *batch]) for batch in batches(rows))


def _sequence_records(values: Dict[str, str]) -> List[bytes]:
    return [pack_fields([b"sequence", name.encode(), value.encode()]) for name, value in values.items()]


def _describe(record: bytes) -> Iterator[Tuple[str, bytes]]:
    kind, subject, *values = unpack_fields(record)
    if kind == b"schema":
        yield "schema", subject
    elif kind == b"sequence":
        yield "sequence " + text(subject), values[0]
    else:
        for row in values:
            first = _FIRST_VALUE.match(row)
            age = "old row" if kind == b"delete" else "row"
            yield "table %s, %s %s" % (text(subject), age, text(first[1]) if first else "?"), row
