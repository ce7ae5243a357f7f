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

import tempfile
from collections import Counter
from collections.abc import Callable, Collection, Generator, Iterator, Mapping
from contextlib import closing, contextmanager
from itertools import chain
from pathlib import Path
from typing import Any

import psycopg2

from exec_wrapper.protocol.wire import FRAME_BYTES_MAX
from exec_wrapper.stores.fields import pack_fields, unpack_fields
from exec_wrapper.stores.journal import JournalError
from exec_wrapper.stores.postgresql.base import BaseStore
from exec_wrapper.stores.postgresql.catalog import Table
from exec_wrapper.stores.postgresql.dump import load_dump
from exec_wrapper.stores.postgresql.locales import SELECT_LOCALE, locale_of_schema, require_same_locale
from exec_wrapper.stores.postgresql.migration import Migration, guess_plan, is_migration, migrate
from exec_wrapper.stores.postgresql.rows import Effect, RowCapture, row_records, sequence_records
from exec_wrapper.stores.postgresql.schema import print_schema, require_restorable, reveal_own_objects
from exec_wrapper.stores.postgresql.session import ROW_HEADER_BYTES, Session, is_operating_error, pin_settings
from exec_wrapper.stores.postgresql.vacuum import due_vacuums
from exec_wrapper.stores.sql_records import (
    REORDERED_TABLE_BYTES_MAX,
    SCHEMA_CHANGE_BYTES_MAX,
    Records,
    Spool,
    limit_schema_change,
    net_effect,
    require_fit,
    spooled,
)
from exec_wrapper.stores.sql_servers import read_password
from exec_wrapper.stores.store import Change, StoreError, UnsupportedChange

_RELOADS_MAX = 4
"""How often a new schema is printed and loaded again until its text stays the same. Usually once is enough."""
_DEAD_BYTES_MAX = REORDERED_TABLE_BYTES_MAX // 16
"""Updates rewrite a small table when they have deleted this much. Its dead rows would otherwise make it a large one."""
_DELETE = pack_fields([b"delete"])


def make_store(name: str, options: Mapping[str, Any]) -> "PostgreSqlStore":
    """Return the store that `sql_servers.postgresql_server` describes."""
    return PostgreSqlStore(
        name, options["socket_directory"], options["database"], options["user"], read_password(options)
    )


class PostgreSqlStore(BaseStore[Session]):
    """See `Store`. The server must run with the settings of `sql_servers`. Implements `MigratingStore`."""

    kept_sessions: Collection[int] = ()

    def __init__(self, name: str, socket_directory: str, database: str, user: str, password: str = "") -> None:
        super().__init__(name, socket_directory, database, user)
        self._password = password
        self.command_count: Callable[[], int] = lambda: 0
        """Grows before each statement that can change the catalogs or an unused sequence. 0 means unknown."""
        self._captured_count = 0
        self._rows = RowCapture(self._connection)
        self._position = ""
        """The text of `Session.poll` at the last capture. While that stays the same, nothing was written."""
        self._fingerprint = ""
        self._restored_schema: bytes | None = None
        """The definitions that `take_state` has loaded last; the key of the cache `_printed_schema`."""
        self._printed_schema: dict[bytes, bytes] = {}
        self._watched_tables: dict[str, Table] = {}
        self._journal: Records | None = None
        self._spool_directory: Path | None = None
        self._update_bytes_max = FRAME_BYTES_MAX
        self._dead_bytes: Counter[str] = Counter()
        """How much `defer` has deleted from each table since it has last reordered it."""

    def use_journal(self, records: Records, directory: Path) -> None:
        self._journal, self._spool_directory = records, directory

    def is_migration(self, update: bytes) -> bool:
        return is_migration(update)

    def limit_updates(self, bytes_max: int) -> None:
        """See `LimitedStore`."""
        self._update_bytes_max = bytes_max

    def open(self) -> None:
        with self._connection.errors():
            self._connect()
            self._history.clear()
            if self._session.tables and self._session.schema_changes()[0]:
                self._normalize()
            else:
                self._start_capture()

    def begin_request(self, seed: bytes) -> None:
        """Restore the canonical order of rows. `random()` needs no seed: it draws from the shim's stream."""
        with self._connection.errors():
            while self._rows.unordered:
                self._session.reorder(self._rows.unordered.pop())

    def sessions(self) -> set[int]:
        """See `SessionStore`."""
        with self._connection.errors():
            return self._session.service_sessions()

    def idle_sessions(self) -> dict[int, bool]:
        """Return the id of each connection of the service, and whether it is between two transactions."""
        with self._connection.errors():
            return self._session.idle_sessions()

    def has_open_transaction(self) -> bool:
        """See `SessionStore`."""
        with self._connection.errors():
            return self._session.poll()[0]

    def allow_writes(self, disconnect: bool) -> bool:
        """See `DatabaseStore`."""
        with self._connection.errors():
            if disconnect:
                self._session.disconnect_service(self.kept_sessions)
            return self._session.poll()[0] and self._session.end_open_transactions()

    def capture(self) -> Change:
        """See `Store`. A transaction that is still open is rolled back and raises `UnsupportedChange`."""
        with self._connection.errors():
            count = self.command_count()
            is_open, position = self._poll()
            if is_open and self._session.end_open_transactions():
                raise UnsupportedChange(
                    f"the service left a transaction open in PostgreSQL database {self.database}; "
                    "it must commit or roll back"
                    " before a request ends"
                )
            if position == self._position and not is_open:
                return Change(b"", b"")
            self._position = self._poll()[1] if is_open else position  # That transaction may have drawn more values.
            # Reading the catalogs and the unused sequences takes time in proportion to the number of tables.
            has_only_rows, self._captured_count = 0 != self._captured_count == self.command_count(), 0
            if commands := [] if has_only_rows else self._schema_changes(self._session):
                return self._read_schema_change(", ".join(commands[:5]))
            change, self._captured_count = self._read_change(has_only_rows), count
            return change

    def can_join(self, update: bytes) -> bool:
        """See `JoiningStore`. The functions of a table could fail on the rows that later requests leave elsewhere."""
        tables = self._session.tables
        return all(
            kind == b"sequence" or (kind in (b"rows", b"delete") and not tables[subject.decode()].calls_functions)
            for kind, subject, *_ in map(unpack_fields, unpack_fields(update))
        )

    def apply(self, update: bytes) -> None:
        records = unpack_fields(update)
        if records and unpack_fields(records[0])[0] == b"schema":
            self.take_state(iter(records))
            return
        if is_migration(update):
            with self._connection.errors(), self._spool() as spool, closing(self.snapshot_records()) as snapshot:
                self.take_state(spool.add(migrate(snapshot, records))())
            return
        self._rows.apply(records)

    def defer(self, update: bytes) -> None:
        """See `Store`. Nothing is left to `apply`, but no request comes between settled updates to reorder tables."""
        self.apply(update)
        for record in unpack_fields(update):
            if record.startswith(_DELETE):
                _, name, *rows = unpack_fields(record)
                self._dead_bytes[name.decode()] += sum(map(len, rows)) + ROW_HEADER_BYTES * len(rows)
        self._drop_dead_rows(_DEAD_BYTES_MAX)

    def tidy(self) -> None:
        """See `ClosableStore`. A vacuum moves no row. Nothing is analyzed, as on any replica."""
        self._drop_dead_rows(0)
        with self._connection.errors():
            self._history.shrink()
            statements = due_vacuums(self._session.query, analyzes=False)
            self._session.query("SET default_transaction_read_only = on")  # A BRIN index may call a function.
            for statement in statements:
                try:
                    self._session.query(statement)
                except psycopg2.Error as error:
                    if is_operating_error(error) or str(error.pgcode).startswith("XX"):  # That class includes damage.
                        raise
            self._session.query("RESET default_transaction_read_only")

    def _drop_dead_rows(self, bytes_max: int) -> None:
        for name in [name for name, size in self._dead_bytes.items() if size > bytes_max]:
            del self._dead_bytes[name]
            with self._connection.errors():
                if name in self._session.tables:
                    self._session.reorder(name)

    def snapshot_records(self) -> Generator[bytes, None, None]:
        with self._connection.errors(), closing(Session(self.socket_directory, self.database)) as session:
            session.read_catalog()
            yield pack_fields([b"schema", self._schema(session)])
            for name in session.tables:
                yield from row_records(b"rows", name, session.read_rows(name))
            yield from sequence_records(session.sequences())

    def take_state(self, records: Iterator[bytes]) -> None:
        """See `Store`. This is one transaction, so the previous content survives a failure or a power cut."""
        fields = map(unpack_fields, records)
        first = next(fields, [])
        if len(first) != 2 or first[0] != b"schema":
            raise StoreError(f"the state of PostgreSQL database {self.database} does not start with its schema")
        self._restored_schema = None
        with self._connection.errors():
            require_same_locale(locale_of_schema(first[1]), self._session.query(SELECT_LOCALE)[0][0])
            self._history.clear()
        with self._connection.errors(), self._session.transaction():
            self._session.clear()
            self._session.create_schema(first[1].decode(), self._user)
            with self._session.suspended(self._session.tables):
                self._rows.write(fields)
                self._session.rebuild_indexes()
            self._start_capture()
        self._restored_schema = first[1]

    def load(self, path: Path) -> None:
        """See `Store`. The dump may have any format of `pg_dump`. It runs as the service."""
        with self._connection.errors():
            self._restored_schema = None
            self._history.clear()
            self._session.clear()
            load_dump(path, self.socket_directory, self.database, self._user, self._password)
            self._normalize()

    def _connect(self) -> None:
        self.close()
        pin_settings(self.socket_directory)
        session = Session(self.socket_directory, self.database)
        session.install()
        self._connection.open(session)
        self._restored_schema = None
        reveal_own_objects(session)
        session.read_catalog()

    def _schema(self, session: Session) -> bytes:
        """Return the schema. It is cached until it changes: `pg_dump` is slower than reading a small site's rows."""
        if self._restored_schema is None or self._schema_changes(session):
            return print_schema(session, self._pg_dump)
        if self._restored_schema not in self._printed_schema:
            self._printed_schema = {self._restored_schema: print_schema(session, self._pg_dump)}
        return self._printed_schema[self._restored_schema]

    def _schema_changes(self, session: Session) -> list[str]:
        commands, fingerprint = session.schema_changes()
        return commands or ([] if fingerprint == self._fingerprint else ["a new relation or a setting of the database"])

    @contextmanager
    def _spool(self) -> Iterator[Spool]:
        with tempfile.TemporaryFile(dir=self._spool_directory) as file:
            yield Spool(file)

    def _poll(self) -> tuple[bool, str]:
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
        self._rows.sequences = self._session.sequences()
        self._position, self._captured_count = "", 0
        self._fingerprint = self._session.schema_changes()[1]
        self._rows.unordered = set(self._session.tables)

    def _captured_fingerprint(self) -> str:
        return self._fingerprint

    def _read_change(self, has_only_rows: bool) -> Change:
        effects = list(self._read_net_effects())
        before = self._rows.sequences
        self._rows.sequences = self._session.polled_sequences(self._position, before if has_only_rows else {})
        moved = [name for name in before if self._rows.sequences[name] != before[name]]
        self._session.discard_cached_values(moved)
        self._rows.accept(effects, before)
        forward, backward = self._rows.change_records(effects)
        forward += sequence_records({name: self._rows.sequences[name] for name in moved})
        backward += sequence_records({name: before[name] for name in moved})
        return Change(pack_fields(forward), pack_fields(backward))

    def _read_net_effects(self) -> Iterator[Effect]:
        """Empty the log, and yield each table in it with the rows that are gone and those that are new."""
        log = self._history.take_log()
        truncated = {oid for oid, _, image, _ in log if image is None}
        changes: dict[int, tuple[list[bytes], list[bytes]]] = {oid: ([], []) for oid in truncated}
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
        """Return the whole state as the update, or a migration if that is too large. This also reloads the database."""
        try:
            with self._connection.errors(), self._spool() as spool:
                self._session.read_catalog()
                require_restorable(self._session)
                self._check_content()
                with closing(self.snapshot_records()) as state:
                    schema, content = next(state), spool.add(state)
                if len(schema) + sum(map(len, content())) <= min(SCHEMA_CHANGE_BYTES_MAX, self._update_bytes_max):
                    records = list(content())
                    stable_schema = self._load_until_stable(schema, lambda: iter(records))
                    return Change(pack_fields([stable_schema, *records]), None)
                return Change(pack_fields(self._read_migration(what, schema, content, spool)), None)
        except StoreError as error:
            if isinstance(error, (UnsupportedChange, JournalError)) or not self._session.is_connected():
                raise
            raise UnsupportedChange(
                f"after the schema change ({what}), the database cannot be restored from the output of pg_dump: {error}"
            ) from error

    def _check_content(self) -> None:
        """After a schema change, refuse what the reload would alter without an error."""
        session = self._session
        for name in session.tables:
            self._rows.check_rows(name, session.read_inexact_rows(name), self._rows.require_readable)
        written = {oid for (oid,) in session.query("SELECT DISTINCT relation FROM spare_capture.changed_rows")}
        unchanged = (table for table in self._watched_tables.values() if table.oid not in written)
        self._rows.check_new_indexes({index for table in unchanged for index in table.computed_indexes})

    def _read_migration(self, what: str, schema: bytes, content: Records, spool: Spool) -> list[bytes]:
        plan = guess_plan(self._watched_tables, self._session.tables, content) if self._journal else {}
        migration = Migration(plan, self._journal or (lambda: iter(())), content, spool)
        largest = "".join("; mostly rows of " + name.decode() for name, _ in (+migration.sizes).most_common(1))
        require_fit(sum(migration.sizes.values()), what + largest, self._update_bytes_max)
        definitions = unpack_fields(self._load_until_stable(schema, content))[1]
        records = migration.records(definitions, self._session.reads_back)
        return limit_schema_change(records, what, self._update_bytes_max)

    def _load_until_stable(self, schema: bytes, content: Records) -> bytes:
        """Load a state, print its schema and load that, until the printed text stays the same; see `_normalize`.

        Return the schema to put into the update. A replica that loads it prints that stable text.
        """
        expected = self._relations()

        def print_after_loading(schema: bytes) -> bytes:
            self.take_state(chain([schema], content()))
            if differing := expected ^ self._relations():
                raise StoreError(f"{min(differing)[0]} is missing or has other columns")
            return pack_fields([b"schema", self._schema(self._session)])

        printed = print_after_loading(schema)
        for _ in range(_RELOADS_MAX):
            reprinted = printed if printed == schema else print_after_loading(printed)
            if reprinted == printed:
                return schema
            schema, printed = printed, reprinted
        raise StoreError("its definitions change each time they are loaded")

    def _relations(self) -> set[tuple[str, tuple[str, ...]]]:
        tables, sequences = self._session.catalog
        with_columns = {(name, tuple(table.restored_columns)) for name, table in tables.items()}
        return with_columns | {(name, ()) for name in sequences}
