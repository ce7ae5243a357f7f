"""The store's own connection to PostgreSQL: the catalog, rows in their text form, and sequences.

Tables and sequences are named as `schema.name`, quoted where SQL needs it.
"""

# ruff: noqa: S608 - names are quoted by the server, and values by the driver

import time
from collections import Counter
from pathlib import Path
from typing import Any, Dict, Iterator, List, NamedTuple, Optional, Sequence, Tuple

import psycopg2

from exec_wrapper.adapters.stores.sql_records import REORDERED_TABLE_BYTES_MAX, TRANSACTION_END_TIMEOUT_S
from exec_wrapper.adapters.stores.store import StoreError, UnsupportedChange

_TEXT_SETTINGS = (
    "SET search_path = pg_catalog",
    "SET DateStyle = 'ISO, YMD'",
    "SET IntervalStyle = postgres",
    "SET TimeZone = UTC",
    "SET extra_float_digits = 1",
    "SET bytea_output = hex",
    "SET lc_monetary = 'C'",
)
_SETTINGS = (
    "RESET ALL; SET ROLE NONE; SET session_replication_role = replica; SET lock_timeout = '60s';"
    " SET statement_timeout = 0; SET client_min_messages = error; SET client_encoding = UTF8;"
) + ";".join(_TEXT_SETTINGS)
_OF_SERVICE = "n.nspname !~ '^pg_' AND n.nspname NOT IN ('information_schema', 'spare_capture')"
_RELATIONS = (
    """
    SELECT c.oid, c.oid::regclass::text, c.relkind,
        ARRAY(SELECT quote_ident(attname) FROM pg_attribute
              WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND attgenerated = '' ORDER BY attnum),
        ARRAY(SELECT quote_ident(attname) FROM unnest(i.indkey) WITH ORDINALITY k (number, position)
              JOIN pg_attribute ON attrelid = c.oid AND attnum = number WHERE position <= i.indnkeyatts
              ORDER BY position),
        (SELECT quote_ident(relname) FROM pg_class WHERE oid = i.indexrelid),
        EXISTS (SELECT FROM pg_constraint WHERE confrelid = c.oid),
        EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgenabled IN ('A', 'R'))
            OR EXISTS (SELECT FROM pg_rewrite WHERE ev_class = c.oid AND ev_enabled IN ('A', 'R'))
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    LEFT JOIN pg_index i ON i.indrelid = c.oid AND i.indisprimary
    WHERE c.relkind IN ('r', 'S', 'm', 'f') AND """
    + _OF_SERVICE
)
_IN_TRANSACTION = (
    " FROM pg_stat_get_activity(NULL) WHERE xact_start IS NOT NULL AND backend_type = 'client backend'"
    " AND pid <> pg_backend_pid()"
)
_UNSUPPORTED_KINDS = {"m": "a materialized view", "f": "a foreign table"}
_FETCHED_ROWS = 200


class Table(NamedTuple):
    """A table that holds rows; a partitioned table is represented by its partitions."""

    oid: int
    columns: List[str]
    """Quoted; without generated columns."""
    key: List[str]
    """The quoted columns of the primary key; empty if there is none."""
    key_index: Optional[str]
    is_referenced: bool


class Session:
    """A connection as `root` in which no trigger fires and no foreign key is checked."""

    def __init__(self, socket_directory: str, database: str) -> None:
        self._connection = psycopg2.connect(host=socket_directory, user="root", dbname=database)
        self._connection.autocommit = True
        self.tables: Dict[str, Table] = {}
        self._sequences: Dict[str, int] = {}
        self.query(_SETTINGS)

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()

    def query(self, statement: str, arguments: Optional[Sequence[Any]] = None) -> List[Tuple[Any, ...]]:
        """Execute statements and return the rows of the last."""
        with self._connection.cursor() as cursor:
            cursor.execute(statement, arguments)
            return list(cursor.fetchall()) if cursor.description else []

    def install(self) -> None:
        """Create the objects that capture changes, unless the database has them."""
        if self.query("SELECT to_regnamespace('spare_capture')")[0][0] is None:
            script = Path(__file__).with_name("postgresql_capture.sql").read_text(encoding="utf-8")
            self.query(script.replace("{text_settings}", " ".join(_TEXT_SETTINGS)))

    def read_catalog(self) -> None:
        """Find the tables and sequences."""
        self.tables, self._sequences = {}, {}
        relations = sorted(self.query(_RELATIONS), key=lambda row: row[1])
        for oid, name, kind, columns, key, key_index, is_referenced, fires_on_replicas in relations:
            if kind in _UNSUPPORTED_KINDS:
                raise UnsupportedChange("%s is %s, which cannot be replicated" % (name, _UNSUPPORTED_KINDS[kind]))
            if fires_on_replicas:
                raise UnsupportedChange("table %s has an ALWAYS or REPLICA trigger or rule; it would fire twice" % name)
            if kind == "S":
                self._sequences[name] = oid
            else:
                self.tables[name] = Table(oid, columns, key, key_index, is_referenced)
        values = "".join(", pg_sequence_last_value(%d)" % oid for oid in self._sequences.values())
        self.query(
            "DEALLOCATE ALL; PREPARE poll AS SELECT EXISTS (SELECT%s), concat(pg_current_snapshot(), ARRAY[0%s])"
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

    def sequences(self) -> Dict[str, str]:
        """Return the arguments of `setval` that restore each sequence."""
        reads = ["(SELECT last_value || ',' || is_called FROM %s)" % name for name in self._sequences]
        values = self.query("SELECT ARRAY[%s]::text[]" % ",".join(reads))[0][0]
        return {name: values[index] for index, name in enumerate(self._sequences)}

    def set_sequence(self, name: str, value: str) -> None:
        """Set a sequence to a value that `sequences` returned."""
        self.query("SELECT setval(%s, %s, %s)", (name, *value.split(",")))

    def read_rows(self, name: str) -> Iterator[bytes]:
        """Yield the rows of a table in canonical order."""
        self.query("BEGIN; DECLARE content CURSOR FOR SELECT ROW(t.*)::text FROM %s" % self._in_order(name))
        while True:
            rows = self.query("FETCH %d content" % _FETCHED_ROWS)
            yield from (row[0].encode() for row in rows)
            if len(rows) < _FETCHED_ROWS:
                break
        self.query("COMMIT")

    def insert(self, name: str, rows: List[bytes]) -> None:
        """Insert rows that are in text form."""
        columns = ",".join(self._table(name).columns)
        target = "%s (%s) OVERRIDING SYSTEM VALUE" % (name, columns) if columns else name
        self.query("INSERT INTO %s SELECT %s FROM %s" % (target, columns, self._unnest(name, rows)))

    def delete(self, name: str, rows: List[bytes]) -> None:
        """Delete rows given in text form. In a table without a key, delete only as many duplicates as are listed."""
        key = self._table(name).key
        if key:
            match = "(%s) IN (SELECT %s FROM %s)" % (",".join(key), ",".join(key), self._unnest(name, rows))
        else:
            counts = Counter(row.decode() for row in rows)
            match = (
                "ctid IN (SELECT place FROM (SELECT ctid AS place, ROW(t.*)::text AS image, row_number() OVER"
                " (PARTITION BY ROW(t.*)::text) AS number FROM ONLY %s t) numbered JOIN unnest(%s::text[], %s)"
                " wanted (image, count) USING (image) WHERE number <= count)"
            ) % (name, self._literal(list(counts)), self._literal(list(counts.values())))
        deleted = len(self.query("DELETE FROM ONLY %s WHERE %s RETURNING 1" % (name, match)))
        if deleted != len(rows):
            raise StoreError("table %s lacks %d rows that an update replaces" % (name, len(rows) - deleted))

    def reorder(self, name: str) -> None:
        """Rewrite a small table in canonical order. This also makes planner statistics equal on all replicas."""
        table = self.tables[name]
        if self.query("SELECT pg_table_size(%d)" % table.oid)[0][0] > REORDERED_TABLE_BYTES_MAX:
            return
        if table.key_index:
            self.query("CLUSTER %s USING %s; ALTER TABLE %s SET WITHOUT CLUSTER" % (name, table.key_index, name))
        elif not table.is_referenced:
            rows = list(self.read_rows(name))
            self.query("BEGIN; TRUNCATE ONLY " + name)
            self.insert(name, rows)
            self.query("COMMIT")

    def clear(self) -> None:
        """Drop all of the service's objects. The database itself stays, so that idle connections survive."""
        self.query("ROLLBACK")
        self.query(_SETTINGS)
        self.end_open_transactions(0)
        for (schema,) in self.query("SELECT quote_ident(nspname) FROM pg_namespace n WHERE " + _OF_SERVICE):
            self.query("DROP SCHEMA IF EXISTS %s CASCADE" % schema)
        self.query("CREATE SCHEMA public AUTHORIZATION pg_database_owner; GRANT USAGE ON SCHEMA public TO PUBLIC")
        self.query("COMMENT ON SCHEMA public IS 'standard public schema'")

    def create_schema(self, definitions: str, owner: str) -> None:
        """Run the output of `pg_dump --schema-only` as `owner`."""
        self.query("SET ROLE %s; %s" % (self._literal(owner), definitions))
        self.query(_SETTINGS)
        self.read_catalog()

    def _table(self, name: str) -> Table:
        if name not in self.tables:
            raise StoreError("an update or a state names the unknown table %s" % name)
        return self.tables[name]

    def _in_order(self, name: str) -> str:
        order = ",".join("t." + column for column in self.tables[name].key) or 'ROW(t.*)::text COLLATE "C"'
        return "ONLY %s t ORDER BY %s" % (name, order)

    def _unnest(self, name: str, rows: List[bytes]) -> str:
        return "unnest(%s::text[]::%s[]) given" % (self._literal([row.decode() for row in rows]), name)

    def _literal(self, value: Any) -> str:
        with self._connection.cursor() as cursor:
            return str(cursor.mogrify("%s", (value,)).decode())
