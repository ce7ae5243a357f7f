"""The store's own connection to PostgreSQL: rows in their text form, sequences, and the creation of the schema."""

# ruff: noqa: S608 - names are quoted by the server, and values by the driver

import logging
import time
from collections import Counter
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import (
    Any,
    Container,
    ContextManager,
    Dict,
    Iterable,
    Iterator,
    List,
    Mapping,
    Optional,
    Sequence,
    Set,
    Tuple,
)

import psycopg2

from exec_wrapper.adapters.stores.postgresql_catalog import OF_SERVICE, Catalog, Table, read_catalog
from exec_wrapper.adapters.stores.sql_records import REORDERED_TABLE_BYTES_MAX, TRANSACTION_END_TIMEOUT_S, batches
from exec_wrapper.adapters.stores.store import StoreError

_logger = logging.getLogger(__name__)

DATABASE_COMMENT = "default administrative connection database"
"""The comment that `initdb` gives the database."""

_TEXT_SETTINGS = (
    "SET search_path = pg_catalog",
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
    " SET jit = off;"
) + ";".join(_TEXT_SETTINGS)
_PIN_SETTINGS = """
    INSERT INTO pg_db_role_setting SELECT 0, 'root'::regrole, array_agg(name || '=' || reset_val) || 'role=none'::text
    FROM pg_settings WHERE context = 'user' AND name !~ '^transaction_'
    HAVING NOT EXISTS (SELECT FROM pg_db_role_setting WHERE setrole = 'root'::regrole AND setdatabase = 0)
"""
# An idle connection also starts a short transaction when it catches up with the schema changes of others.
_IN_TRANSACTION = (
    " FROM pg_stat_get_activity(NULL) WHERE xact_start IS NOT NULL AND backend_type = 'client backend'"
    " AND state <> 'idle' AND pid <> pg_backend_pid()"
)
# Event triggers miss ALTER DATABASE, ALTER ROLE, a table that EXPLAIN ANALYZE creates, and the invalid index that a
# failed concurrent command leaves behind. Each of these changes the fingerprint.
_SCHEMA_CHANGES = """
    SELECT ARRAY(SELECT DISTINCT command FROM spare_capture.schema_changes), concat(
        (SELECT count(*) FROM pg_class WHERE relpersistence <> 't'),
        ARRAY(SELECT indexrelid FROM pg_index WHERE NOT indisvalid ORDER BY 1),
        ARRAY(SELECT s::text FROM pg_db_role_setting s WHERE setrole <> 'root'::regrole ORDER BY 1),
        (SELECT ROW(datconnlimit, datistemplate, datallowconn, shobj_description(oid, 'pg_database'))
         FROM pg_database WHERE datname = current_database())
    )
"""
_DROP_STATEMENTS = """
    SELECT format('DROP PUBLICATION %I;', pubname) FROM pg_publication
    UNION ALL SELECT format('DROP SCHEMA IF EXISTS %I CASCADE;', nspname) FROM pg_namespace n WHERE {of_service}
    UNION ALL SELECT format('DROP EXTENSION IF EXISTS %I CASCADE;', extname) FROM pg_extension WHERE oid >= 16384
    UNION ALL SELECT format(
        'ALTER DATABASE %1$I CONNECTION LIMIT -1 IS_TEMPLATE false ALLOW_CONNECTIONS true;'
        ' COMMENT ON DATABASE %1$I IS %2$L; GRANT ALL ON DATABASE %1$I TO %3$s;'
        ' GRANT CONNECT, TEMPORARY ON DATABASE %1$I TO PUBLIC;', datname, '{comment}', datdba::regrole
    ) FROM pg_database WHERE datname = current_database()
""".format(of_service=OF_SERVICE, comment=DATABASE_COMMENT)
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
_FETCHED_ROWS = 200
_TOO_LARGE = "54000"
_COMPRESSED_INSERTION = (
    "SET LOCAL default_toast_compression = pglz;"
    " CREATE TEMP TABLE pglz WITH (toast_tuple_target = 128) AS SELECT * FROM {given};"
    " SET LOCAL default_toast_compression = lz4;"
    " CREATE TEMP TABLE lz4 WITH (toast_tuple_target = 128) AS SELECT * FROM {given};"
    " RESET default_toast_compression;"
    " INSERT INTO {name} OVERRIDING SYSTEM VALUE SELECT {values} FROM pg_temp.pglz, pg_temp.lz4;"
    " DROP TABLE pg_temp.pglz, pg_temp.lz4"
)
_SMALLER_VALUE = "CASE WHEN pg_column_size(pglz.{0}) <= pg_column_size(lz4.{0}) THEN pglz.{0} ELSE lz4.{0} END"
# A nested value that is read back must also be readable by the statements that write it, which use more of the stack.
_REDUCE_STACK = (
    "SELECT set_config('max_stack_depth', (pg_size_bytes(current_setting('max_stack_depth')) / 1100)::text, true)"
)


def pin_settings(socket_directory: str) -> None:
    """Make the server's defaults the settings of `root`, so that the service's ALTER DATABASE SET spares the store."""
    with closing(Session(socket_directory, "template1")) as session:
        session.query(_PIN_SETTINGS)


class Session:
    """A connection as `root` in which no trigger fires and no foreign key is checked."""

    def __init__(self, socket_directory: str, database: str) -> None:
        self._connection = psycopg2.connect(host=socket_directory, user="root", dbname=database)
        self._connection.autocommit = True
        self.catalog = Catalog({}, {})
        self._incompletely_indexed: Set[str] = set()
        self.query(_SETTINGS)

    @property
    def tables(self) -> Dict[str, Table]:
        """The tables that `read_catalog` has found."""
        return self.catalog.tables

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()

    def is_connected(self) -> bool:
        """Return whether the server was still there at the last statement."""
        return not self._connection.closed

    def query(self, statement: str, arguments: Optional[Sequence[Any]] = None) -> List[Tuple[Any, ...]]:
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

    def suspended(self, names: Iterable[str]) -> ContextManager[None]:
        """Within a transaction, suspend everything that would judge the rows of these tables."""
        return self._suspending({key: value for name in names for key, value in self._table(name).suspensions.items()})

    # ── capture ──

    def install(self) -> None:
        """Create the store's own objects, unless the database has them."""
        if self.query("SELECT to_regnamespace('spare_capture')")[0][0] is None:
            files = (Path(__file__).with_name("postgresql_%s.sql" % name) for name in ("capture", "suspension"))
            script = "".join(file.read_text(encoding="utf-8") for file in files)
            self.query(script.replace("{text_settings}", " ".join(_TEXT_SETTINGS)))

    def read_catalog(self) -> None:
        """Find the tables and sequences."""
        self.catalog = read_catalog(self.query)
        # `setval` on a logged sequence takes a transaction id, which changes the snapshot.
        values = "".join(
            ", (SELECT ROW(last_value, is_called)::text FROM %s)" % name
            if sequence.is_unlogged
            else ", pg_sequence_last_value(%d)::text" % sequence.oid
            for name, sequence in self.catalog.sequences.items()
        )
        self.query(
            "DEALLOCATE ALL; PREPARE schema_changes AS %s;" % _SCHEMA_CHANGES
            + "PREPARE poll AS SELECT EXISTS (SELECT%s), concat(pg_current_snapshot(), ARRAY[''%s])"
            % (_IN_TRANSACTION, values)
        )

    def watch_tables(self) -> None:
        """Add the triggers that log rows, and clear the logs."""
        trigger = "CREATE OR REPLACE TRIGGER spare_capture_%s ON %s %s EXECUTE FUNCTION spare_capture.log_row();"
        events = (("row AFTER INSERT OR UPDATE OR DELETE", "FOR EACH ROW"), ("truncate BEFORE TRUNCATE", ""))
        triggers = "".join(trigger % (event, name, scope) for name in self.tables for event, scope in events)
        self.query(triggers + "TRUNCATE spare_capture.changed_rows, spare_capture.schema_changes")

    def poll(self) -> Tuple[bool, str]:
        """Return whether a transaction is open, and a text that changes with every write and every `nextval`."""
        is_open, position = self.query("EXECUTE poll")[0]
        return is_open, position

    def schema_changes(self) -> Tuple[List[str], str]:
        """Return the logged commands, and a text that changes with the schema changes that are not logged."""
        commands, fingerprint = self.query("EXECUTE schema_changes")[0]
        return sorted(commands), fingerprint

    def end_open_transactions(self, timeout_s: float = TRANSACTION_END_TIMEOUT_S) -> bool:
        """Close the connections whose transactions do not end in time. Return whether there were any."""
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline and self.query("SELECT pid" + _IN_TRANSACTION):
            time.sleep(0.001)
        return bool(self.query("SELECT pg_terminate_backend(pid, 60000)" + _IN_TRANSACTION))

    def disconnect_service(self) -> None:
        """Close the service's connections, and wait until they are gone."""
        self.query(
            "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_activity"
            " WHERE backend_type = 'client backend' AND usename <> 'root'"
        )

    # ── sequences ──

    def sequences(self) -> Dict[str, str]:
        """Return the arguments of `setval` that restore each sequence."""
        reads = ["(SELECT last_value || ',' || is_called FROM %s)" % name for name in self.catalog.sequences]
        values = self.query("SELECT ARRAY[%s]::text[]" % ",".join(reads))[0][0]
        return {name: values[index] for index, name in enumerate(self.catalog.sequences)}

    def set_sequence(self, name: str, value: str) -> None:
        """Set a sequence to a value that `sequences` returned."""
        self.query("SELECT setval(%s, %s, %s)", (name, *value.split(",")))

    def discard_cached_values(self, moved: Container[str]) -> None:
        """Make all sessions forget the values of sequences that they have reserved. Other replicas lack them.

        A sequence that has not moved can have been set back and used again. That shows in `log_cnt`, which the
        `ALTER SEQUENCE` below resets.
        """
        sizes = {name: one.cache_size for name, one in self.catalog.sequences.items() if one.cache_size > 1}
        if not sizes:
            return
        reads = ",".join("(SELECT log_cnt > 0 FROM %s)" % name for name in sizes)
        were_used = self.query("SELECT ARRAY[%s]" % reads)[0][0]
        for index, (name, size) in enumerate(sizes.items()):
            if name in moved or were_used[index]:
                self.query("ALTER SEQUENCE %s CACHE %d" % (name, size))

    # ── rows ──

    def read_rows(self, name: str) -> Iterator[bytes]:
        """Yield the rows of a table in canonical order, in a transaction of their own."""
        table = self._table(name)
        with self.transaction(), self.suspended([name] if table.calls_functions or table.computed_indexes else []):
            yield from self._fetch(name)

    def reads_back(self, name: str, rows: List[bytes]) -> bool:
        """Return whether the server turns the text of each row into a value that has the same text."""
        if self._table(name).has_plain_types or not rows:
            return True
        try:
            with self.transaction(), self._suspending(self._table(name).domain_suspensions):
                self.query(_REDUCE_STACK)
                select = "SELECT ROW(given.*)::text FROM "
                read = [
                    row[0].encode() for batch in batches(rows) for row in self.query(select + self._given(name, batch))
                ]
        except psycopg2.Error as error:
            if _is_operating_error(error):
                raise
            return False
        return read == rows

    def insert(self, name: str, rows: List[bytes]) -> None:
        """Insert rows that are in text form, into a table that is `suspended`.

        A row for which an index's expression fails in spite of the guards is kept, and left out of that index.
        """
        indexes = self._table(name).computed_indexes
        if not indexes:
            self._insert_all(name, rows)
        elif not self._attempt_insertion(name, rows):
            rejected = {}
            for index in indexes:
                with self._without_indexes(name, [other for other in indexes if other != index]):
                    rejected[index] = set(self._rejected_rows(name, rows))
            groups: Dict[Tuple[int, ...], List[bytes]] = {}
            for row in rows:
                groups.setdefault(tuple(index for index in indexes if row in rejected[index]), []).append(row)
            for failing, group in groups.items():
                with self._without_indexes(name, failing):
                    self._insert_all(name, group)
            if any(groups) and name not in self._incompletely_indexed:
                self._incompletely_indexed.add(name)
                _logger.warning("an index of table %s fails for stored rows; correct its expression or drop it", name)

    def delete(self, name: str, rows: List[bytes]) -> None:
        """Delete rows given in text form. In a table without a key, delete only as many duplicates as are listed."""
        table = self._table(name)
        missing_count = self._delete_by_key(name, rows) if table.lookup else self._delete_by_content(name, rows)
        if missing_count:
            raise StoreError("table %s lacks %d rows that an update replaces" % (name, missing_count))

    def reorder(self, name: str) -> None:
        """Rewrite a small table in canonical order. This also makes planner statistics equal on all replicas."""
        table = self._table(name)
        is_large = self.query("SELECT pg_table_size(%d)" % table.oid)[0][0] > REORDERED_TABLE_BYTES_MAX
        if is_large or (table.is_referenced and not table.key_index):
            return
        with self.transaction():
            # Autovacuum may hold a lock on the table while it waits for the row in pg_class that a suspension changes.
            self.query("LOCK ONLY " + name)
            with self.suspended([name] if table.computed_indexes or not table.key_index else []):
                if table.key_index:
                    self._attempt(
                        "CLUSTER {0} USING {1}; ALTER TABLE {0} SET WITHOUT CLUSTER".format(name, table.key_index)
                    )
                else:
                    rows = list(self._fetch(name))
                    self.query("TRUNCATE ONLY " + name)
                    self.insert(name, rows)

    def rebuild_indexes(self) -> None:
        """Rebuild the indexes that call functions, which may read tables that were loaded after their own."""
        for name, table in self.tables.items():
            if table.calls_functions:
                self._attempt("REINDEX TABLE " + name)

    # ── schema ──

    def clear(self) -> None:
        """Drop all of the service's objects. The database itself stays, so that idle connections survive."""
        self.end_open_transactions(0)
        self.query("".join(row[0] for row in self.query(_DROP_STATEMENTS)) + _RESET_DATABASE)

    def create_schema(self, definitions: str, owner: str) -> None:
        """Within a transaction, run the definitions from `postgresql_schema` as `owner`."""
        # Definitions from release 0.2.0 can include the store's triggers, on a table with a semicolon in its name.
        script = "GRANT USAGE ON SCHEMA spare_capture TO PUBLIC; SET ROLE %s; %s; %s;" % (
            self._literal(owner),
            definitions,
            _SETTINGS + "; REVOKE USAGE ON SCHEMA spare_capture FROM PUBLIC",
        )
        if not self._attempt(script):
            self.query("SELECT spare_capture.begin_stubs(); %s SELECT spare_capture.end_stubs()" % script)
        self.read_catalog()

    # ── internals ──

    @contextmanager
    def _suspending(self, statements: Mapping[str, str]) -> Iterator[None]:
        if statements:
            self.query("".join(statements))
        yield
        if statements:
            self.query("".join(statements.values()))

    def _attempt(self, statement: str) -> bool:
        """Within a transaction, execute statements. If the server rejects them, undo them and return False."""
        return self._rejection(statement) is None

    def _rejection(self, statement: str) -> Optional[str]:
        """Like `_attempt`, but return the SQLSTATE with which the statements are rejected, if any."""
        try:
            self.query("SAVEPOINT attempt; %s; RELEASE attempt" % statement)
        except psycopg2.Error as error:
            if _is_operating_error(error):
                raise
            self.query("ROLLBACK TO attempt; RELEASE attempt")
            return str(error.pgcode)
        return None

    def _insertion(self, name: str, rows: List[bytes]) -> str:
        return "INSERT INTO %s OVERRIDING SYSTEM VALUE SELECT * FROM %s" % (name, self._given(name, rows))

    def _attempt_insertion(self, name: str, rows: List[bytes], afterwards: str = "") -> bool:
        """See `_attempt`. A row that is too large for its table or an index is compressed as the service may have.

        The session chooses the method, and a value that is copied from another table stays compressed as it was there,
        whatever the options of its new column. Each value therefore gets the method that suits it best.
        """
        rejection = self._rejection(self._insertion(name, rows) + afterwards)
        if rejection != _TOO_LARGE or len(rows) > 1:
            return rejection is None
        values = ",".join(map(_SMALLER_VALUE.format, self._table(name).columns))
        insertion = _COMPRESSED_INSERTION.format(given=self._given(name, rows), name=name, values=values)
        return self._attempt(insertion + afterwards)

    def _insert_all(self, name: str, rows: List[bytes]) -> None:
        """Insert rows in their order, or raise the error of the first that fails however it is compressed."""
        if self._attempt_insertion(name, rows):
            return
        half = len(rows) // 2
        if half:
            self._insert_all(name, rows[:half])
            self._insert_all(name, rows[half:])
        else:
            self.query(self._insertion(name, rows))

    def _rejected_rows(self, name: str, rows: List[bytes]) -> List[bytes]:
        """Find the rows that cannot be inserted by bisection, and insert none."""
        if self._attempt_insertion(name, rows, "; ROLLBACK TO attempt"):
            return []
        half = len(rows) // 2
        return self._rejected_rows(name, rows[:half]) + self._rejected_rows(name, rows[half:]) if half else rows

    @contextmanager
    def _without_indexes(self, name: str, indexes: Sequence[int]) -> Iterator[None]:
        """The update of `pg_class` makes the server read the table's list of indexes again."""
        switch = (
            "UPDATE pg_index SET indislive = %s WHERE indexrelid = ANY (%s::oid[]);"
            " UPDATE pg_class SET relname = relname WHERE oid = %s"
        )
        self.query(switch, (False, list(indexes), self._table(name).oid))
        yield
        self.query(switch, (True, list(indexes), self._table(name).oid))

    def _fetch(self, name: str) -> Iterator[bytes]:
        table = self._table(name)
        image = _image("t", table.restored_columns)
        order = ",".join("t." + column for column in table.key) or image + ' COLLATE "C"'
        self.query("DECLARE content CURSOR FOR SELECT %s FROM ONLY %s t ORDER BY %s" % (image, name, order))
        while True:
            rows = self.query("FETCH %d content" % _FETCHED_ROWS)
            yield from (row[0].encode() for row in rows)
            if len(rows) < _FETCHED_ROWS:
                break
        self.query("CLOSE content")

    def _delete_by_key(self, name: str, rows: List[bytes]) -> int:
        """Look up each row in the index, whatever the planner believes about the size of the table."""
        place = "SELECT t.ctid FROM ONLY %s t WHERE %s" % (name, self._table(name).lookup)
        delete = "SET LOCAL enable_seqscan = off; DELETE FROM ONLY %s WHERE ctid = ANY (ARRAY(SELECT (%s) FROM %s))"
        statements = (delete % (name, place, self._given(name, batch)) + " RETURNING 1" for batch in batches(rows))
        return len(rows) - sum(len(self.query(statement)) for statement in statements)

    def _delete_by_content(self, name: str, rows: List[bytes]) -> int:
        table = self._table(name)
        missing = self._delete_images(name, table.columns, [row.decode() for row in rows])
        if missing and table.generated_columns:
            # Release 0.2.0 computed generated columns again, so its updates can name other values than were stored.
            columns = [column for column in table.columns if column not in table.generated_columns]
            given = self._given(name, [row.encode() for row in missing])
            images = self.query("SELECT %s FROM %s" % (_image("given", columns), given))
            missing = self._delete_images(name, columns, [row[0] for row in images])
        return len(missing)

    def _delete_images(self, name: str, columns: List[str], images: List[str]) -> List[str]:
        """Delete one row for each image in a single scan of the table; return the images that are left over."""
        wanted, places = Counter(images), []
        # The server looks up each row in a hash table of the constant array.
        scan = "SELECT t.ctid, {0} FROM ONLY {1} t WHERE {0} = ANY ({2}::text[])"
        for place, image in self.query(scan.format(_image("t", columns), name, self._literal(list(wanted)))):
            if wanted[image]:
                wanted[image] -= 1
                places.append(place)
        delete = "SET LOCAL enable_seqscan = off; DELETE FROM ONLY %s WHERE ctid = ANY (%s::tid[])"
        self.query(delete % (name, self._literal(places)))
        return list(wanted.elements())

    def _table(self, name: str) -> Table:
        if name not in self.tables:
            raise StoreError("an update or a state names the unknown table %s" % name)
        return self.tables[name]

    def _given(self, name: str, rows: List[bytes]) -> str:
        """The literals have no type, so the server reads them with the row type's input function and uses no cast."""
        return "unnest(%s::%s[]) given" % (self._literal([row.decode() for row in rows]), name)

    def _literal(self, value: Any) -> str:
        with self._connection.cursor() as cursor:
            return str(cursor.mogrify("%s", (value,)).decode())


def _image(alias: str, columns: Sequence[str]) -> str:
    return "ROW(%s)::text" % ",".join("%s.%s" % (alias, column) for column in columns)


def _is_operating_error(error: psycopg2.Error) -> bool:
    return error.pgcode is None or error.pgcode.startswith(_OPERATING_ERRORS)
