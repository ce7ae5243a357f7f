"""The store's own connection to PostgreSQL: rows in their text form, sequences, and the creation of the schema.

    image       the text of a row
    suspension  a change of the system catalogs that turns a check off within a transaction; see `postgresql.catalog`
    guard       makes the functions of a table's indexes run as the table's owner, with default settings (`indexes.sql`)
    incomplete  describes an index that lacks rows on this replica, because its functions have failed for them

A parameter `name` is the name of a table or a sequence, as in `Catalog`.
"""

# ruff: noqa: S608 - names are quoted by the server, and values by the driver

import hashlib
import logging
import tempfile
import time
from collections import Counter
from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from itertools import groupby
from pathlib import Path
from typing import Any

import psycopg2

from exec_wrapper.stores.postgresql.catalog import OF_SERVICE, Catalog, Table, read_catalog
from exec_wrapper.stores.sorting import sorted_on_disk
from exec_wrapper.stores.sql_records import (
    REORDERED_TABLE_BYTES_MAX,
    TRANSACTION_END_TIMEOUT_S,
    Spool,
    batches,
    spooled,
)
from exec_wrapper.stores.store import StoreError

_logger = logging.getLogger(__name__)

DATABASE_COMMENT = "default administrative connection database"
"""The comment that `initdb` gives the database."""
ROW_HEADER_BYTES = 28
_MEASURED_BYTES_MAX = 4 * REORDERED_TABLE_BYTES_MAX
"""Up to this size on disk, a table may be small without its dead rows, even after an update of every row."""

_TEXT_SETTINGS = (
    "SET search_path = pg_catalog, pg_temp",
    "SET DateStyle = 'ISO, YMD'",
    "SET IntervalStyle = postgres",
    "SET TimeZone = UTC",
    "SET extra_float_digits = 1",
    "SET bytea_output = hex",
    "SET lc_monetary = 'C'",
    "SET quote_all_identifiers = off",
    "SET constraint_exclusion = off",  # The planner would evaluate constraints.
)
_SETTINGS = (
    "RESET ALL; SET ROLE NONE; SET session_replication_role = replica; SET lock_timeout = '60s';"
    " SET statement_timeout = 0; SET idle_in_transaction_session_timeout = 0; SET idle_session_timeout = 0;"
    " SET client_min_messages = error; SET client_encoding = UTF8; SET xmloption = content; SET array_nulls = on;"
    " SET jit = off; SET track_activities = off;"  # Other roles could see the rows in a statement.
) + ";".join(_TEXT_SETTINGS)
_PIN_SETTINGS = """
    INSERT INTO pg_db_role_setting SELECT 0, 'root'::regrole,
        array_agg(name || '=' || CASE name WHEN 'transaction_timeout' THEN '0' ELSE reset_val END) || 'role=none'::text
    FROM pg_settings WHERE context = 'user' AND name !~ '^transaction_(?!timeout)'
    HAVING NOT EXISTS (SELECT FROM pg_db_role_setting WHERE setrole = 'root'::regrole AND setdatabase = 0)
"""
# An idle connection also starts a short transaction when it catches up with the schema changes of others.
_OF_SERVICE = " FROM pg_stat_activity WHERE backend_type = 'client backend' AND usename <> 'root'"
_IN_TRANSACTION = (
    " FROM pg_stat_get_activity(NULL) WHERE xact_start IS NOT NULL AND backend_type = 'client backend'"
    " AND state <> 'idle' AND pid <> pg_backend_pid()"
)
# The function returns NULL for a sequence that is unused, that is, whose `is_called` is false. `setval` can move such
# a sequence. On a logged one, that takes a transaction id, which changes the snapshot. Unlogged ones are read in full.
_POLL = """
    SELECT EXISTS (SELECT%s), concat_ws(';',
        array_to_string(ARRAY(SELECT pg_sequence_last_value(unnest('{%s}'::oid[]))), ';', ''),
        pg_current_snapshot(), %s)
"""
# Event triggers miss ALTER DATABASE, ALTER ROLE, a table that EXPLAIN ANALYZE creates, and the invalid index that a
# failed concurrent command leaves behind. Each of these changes the fingerprint.
_SCHEMA_CHANGES = """
    SELECT ARRAY(SELECT DISTINCT command FROM spare_capture.schema_changes), concat(
        (SELECT count(*) FROM pg_class WHERE relpersistence <> 't'),
        ARRAY(SELECT indexrelid FROM pg_index WHERE NOT indisvalid
              EXCEPT SELECT index FROM spare_capture.incomplete_indexes ORDER BY 1),
        ARRAY(SELECT s::text FROM pg_db_role_setting s WHERE setrole <> 'root'::regrole ORDER BY 1),
        (SELECT ROW(datconnlimit, datistemplate, datallowconn, shobj_description(oid, 'pg_database'))
         FROM pg_database WHERE datname = current_database())
    )
"""
_DROP_STATEMENTS = f"""
    SELECT format('DROP PUBLICATION %I;', pubname) FROM pg_publication
    UNION ALL SELECT format('DROP SCHEMA IF EXISTS %I CASCADE;', nspname) FROM pg_namespace n WHERE {OF_SERVICE}
    UNION ALL SELECT format('DROP EXTENSION IF EXISTS %I CASCADE;', extname) FROM pg_extension WHERE oid >= 16384
    UNION ALL SELECT format(
        'ALTER DATABASE %1$I CONNECTION LIMIT -1 IS_TEMPLATE false ALLOW_CONNECTIONS true;'
        ' COMMENT ON DATABASE %1$I IS %2$L; GRANT ALL ON DATABASE %1$I TO %3$s;'
        ' GRANT CONNECT, TEMPORARY ON DATABASE %1$I TO PUBLIC;', datname, '{DATABASE_COMMENT}', datdba::regrole
    ) FROM pg_database WHERE datname = current_database()
"""
_RESET_DATABASE = """
    DELETE FROM pg_db_role_setting WHERE setrole <> 'root'::regrole;
    DELETE FROM pg_default_acl;
    DELETE FROM pg_shdepend WHERE classid = 'pg_default_acl'::regclass;
    CREATE SCHEMA public AUTHORIZATION pg_database_owner;
    GRANT USAGE ON SCHEMA public TO PUBLIC;
    COMMENT ON SCHEMA public IS 'standard public schema';
"""
_OPERATING_ERRORS = ("08", "40", "53", "55", "57", "58")
"""The classes of SQLSTATE that depend on the server's condition: connections, locks, space, shutdown and I/O."""
_PIECE_BYTES = 1 << 20
"""A larger row is sent in pieces of this size. Smaller ones are fetched in batches of this size."""
_HEAD_SIZE = 1 << 16
"""The server's sort keeps a row of each of its runs in memory, so it gets only this much of a long row."""
_IN_ORDER_OF_HEADS = """
    SELECT CASE WHEN place IS NULL THEN head ELSE (SELECT {image} FROM ONLY {name} t WHERE t.ctid = sorted.place) END
    FROM (
        SELECT left(image, {size}) COLLATE "C", CASE WHEN octet_length(image) > {size} THEN place END
        FROM (SELECT {image}, ctid FROM ONLY {name} t OFFSET 0) images (image, place) ORDER BY 1 OFFSET 0
    ) sorted (head, place)
"""
_DIGEST = "encode(sha256(convert_to(%s, 'UTF8')), 'hex')"
_SYMPTOMS = """
    DELETE FROM spare_capture.symptoms; INSERT INTO spare_capture.symptoms
    SELECT relation, spare_capture.symptom(printer) FROM unnest(%s::oid[], %s::text[]) tables (relation, printer)
"""
_MARK_INCOMPLETE = """
    INSERT INTO spare_capture.incomplete_indexes AS known VALUES ({0}, pg_relation_filenode({0}))
    ON CONFLICT (index) DO UPDATE SET file = excluded.file WHERE known.file <> excluded.file RETURNING 1
"""
_READ_ONLY = "set_config('transaction_read_only', 'on', true)"
"""Until the end of the subtransaction. It keeps the service's functions from writing, which no trigger would log."""
CONFINE = "SET LOCAL spare.confined_table = %d"
"""In a server for SQL clients, queries then run as the owner of this table; see preload/confinement.c."""
_END_OF_CALLS = "; RESET spare.confined_table; CLOSE ALL; RELEASE calls;" + ";".join(_TEXT_SETTINGS)
"""The service's functions may also have opened cursors and changed settings."""
_TOO_LARGE = "54000"
_COMPRESSED_INSERTION = (
    "SET LOCAL default_toast_compression = pglz;"
    " CREATE TEMP TABLE pglz WITH (toast_tuple_target = 128) AS SELECT * FROM {given};"
    " SET LOCAL default_toast_compression = lz4;"
    " CREATE TEMP TABLE lz4 WITH (toast_tuple_target = 128) AS SELECT * FROM {given};"
    " RESET default_toast_compression;"
    " {insertion}; DROP TABLE pg_temp.pglz, pg_temp.lz4"
)
_SMALLER_VALUE = "CASE WHEN pg_column_size(pglz.{0}) <= pg_column_size(lz4.{0}) THEN pglz.{0} ELSE lz4.{0} END"
# A nested value that is read back must also be readable by the statements that write it, which use more of the stack.
_REDUCE_STACK = (
    "SELECT set_config('max_stack_depth', (pg_size_bytes(current_setting('max_stack_depth')) / 1100)::text, true)"
)


def read_scripts(*paths: str) -> str:
    """Return SQL files, given their paths in the package `exec_wrapper` without the extension."""
    script = "".join((Path(__file__).parents[2] / (path + ".sql")).read_text("utf-8") for path in paths)
    return script.replace("{text_settings}", " ".join(_TEXT_SETTINGS))


COPY_FUNCTIONS = read_scripts("stores/postgresql/values", "stores/postgresql/indexes")


def pin_settings(socket_directory: str) -> None:
    """Make the server's defaults the settings of `root`, so that the service's ALTER DATABASE SET spares the store."""
    with closing(Session(socket_directory, "template1")) as session:
        session.query(_PIN_SETTINGS)


class Session:
    """A connection as `root` in which no trigger fires and no foreign key is checked."""

    _script = read_scripts("stores/postgresql/capture", "stores/postgresql/suspension") + COPY_FUNCTIONS

    def __init__(self, socket_directory: str, database: str) -> None:
        self._connection = psycopg2.connect(host=socket_directory, user="root", dbname=database)
        self._connection.autocommit = True
        self.catalog = Catalog({}, {})
        self.version = hashlib.sha256(self._script.encode()).hexdigest()[:16]
        """Of the objects that `install` creates."""
        self._incomplete: dict[int, str] = {}
        """The indexes that have become incomplete during the current suspension, with their tables."""
        self._unused: list[str] = []
        """The sequences that the prepared statement `unused` reads. It exists only if there are any."""
        self.query(_SETTINGS)

    @property
    def tables(self) -> dict[str, Table]:
        """The tables that `read_catalog` has found."""
        return self.catalog.tables

    @property
    def has_retried_indexes(self) -> bool:
        """Whether the latest suspension may have given an index a new file at its end."""
        return bool(self._incomplete)

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()

    def is_connected(self) -> bool:
        """Return whether the server was still there at the last statement."""
        return not self._connection.closed

    def query(self, statement: str, arguments: Sequence[Any] | None = None) -> list[tuple[Any, ...]]:
        """Execute statements and return the rows of the last."""
        with self._connection.cursor() as cursor:
            cursor.execute(statement, arguments)
            return list(cursor.fetchall()) if cursor.description else []

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """Commit at the end, or roll back after an exception."""
        self.query("BEGIN")
        try:
            yield
        except BaseException:
            with suppress(psycopg2.Error):
                self.query("ROLLBACK")
            raise
        self.query("COMMIT")

    @contextmanager
    def suspended(self, names: Iterable[str]) -> Iterator[None]:
        """Within a transaction, suspend everything that would judge the rows of these tables."""
        tables, self._incomplete = [self._table(name) for name in names], {}
        with self._suspending({key: value for table in tables for key, value in table.suspensions.items()}):
            yield
            for index, name in self._incomplete.items():  # Its function may read rows that were written later.
                if not self.reindex(name, index):
                    message = "an index of table %s fails for stored rows and is unused; correct or drop it"
                    _logger.warning(message, name)
        if any(table.computed_indexes or table.calls_functions for table in tables):
            self.query("SELECT spare_capture.end_guards(), spare_capture.settle_indexes()")

    @contextmanager
    def guarded(self, name: str) -> Iterator[None]:
        """Within a transaction, let the functions of a table's indexes run as in a copy. Nothing is kept."""
        table = self._table(name)
        self.query("SAVEPOINT guarded;" + "".join(table.domain_suspensions))
        self._guard(name)
        # This discards cached expressions, into which the functions may have been inlined.
        self.query("UPDATE pg_class SET relname = relname WHERE oid = ANY (%s::oid[])", [list(table.computed_indexes)])
        yield
        self.query("ROLLBACK TO guarded; RELEASE guarded")

    # ── capture ──

    def install(self) -> bool:
        """Create the store's own objects, and return whether the database had none."""
        is_new = self.query("SELECT to_regnamespace('spare_capture')")[0][0] is None
        if is_new or not self.has_copy_functions():
            self.query(self._script if is_new else COPY_FUNCTIONS)
        return is_new

    def has_copy_functions(self) -> bool:
        """Return whether the database has the objects of `COPY_FUNCTIONS`.

        One of release 0.3.0 or earlier lacks them. Once they are added, it can be read, but it must not serve.
        """
        return self.query("SELECT to_regclass('spare_capture.guarded')")[0][0] is not None

    def note_symptoms(self) -> None:
        """Tell the triggers which tables have values whose own text can be inexact."""
        printers = {table.oid: "".join(table.printers.values()) for table in self.tables.values() if table.printers}
        self.query(_SYMPTOMS, [list(printers), list(printers.values())])

    def read_catalog(self) -> None:
        """Find the tables and sequences."""
        self.catalog = read_catalog(self.query)
        oids = ",".join(str(sequence.oid) for sequence in self.catalog.sequences.values())
        unlogged = _sequence_values(name for name, sequence in self.catalog.sequences.items() if sequence.is_unlogged)
        self._unused = []
        self.query(
            f"DEALLOCATE ALL; PREPARE schema_changes AS {_SCHEMA_CHANGES}; "
            f"PREPARE poll AS {_POLL % (_IN_TRANSACTION, oids, unlogged)}"
        )

    def watch_tables(self) -> None:
        """Add the triggers that log rows, and clear the logs."""
        trigger = "CREATE OR REPLACE TRIGGER spare_capture_%s ON %s %s EXECUTE FUNCTION spare_capture.log_row();"
        events = (("row AFTER INSERT OR UPDATE OR DELETE", "FOR EACH ROW"), ("truncate BEFORE TRUNCATE", ""))
        triggers = "".join(trigger % (event, name, scope) for name in self.tables for event, scope in events)
        self.query(triggers + "TRUNCATE spare_capture.changed_rows, spare_capture.schema_changes")
        self.note_symptoms()

    def poll(self) -> tuple[bool, str]:
        """Return whether a transaction is open, and a text that changes with every write and every `nextval`."""
        is_open, position = self.query("EXECUTE poll")[0]
        return is_open, position

    def schema_changes(self) -> tuple[list[str], str]:
        """Return the logged commands, and a text that changes with the schema changes that are not logged."""
        commands, fingerprint = self.query("EXECUTE schema_changes")[0]
        return sorted(commands), fingerprint

    def end_open_transactions(self, timeout_s: float = TRANSACTION_END_TIMEOUT_S) -> bool:
        """Close the connections whose transactions do not end in time. Return whether there were any."""
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline and self.query("SELECT pid" + _IN_TRANSACTION):
            time.sleep(0.001)
        return bool(self.query("SELECT pg_terminate_backend(pid, 60000)" + _IN_TRANSACTION))

    def service_sessions(self) -> set[int]:
        """Return the ids of the service's connections."""
        return {int(row[0]) for row in self.query("SELECT pid" + _OF_SERVICE)}

    def idle_sessions(self) -> dict[int, bool]:
        """Return the id of each connection of the service, oldest first, and whether it is between transactions."""
        rows = self.query("SELECT pid, state" + _OF_SERVICE + " ORDER BY backend_start, pid")
        return {int(row[0]): row[1] == "idle" for row in rows}

    def disconnect_service(self, kept: Collection[int] = ()) -> None:
        """Close the service's other connections, and wait until they are gone."""
        others = "".join(f" AND pid <> {pid}" for pid in kept)
        self.query("SELECT pg_terminate_backend(pid, 60000)" + _OF_SERVICE + others)

    # ── sequences ──

    def sequences(self, names: Iterable[str] | None = None) -> dict[str, str]:
        """Return the arguments of `setval` that restore each sequence, or each of `names`."""
        names = list(self.catalog.sequences if names is None else names)
        values = self.query("SELECT " + _sequence_values(names))[0][0] if names else []
        return {name: values[index] for index, name in enumerate(names)}

    def polled_sequences(self, position: str, known: Mapping[str, str]) -> dict[str, str]:
        """Like `sequences`, given the text of a `poll`. Planning a query of all sequences would take far longer.

        `known` has values that still hold if their sequences are unused.
        """
        last_values = dict(zip(self.catalog.sequences, position.split(";"), strict=False))
        values = {name: last + ",true" if last else known.get(name, "") for name, last in last_values.items()}
        if unused := [name for name, value in values.items() if not last_values[name] and not value.endswith("false")]:
            if unused != self._unused:
                former, self._unused = self._unused, []
                self.query("DEALLOCATE unused;" * bool(former) + "PREPARE unused AS SELECT " + _sequence_values(unused))
                self._unused = unused
            values.update(zip(unused, self.query("EXECUTE unused")[0][0], strict=False))
        return values

    def set_sequence(self, name: str, value: str) -> None:
        """Set a sequence to a value that `sequences` returned."""
        self.query("SELECT setval(%s, %s, %s)", (name, *value.split(",")))

    def discard_cached_values(self, moved: Container[str]) -> None:
        """Make all sessions forget the values of sequences that they have reserved. Other replicas lack them.

        A sequence that has not moved can have been set back and used again. That shows in `log_cnt`, which the
        `ALTER SEQUENCE` below resets.
        """
        sizes = {name: info.cache_size for name, info in self.catalog.sequences.items() if info.cache_size > 1}
        if not sizes:
            return
        reads = ",".join(f"(SELECT log_cnt > 0 FROM {name})" for name in sizes)
        were_used = self.query(f"SELECT ARRAY[{reads}]")[0][0]
        for index, (name, size) in enumerate(sizes.items()):
            if name in moved or were_used[index]:
                self.query(f"ALTER SEQUENCE {name} CACHE {size}")

    # ── rows ──

    def read_rows(self, name: str) -> Iterator[bytes]:
        """Yield the rows of a table in canonical order, in a transaction of their own."""
        with self._reading(name):
            yield from self._fetch(name)

    def select_rows(self, name: str, condition: str = "true") -> Iterator[bytes]:
        """Yield rows `t` in any order. Unlike in `read_rows`, the columns have their present order."""
        table = self._table(name)
        with self._reading(name):
            yield from self._stream(f"SELECT {table.image(table.columns)} FROM ONLY {name} t WHERE {condition}")

    def read_inexact_rows(self, name: str) -> Iterator[bytes]:
        """Yield the rows whose text is not the one that the server prints."""
        table = self._table(name)
        if columns := list(table.printers):
            yield from self.select_rows(name, f"{table.image(columns)} <> {_image('t', columns)}")

    def reads_back(self, name: str, rows: list[bytes]) -> bool:
        """Return whether the server turns the text of each row into a value that has the same text."""
        table = self._table(name)
        if table.has_plain_types:
            rows = [row for row in rows if b"NaN(" in row] if table.printers else []
        if not rows:
            return True
        try:
            with self.transaction(), self._suspending(table.domain_suspensions):
                self.query(_REDUCE_STACK)
                select = f"SELECT {_DIGEST % table.image(table.columns)} FROM "
                read = [row[0] for batch in batches(rows) for row in self.query(select + self.given(name, batch, "t"))]
        except psycopg2.Error as error:
            if is_operating_error(error):
                raise
            return False
        return read == list(map(_digest, rows))

    def insert(self, name: str, rows: list[bytes]) -> None:
        """Insert rows that are in text form, into a table that is `suspended`.

        A row for which an index's expression fails is kept, and that index is marked as incomplete.
        """
        self._guard(name)
        indexes = self._table(name).computed_indexes
        if not indexes:
            self._insert_all(name, rows)
        elif not self._attempt_insertion(name, rows):
            # Find the rows that each index rejects, and insert each row without the indexes that reject it.
            rejected = {}
            for index in indexes:
                with self._without_indexes(name, [other for other in indexes if other != index]):
                    rejected[index] = set(self._rejected_rows(name, rows))
            groups: dict[tuple[int, ...], list[bytes]] = {}
            for row in rows:
                groups.setdefault(tuple(index for index in indexes if row in rejected[index]), []).append(row)
            if self._keeps_order(name):
                groups = {tuple(index for index in indexes if rejected[index]): rows}
            for failing, group in groups.items():
                with self._without_indexes(name, failing):
                    self._insert_all(name, group)
                for index in failing:
                    self._mark_incomplete(name, index)

    def delete(self, name: str, rows: list[bytes], are_readable: bool = True) -> None:
        """Delete rows given in text form. In a table without a key, delete only as many duplicates as are listed."""
        by_key = are_readable and self._table(name).lookup
        missing_count = self._delete_by_key(name, rows) if by_key else self._delete_by_content(name, rows)
        if missing_count:
            raise StoreError(f"table {name} lacks {missing_count} rows that an update replaces")

    def reorder(self, name: str) -> None:
        """Rewrite a small table in canonical order. This also makes planner statistics equal on all replicas."""
        table = self._table(name)
        if (table.is_referenced and not table.key_index) or self._is_large(name):
            return
        with self.transaction():
            # Autovacuum may hold a lock on the table while it waits for the row in pg_class that a suspension changes.
            self.query("LOCK ONLY " + name)
            with self.suspended([name] if table.computed_indexes or not table.key_index else []):
                if table.key_index:
                    if self._attempt_rebuild(name, f"CLUSTER {name} USING {table.key_index}"):
                        self.query(f"ALTER TABLE {name} SET WITHOUT CLUSTER")
                else:
                    with spooled(self._fetch(name)) as rows:  # They may be compressed in the table.
                        self._guard(name)
                        for batch in batches(rows) if self._attempt("TRUNCATE ONLY " + name) else ():
                            self.insert(name, batch)

    def _is_large(self, name: str) -> bool:
        """Judge a table by its live rows, because each replica has other dead ones."""
        table = self._table(name)
        file_bytes = self.query(f"SELECT pg_table_size({table.oid})")[0][0]
        if not REORDERED_TABLE_BYTES_MAX < file_bytes <= _MEASURED_BYTES_MAX:
            return bool(file_bytes > REORDERED_TABLE_BYTES_MAX)
        sizes = "".join(f" + coalesce(pg_column_size(t.{column}), 0)" for column in table.columns)
        with self._reading(name):
            live_bytes = self.query(f"SELECT coalesce(sum({ROW_HEADER_BYTES}{sizes}), 0) FROM ONLY {name} t")[0][0]
        return bool(live_bytes > REORDERED_TABLE_BYTES_MAX)

    def rebuild_indexes(self, tables: Container[int] | None = None) -> None:
        """Rebuild the indexes that call functions, which may read tables that were loaded after their own."""
        for name, table in self.tables.items():
            if table.calls_functions and (tables is None or table.oid in tables):
                for index in table.computed_indexes if self._has_rows(name) else ():
                    if not self.reindex(name, index):
                        self._mark_incomplete(name, index)

    def reindex(self, name: str, index: int) -> bool:
        """Build an index of a table that is `suspended`. Return False if that fails for its rows."""
        index_name = self.query(f"SELECT {index}::regclass::text")[0][0]
        return self._attempt_rebuild(name, f"REINDEX INDEX {index_name}")

    def given(self, name: str, rows: list[bytes], alias: str = "given") -> str:
        """Return rows as an item of a FROM list, which is valid until the next call."""
        if max(map(len, rows), default=0) <= _PIECE_BYTES:
            # The literals have no type, so the server reads them with the row type's input function and uses no cast.
            return f"unnest({self._literal([row.decode() for row in rows])}::{name}[]) {alias}"
        self.query("TRUNCATE spare_capture.pieces")
        for index, row in enumerate(rows):
            for start in range(0, len(row), _PIECE_BYTES):
                piece = (index, start, row[start : start + _PIECE_BYTES])
                self.query("INSERT INTO spare_capture.pieces VALUES (%s, %s, %s)", piece)
        return f"spare_capture.join_pieces(NULL::{name}) {alias}"

    # ── schema ──

    def clear(self) -> None:
        """Drop all of the service's objects. The database itself stays, so that idle connections survive."""
        self.end_open_transactions(0)
        self.query("".join(row[0] for row in self.query(_DROP_STATEMENTS)) + _RESET_DATABASE)

    def create_schema(self, definitions: str, owner: str) -> None:
        """Within a transaction, run the definitions from `postgresql.schema` as `owner`."""
        # Definitions from release 0.2.0 can include the store's triggers, on a table with a semicolon in its name.
        script = "GRANT USAGE ON SCHEMA spare_capture TO PUBLIC; SET ROLE {}; {}; {};".format(
            self._literal(owner),
            definitions,
            _SETTINGS + "; REVOKE USAGE ON SCHEMA spare_capture FROM PUBLIC",
        )
        if not self._attempt(script):
            self.query(f"SELECT spare_capture.begin_stubs(); {script} SELECT spare_capture.end_stubs()")
        self.read_catalog()

    # ── internals ──

    @contextmanager
    def _suspending(self, statements: Mapping[str, str]) -> Iterator[None]:
        if statements:
            self.query("".join(statements))
        yield
        if statements:
            self.query("".join(statements.values()))

    @contextmanager
    def _reading(self, name: str) -> Iterator[None]:
        table = self._table(name)
        with self.transaction(), self.suspended([name] if table.calls_functions or table.computed_indexes else []):
            yield

    def _has_rows(self, name: str) -> bool:
        return bool(self.query(f"SELECT 1 FROM ONLY {name} LIMIT 1"))

    def _keeps_order(self, name: str) -> bool:
        """Return whether `insert` must keep the order of a table's rows. The session for SQL clients overrides this."""
        return False

    def _guard(self, name: str) -> None:
        if self._table(name).calls_functions:
            self.query(f"SELECT spare_capture.guard_table({self._table(name).oid})")

    def _mark_incomplete(self, name: str, index: int) -> None:
        if self.query(_MARK_INCOMPLETE.format(index)):
            self._incomplete[index] = name

    def _attempt_rebuild(self, name: str, statement: str) -> bool:
        """See `_attempt`. A rebuild makes indexes valid, so they are suspended again."""
        table = self._table(name)
        if table.calls_functions and table.computed_indexes:
            self._guard(name)
            again = "".join(table.suspensions)
            statement = f"SAVEPOINT calls; SELECT {_READ_ONLY}; {statement}{_END_OF_CALLS}; {again}"
        return self._attempt(statement)

    def _attempt(self, statement: str) -> bool:
        """Within a transaction, execute statements. If the server rejects them, undo them and return False."""
        return self._rejection(statement) is None

    def _rejection(self, statement: str) -> str | None:
        """Like `_attempt`, but return the SQLSTATE with which the statements are rejected, if any."""
        try:
            self.query(f"SAVEPOINT attempt; {statement}; RELEASE attempt")
        except psycopg2.Error as error:
            if is_operating_error(error):
                raise
            self.query("ROLLBACK TO attempt; RELEASE attempt")
            return str(error.pgcode)
        return None

    def _insertion(self, name: str, source: str, values: str = "*") -> str:
        return self._confined(
            name, f"INSERT INTO {name} OVERRIDING SYSTEM VALUE SELECT {values} FROM {source} WHERE true"
        )

    def _confined(self, name: str, write: str) -> str:
        """Return statements that run `write`, but keep the service's functions from writing while it calls them.

        An added condition makes the transaction read-only. The server has checked that it may write before it evaluates
        that condition, and calls the functions only afterwards.
        """
        if not self._table(name).calls_functions:
            return write
        confine = CONFINE % self._table(name).oid
        return f"SAVEPOINT calls; {confine}; {write} AND (SELECT {_READ_ONLY}) = 'on'{_END_OF_CALLS}"

    def _attempt_insertion(self, name: str, rows: list[bytes], afterwards: str = "") -> bool:
        """See `_attempt`. A row that is too large for its table or an index is compressed as the service may have.

        The session chooses the method, and a value that is copied from another table stays compressed as it was there,
        whatever the options of its new column. Each value therefore gets the method that suits it best.
        """
        given = self.given(name, rows)
        rejection = self._rejection(self._insertion(name, given) + afterwards)
        if rejection != _TOO_LARGE or len(rows) > 1:
            return rejection is None
        values = ",".join(map(_SMALLER_VALUE.format, self._table(name).columns))
        insertion = self._insertion(name, "pg_temp.pglz, pg_temp.lz4", values)
        return self._attempt(_COMPRESSED_INSERTION.format(given=given, insertion=insertion) + afterwards)

    def _insert_all(self, name: str, rows: list[bytes]) -> None:
        """Insert rows in their order, or raise the error of the first that fails however it is compressed."""
        if self._attempt_insertion(name, rows):
            return
        half = len(rows) // 2
        if half:
            self._insert_all(name, rows[:half])
            self._insert_all(name, rows[half:])
        else:
            self.query(self._insertion(name, self.given(name, rows)))

    def _rejected_rows(self, name: str, rows: list[bytes]) -> list[bytes]:
        """Find the rows that cannot be inserted by bisection, and insert none."""
        if self._attempt_insertion(name, rows, "; ROLLBACK TO attempt"):
            return []
        half = len(rows) // 2
        return self._rejected_rows(name, rows[:half]) + self._rejected_rows(name, rows[half:]) if half else rows

    @contextmanager
    def _without_indexes(self, name: str, indexes: Sequence[int]) -> Iterator[None]:
        """Leave indexes out during the block. The update of `pg_class` makes the server read their list again."""
        switch = (
            "UPDATE pg_index SET indislive = %s WHERE indexrelid = ANY (%s::oid[]);"
            " UPDATE pg_class SET relname = relname WHERE oid = %s"
        )
        self.query(switch, (False, list(indexes), self._table(name).oid))
        yield
        self.query(switch, (True, list(indexes), self._table(name).oid))

    def _fetch(self, name: str) -> Iterator[bytes]:
        table = self._table(name)
        image = table.image(table.restored_columns)
        if not table.key:
            return _sort_ties(self._stream(_IN_ORDER_OF_HEADS.format(image=image, name=name, size=_HEAD_SIZE)))
        ties = [] if table.lookup else [_DIGEST % image]
        return self._fetch_in_order(name, ",".join(["t." + column for column in table.key] + ties))

    def _fetch_in_order(self, name: str, order: str) -> Iterator[bytes]:
        image = self._table(name).image(self._table(name).restored_columns)
        return self._stream(f"SELECT {image} FROM (SELECT * FROM ONLY {name} t ORDER BY {order} OFFSET 0) t")

    def _stream(self, select: str) -> Iterator[bytes]:
        """Within a transaction, yield the only column of a query, and hold only a batch of it in memory."""
        self.query("DECLARE content NO SCROLL CURSOR FOR " + select)
        with self._connection.cursor() as cursor:
            psycopg2.extensions.register_type(psycopg2.extensions.BYTES, cursor)
            while cursor.rowcount:
                cursor.execute(f"SELECT spare_capture.fetch_bytes('content', {_PIECE_BYTES})")
                yield from (row[0] for row in cursor.fetchall())
        self.query("CLOSE content")

    def _delete_by_key(self, name: str, rows: list[bytes]) -> int:
        """Look up each row in the index, whatever the planner believes about the size of the table."""
        place = f"SELECT t.ctid FROM ONLY {name} t WHERE {self._table(name).lookup}"
        delete = "SET LOCAL enable_seqscan = off; DELETE FROM ONLY %s WHERE ctid = ANY (ARRAY(SELECT (%s) FROM %s))"
        statements = (delete % (name, place, self.given(name, batch)) + " RETURNING 1" for batch in batches(rows))
        return len(rows) - sum(len(self.query(statement)) for statement in statements)

    def _delete_by_content(self, name: str, rows: list[bytes]) -> int:
        table = self._table(name)
        missing = self._delete_images(name, table.image(table.columns), rows)
        if missing and (table.generated_columns or table.printers):
            # Release 0.2.0 computed generated columns again, so its updates can name other values than were stored.
            # Those of releases up to 0.3.0 have the server's own text of each value.
            image = _image("t", [column for column in table.columns if column not in table.generated_columns])
            images = self._stream(f"SELECT {image} FROM {self.given(name, missing, 't')}")
            missing = self._delete_images(name, image, list(images))
        return len(missing)

    def _delete_images(self, name: str, image: str, rows: list[bytes]) -> list[bytes]:
        """Delete one row for each text in a single scan of the table; return the texts that are left over."""
        wanted, places = Counter(rows), []
        by_digest = {_digest(row): row for row in wanted}
        is_large = max(map(len, rows)) > _PIECE_BYTES
        sought = self._literal(list(by_digest) if is_large else [row.decode() for row in wanted])
        # The server looks up each row in a hash table of the constant array.
        scan = "SELECT %s, (array_agg(t.ctid))[:%d]::text[] FROM ONLY %s t WHERE %s = ANY (%s::text[]) GROUP BY 1"
        digest = _DIGEST % image
        compared = digest if is_large else image
        for key, found in self.query(scan % (digest, max(wanted.values()), name, compared, sought)):
            places += found[: wanted[by_digest[key]]]
            wanted[by_digest[key]] -= len(found)
        delete = "SET LOCAL enable_seqscan = off; DELETE FROM ONLY %s WHERE ctid = ANY (%s::tid[])"
        self.query(delete % (name, self._literal(places)))
        return list(wanted.elements())

    def _table(self, name: str) -> Table:
        if name not in self.tables:
            raise StoreError(f"an update or a state names the unknown table {name}")
        return self.tables[name]

    def _literal(self, value: Any) -> str:
        with self._connection.cursor() as cursor:
            return str(cursor.mogrify("%s", (value,)).decode())


def _sequence_values(names: Iterable[str]) -> str:
    return "ARRAY[{}]::text[]".format(
        ",".join(f"(SELECT last_value || ',' || is_called FROM {name})" for name in names)
    )


def _image(alias: str, columns: Sequence[str]) -> str:
    return "ROW({})::text".format(",".join(f"{alias}.{column}" for column in columns))


def _sort_ties(rows: Iterable[bytes]) -> Iterator[bytes]:
    """Complete the order of rows that the server has sorted only by their first `_HEAD_SIZE` characters."""
    for head, group in groupby(rows, lambda row: row[:_HEAD_SIZE]):
        if len(head) < _HEAD_SIZE:
            yield from group
        else:
            with tempfile.TemporaryFile() as file:
                yield from (row for (row,) in sorted_on_disk(([row] for row in group), Spool(file)))


def _digest(row: bytes) -> str:
    return hashlib.sha256(row).hexdigest()


def is_operating_error(error: psycopg2.Error) -> bool:
    """Return whether the server or the connection has failed, rather than the statement."""
    # The service's own functions can raise any code, and 55000 is that of `currval` in another session.
    if error.diag.source_function == "exec_stmt_raise" or error.pgcode == "55000":
        return False
    return error.pgcode is None or error.pgcode.startswith(_OPERATING_ERRORS)
