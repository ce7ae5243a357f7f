"""A PostgreSQL database as a store. Triggers log the changed rows, including cascaded ones.

A snapshot is a `schema` record followed by `rows` and `sequence` records. An update is a list of records:

    schema    SQL              replaces everything with these definitions; see `postgresql.schema`
    delete    NAME  ROW...     deletes rows, given in their text form
    rows      NAME  ROW...     inserts rows
    sequence  NAME  VALUE      sets a sequence

An update is the net effect of a request, so swapping `delete` and `rows` yields the undo. A schema change has no
undo. Its update is the whole state if that is small, and otherwise a `postgresql.migration`. Rows are written without
being judged again; see `postgresql.catalog`.
Before it returns an update, `capture` reads back whatever might not load: a new schema, and values of unusual types.

A query without a complete ORDER BY returns rows in their physical order, which depends on the table's history: it
differs between a replica that executed requests, one that applied updates, and one that loaded a snapshot. A changed
table is therefore rewritten in key order before the next request, unless it is larger than `REORDERED_TABLE_BYTES_MAX`.
"""

import string
import tempfile
from contextlib import closing, contextmanager
from functools import partial
from itertools import chain, groupby
from pathlib import Path
from typing import Any, Callable, Container, Dict, Generator, Iterable, Iterator, List, Mapping, Optional, Set, Tuple

import psycopg2

from exec_wrapper.protocol.wire import FRAME_BYTES_MAX
from exec_wrapper.scrub.steps import Check
from exec_wrapper.stores.fields import pack_fields, unpack_fields
from exec_wrapper.stores.journal import JournalError
from exec_wrapper.stores.labels import describe_postgresql
from exec_wrapper.stores.postgresql.catalog import Table
from exec_wrapper.stores.postgresql.check import check_postgresql
from exec_wrapper.stores.postgresql.dump import load_dump
from exec_wrapper.stores.postgresql.history import History
from exec_wrapper.stores.postgresql.indexes import require_indexable
from exec_wrapper.stores.postgresql.migration import Migration, guess_plan, is_migration, migrate
from exec_wrapper.stores.postgresql.schema import (
    print_dump,
    print_schema,
    require_restorable,
    reveal_own_objects,
)
from exec_wrapper.stores.postgresql.session import Session, pin_settings
from exec_wrapper.stores.sql_records import (
    SCHEMA_CHANGE_BYTES_MAX,
    OutdatedDatabase,
    Records,
    Spool,
    batches,
    limit_schema_change,
    net_effect,
    require_fit,
    spooled,
)
from exec_wrapper.stores.sql_servers import POSTGRESQL_PROGRAMS
from exec_wrapper.stores.store import CannotResume, Change, StoreError, UndoneChange, UnsupportedChange

_SURVIVES_CRASH = """
    SELECT current_setting('fsync')::boolean AND current_setting('full_page_writes')::boolean
    AND NOT EXISTS (SELECT FROM pg_class WHERE relpersistence = 'u' AND relkind = 'r'
                    AND relnamespace <> 'spare_capture'::regnamespace)
"""
_RELOADS_MAX = 4
"""How often a new schema is printed and loaded again until its text stays the same. Usually once is enough."""
Effect = Tuple[str, List[bytes], List[bytes]]
"""A table, its rows that are gone, and those that are new."""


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
        self._connected: Optional[Tuple[Session, History]] = None
        self._sequences: Dict[str, str] = {}
        self._position = ""
        self._fingerprint = ""
        self._restored_schema: Optional[bytes] = None
        self._printed_schema: Dict[bytes, bytes] = {}
        self._unordered: Set[str] = set()
        self._watched_tables: Dict[str, Table] = {}
        self._journal: Optional[Records] = None
        self._spool_directory: Optional[Path] = None
        self._update_bytes_max = FRAME_BYTES_MAX

    def use_journal(self, records: Records, directory: Path) -> None:
        """See `MigratingStore`."""
        self._journal, self._spool_directory = records, directory

    def is_migration(self, update: bytes) -> bool:
        """See `MigratingStore`."""
        return is_migration(update)

    def limit_updates(self, bytes_max: int) -> None:
        """See `LimitedStore`."""
        self._update_bytes_max = bytes_max

    def open(self) -> None:
        """See `Store`."""
        with self._errors():
            self._connect()
            self._history.clear()
            if self._session.tables and self._session.schema_changes()[0]:
                self._normalize()
            else:
                self._start_capture()

    def resume(self, mark: str, keep: Optional[Callable[[str], None]]) -> None:
        """See `ResumableStore`. All sequences are set, because a crash advances or resets them."""
        with self._errors():
            self._connect()
            past = self._history.since(mark)
            is_outdated = mark.split()[2:] != [self._session.version]
            commands, fingerprint = self._session.schema_changes()
            # A fingerprint begins with the number of relations, and `install` has added some to an older database.
            ignored = string.digits if is_outdated else ""
            if commands or fingerprint.lstrip(ignored) != past.fingerprint.lstrip(ignored):
                raise CannotResume("the schema of PostgreSQL has changed since the last sync")
            self._start_capture()
            changed = {name: table.oid for name, table in self._session.tables.items() if table.oid in past.rows}
            redo, undo = self._row_changes((name, *net_effect(*past.rows[oid])) for name, oid in changed.items())
            if keep is not None:
                latest = self._history.mark(self._sequences, self._fingerprint)
                self.apply(pack_fields(undo + redo))  # Proves that the way back works, and changes nothing.
                self.flush()
                keep(latest)
            self.apply(pack_fields(undo + _sequence_records(past.sequences)))
            if is_outdated:
                raise OutdatedDatabase("another release has set up PostgreSQL")

    def mark(self) -> Optional[str]:
        """See `ResumableStore`."""
        with self._errors():
            if not self._session.query(_SURVIVES_CRASH)[0][0]:
                self._history.clear()
                return None
            mark = self._history.mark(self._sequences, self._fingerprint)
        self.flush()
        return mark

    def release_before(self, mark: str) -> None:
        """See `ResumableStore`."""
        with self._errors():
            self._history.release_before(mark)

    def close(self) -> None:
        """See `Store`."""
        if self._connected is not None:
            self._session.close()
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
            commands = self._schema_changes(self._session)
            return self._read_schema_change(", ".join(commands[:5])) if commands else self._read_change()

    def apply(self, update: bytes) -> None:
        """See `Store`."""
        records = unpack_fields(update)
        if records and unpack_fields(records[0])[0] == b"schema":
            self.take_state(iter(records))
            return
        if is_migration(update):
            with self._errors(), self._spool() as spool, closing(self.snapshot_records()) as snapshot:
                self.take_state(spool.add(migrate(snapshot, records))())
            return
        fields = [unpack_fields(record) for record in records]
        tables = [subject.decode() for kind, subject, *_ in fields if kind in (b"rows", b"delete")]
        with self._errors(), self._session.transaction(), self._session.suspended(tables):
            late = {name.encode() for name in tables if self._session.tables[name].calls_functions}
            self._write(sorted(fields, key=lambda one: one[1] in late))  # The functions may read the other tables.
            for kind, subject, *rows in fields:
                if kind != b"sequence":
                    self._history.add(self._session.tables[subject.decode()].oid, kind == b"rows", rows)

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
        """See `Store`. This is one transaction, so the previous content survives a failure or a power cut."""
        fields = map(unpack_fields, records)
        first = next(fields, [])
        if len(first) != 2 or first[0] != b"schema":
            raise StoreError("the state of PostgreSQL database %s does not start with its schema" % self._database)
        self._restored_schema = None
        with self._errors():
            self._history.clear()
        with self._errors(), self._session.transaction():
            self._session.clear()
            self._session.create_schema(first[1].decode(), self._user)
            with self._session.suspended(self._session.tables):
                self._write(fields)
                self._session.rebuild_indexes()
            self._start_capture()
        self._restored_schema = first[1]

    def check_disk(self, directory: Path) -> Check:
        """See `CheckedStore`."""
        return check_postgresql(directory, lambda statement: self._session.query(statement))

    def describe_update(self, update: bytes) -> List[Tuple[str, bytes]]:
        """See `Store`. A row is named by its first column."""
        return list(self.describe_state(iter(unpack_fields(update))))

    def describe_state(self, records: Iterator[bytes]) -> Iterator[Tuple[str, bytes]]:
        """See `Store`."""
        return describe_postgresql(records)

    def dump(self, path: Path) -> None:
        """See `Store`. The store need not be open."""
        with self._errors(), closing(Session(self._socket_directory, self._database)) as session:
            lines = print_dump(session, self._pg_dump)
            with path.open("wb") as file, closing(lines):
                file.writelines(lines)

    def load(self, path: Path) -> None:
        """See `Store`. The dump may have any format of `pg_dump`. It runs as the service."""
        with self._errors():
            self._restored_schema = None
            self._history.clear()
            self._session.clear()
            load_dump(path, self._socket_directory, self._database, self._user)
            self._normalize()

    def _connect(self) -> None:
        self.close()
        pin_settings(self._socket_directory)
        session = Session(self._socket_directory, self._database)
        session.install()
        self._connected, self._restored_schema = (session, History(session)), None
        reveal_own_objects(session)
        session.read_catalog()

    @property
    def _session(self) -> Session:
        return self._require_open()[0]

    @property
    def _history(self) -> History:
        return self._require_open()[1]

    def _require_open(self) -> Tuple[Session, History]:
        if self._connected is None:
            raise StoreError("the store %s is not open" % self.name)
        return self._connected

    @property
    def _pg_dump(self) -> List[str]:
        address = ["--host=" + self._socket_directory, "--username=root", "--dbname=" + self._database]
        return [POSTGRESQL_PROGRAMS + "/pg_dump", *address]

    def _schema(self, session: Session) -> bytes:
        """Return the schema. It is cached until it changes: `pg_dump` is slower than reading a small site's rows."""
        if self._restored_schema is None or self._schema_changes(session):
            return print_schema(session, self._pg_dump)
        if self._restored_schema not in self._printed_schema:
            self._printed_schema = {self._restored_schema: print_schema(session, self._pg_dump)}
        return self._printed_schema[self._restored_schema]

    def _schema_changes(self, session: Session) -> List[str]:
        commands, fingerprint = session.schema_changes()
        return commands or ([] if fingerprint == self._fingerprint else ["a new relation or a setting of the database"])

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (psycopg2.Error, OSError) as error:
            # Further lines quote rows, and the message of a data error quotes a value. Both may be users' secrets.
            message = type(error).__name__ if isinstance(error, psycopg2.DataError) else str(error).split("\n")[0]
            raise StoreError("PostgreSQL database %s: %s" % (self._database, message)) from error

    @contextmanager
    def _spool(self) -> Iterator[Spool]:
        with tempfile.TemporaryFile(dir=self._spool_directory) as file:
            yield Spool(file)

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
        self._session.read_catalog()
        require_restorable(self._session)
        with spooled(self.snapshot_records()) as records:
            self.take_state(records)

    def _start_capture(self) -> None:
        self._session.watch_tables()
        self._watched_tables = self._session.tables
        self._sequences = self._session.sequences()
        self._position = ""
        self._fingerprint = self._session.schema_changes()[1]
        self._unordered = set(self._session.tables)

    def _row_changes(self, effects: Iterable[Effect]) -> Tuple[List[bytes], List[bytes]]:
        """Return the records of the net effects on tables, and those that undo them."""
        forward: List[bytes] = []
        backward: List[bytes] = []
        for name, gone, new in effects:
            self._unordered.add(name)
            forward += [*_row_records(b"delete", name, gone), *_row_records(b"rows", name, new)]
            backward += [*_row_records(b"delete", name, new), *_row_records(b"rows", name, gone)]
        return forward, backward

    def _require_readable(self, name: str, rows: List[bytes]) -> None:
        if not self._session.reads_back(name, rows):
            raise UnsupportedChange(
                "table %s has a value that PostgreSQL cannot read back from its text form; store it as text" % name
            )

    def _require_copyable(self, name: str, rows: List[bytes]) -> None:
        """Refuse new rows that another replica would not store and index exactly as this one has."""
        self._require_readable(name, rows)
        require_indexable(self._session, name, rows)

    def _check_rows(self, name: str, rows: Iterable[bytes], check: Callable[[str, List[bytes]], None]) -> None:
        """The rows are spooled, because reading them occupies the session."""
        with spooled(rows) as kept:
            for batch in batches(kept):
                check(name, batch)

    def _check_new_indexes(self, known: Container[int]) -> None:
        for name, table in self._session.tables.items():
            if table.calls_functions and (new := [one for one in table.computed_indexes if one not in known]):
                check = partial(require_indexable, self._session, only=new)
                self._check_rows(name, self._session.select_rows(name), check)

    def _accept(self, effects: List[Effect], sequences: Dict[str, str]) -> None:
        """Check a change. If it is refused, undo it and return to `sequences`, which spares the caller a rebuild."""
        try:
            for name, gone, new in effects:
                self._require_readable(name, gone)
                self._require_copyable(name, new)
        except UnsupportedChange as error:
            self._take_back(effects)
            self._write(map(unpack_fields, _sequence_records(dict(sequences.items() - self._sequences.items()))))
            raise UndoneChange(str(error)) from error

    def _take_back(self, effects: Iterable[Effect]) -> None:
        session = self._session
        for name, gone, new in effects:
            self._require_readable(name, gone)
            are_readable = session.reads_back(name, new)
            with session.transaction(), session.suspended([name]):
                if new:
                    session.delete(name, new, are_readable)
                self._write([b"rows", name.encode(), *batch] for batch in batches(gone))
                self._history.add(session.tables[name].oid, False, new)
                self._history.add(session.tables[name].oid, True, gone)
            self._unordered.add(name)

    def _read_change(self) -> Change:
        effects = list(self._read_net_effects())
        before, self._sequences = self._sequences, self._session.sequences()
        moved = [name for name in before if self._sequences[name] != before[name]]
        self._session.discard_cached_values(moved)
        self._accept(effects, before)
        forward, backward = self._row_changes(effects)
        forward += _sequence_records({name: self._sequences[name] for name in moved})
        backward += _sequence_records({name: before[name] for name in moved})
        return Change(pack_fields(forward), pack_fields(backward))

    def _read_net_effects(self) -> Iterator[Effect]:
        """Empty the log, and yield each table in it with the rows that are gone and those that are new."""
        log = self._history.take_log()
        truncated = {oid for oid, _, image, _ in log if image is None}
        changes: Dict[int, Tuple[List[bytes], List[bytes]]] = {oid: ([], []) for oid in truncated}
        for oid, is_new, image, precedes_truncation in log:
            if image is not None and (precedes_truncation or oid not in truncated):
                changes.setdefault(oid, ([], []))[is_new].append(image.encode())
        for name, table in self._session.tables.items():
            if table.oid in changes:
                removed, added = changes[table.oid]
                if table.oid in truncated:
                    added += self._session.read_rows(name)
                yield (name, *net_effect(removed, added))

    def _read_schema_change(self, what: str) -> Change:
        try:
            with self._errors(), self._spool() as spool:
                self._session.read_catalog()
                require_restorable(self._session)
                self._check_content()
                with closing(self.snapshot_records()) as state:
                    schema, content = next(state), spool.add(state)
                if len(schema) + sum(map(len, content())) <= min(SCHEMA_CHANGE_BYTES_MAX, self._update_bytes_max):
                    return Change(pack_fields(self._reload([schema, *content()])), None)
                return Change(pack_fields(self._read_migration(what, schema, content, spool)), None)
        except StoreError as error:
            if isinstance(error, (UnsupportedChange, JournalError)) or not self._session.is_connected():
                raise
            raise UnsupportedChange(
                "after the schema change (%s), the database cannot be restored from the output of pg_dump: %s"
                % (what, error)
            ) from error

    def _check_content(self) -> None:
        """After a schema change, refuse what the reload would alter without an error."""
        session = self._session
        for name in session.tables:
            self._check_rows(name, session.read_inexact_rows(name), self._require_readable)
        written = {oid for (oid,) in session.query("SELECT DISTINCT relation FROM spare_capture.changed_rows")}
        unchanged = (table for table in self._watched_tables.values() if table.oid not in written)
        self._check_new_indexes({index for table in unchanged for index in table.computed_indexes})

    def _read_migration(self, what: str, schema: bytes, content: Records, spool: Spool) -> List[bytes]:
        plan = guess_plan(self._watched_tables, self._session.tables, content) if self._journal else {}
        migration = Migration(plan, self._journal or (lambda: iter(())), content, spool)
        largest = "".join("; mostly rows of " + name.decode() for name, _ in (+migration.sizes).most_common(1))
        require_fit(sum(migration.sizes.values()), what + largest, self._update_bytes_max)
        definitions = unpack_fields(self._load_until_stable(schema, content))[1]
        records = migration.records(definitions, self._session.reads_back)
        return limit_schema_change(records, what, self._update_bytes_max)

    def _reload(self, records: List[bytes]) -> List[bytes]:
        return [self._load_until_stable(records[0], lambda: iter(records[1:])), *records[1:]]

    def _load_until_stable(self, schema: bytes, content: Records) -> bytes:
        """Load a state, and return a schema after which the snapshot loads as itself; see `_normalize`."""
        expected = self._relations()

        def print_after_loading(schema: bytes) -> bytes:
            self.take_state(chain([schema], content()))
            for name, _ in sorted(expected ^ self._relations()):
                raise StoreError("%s is missing or has other columns" % name)
            return pack_fields([b"schema", self._schema(self._session)])

        printed = print_after_loading(schema)
        for _ in range(_RELOADS_MAX):
            reprinted = printed if printed == schema else print_after_loading(printed)
            if reprinted == printed:
                return schema
            schema, printed = printed, reprinted
        raise StoreError("its definitions change each time they are loaded")

    def _relations(self) -> Set[Tuple[str, Tuple[str, ...]]]:
        tables, sequences = self._session.catalog
        return {
            (name, tuple(tables[name].restored_columns) if name in tables else ()) for name in (*tables, *sequences)
        }

    def _write(self, records: Iterable[List[bytes]]) -> None:
        for (kind, subject), group in groupby(records, lambda fields: fields[:2]):
            name, batches = subject.decode(), (fields[2:] for fields in group)
            if kind == b"sequence":
                for values in batches:
                    self._sequences[name] = values[0].decode()
                    self._session.set_sequence(name, self._sequences[name])
            elif kind == b"rows":
                for rows in batches:
                    self._session.insert(name, rows)
                self._unordered.add(name)
            elif kind == b"delete":
                self._session.delete(name, list(chain.from_iterable(batches)))  # A table without a key is scanned once.
                self._unordered.add(name)
            else:
                raise StoreError("a PostgreSQL record has the unknown kind %r" % kind[:20])


def _row_records(kind: bytes, name: str, rows: Iterable[bytes]) -> Iterator[bytes]:
    return (pack_fields([kind, name.encode(), *batch]) for batch in batches(rows))


def _sequence_records(values: Dict[str, str]) -> List[bytes]:
    return [pack_fields([b"sequence", name.encode(), value.encode()]) for name, value in values.items()]
