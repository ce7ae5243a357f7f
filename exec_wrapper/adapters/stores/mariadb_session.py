"""The store's own connection to MariaDB: reading the catalog and the rows, and writing records of a state.

Records of a state, in order:

    schema   COLLATION         sets the database's collation; drops all views, triggers and routines
    table    NAME  CREATE      creates a table
    rows     NAME  ROW...      inserts rows; each is a list of SQL literals
    counter  NAME  VALUE       sets the next AUTO_INCREMENT value
    objects  OBJECT...         creates routines, views and triggers; after the rows, so that no trigger fires
"""

import re
import time
from contextlib import suppress
from typing import Dict, Generator, Iterable, Iterator, List, NamedTuple, Set, Tuple

import pymysql
from pymysql.constants import COMMAND, ER

from exec_wrapper.adapters.stores.fields import pack_fields, unpack_fields
from exec_wrapper.adapters.stores.sql_records import (
    REORDERED_TABLE_BYTES_MAX,
    TRANSACTION_END_TIMEOUT_S,
    batches,
    text,
)
from exec_wrapper.adapters.stores.store import StoreError, UnsupportedChange

_SQL_MODE = b"NO_AUTO_VALUE_ON_ZERO,ALLOW_INVALID_DATES,NO_ENGINE_SUBSTITUTION"
_SETTINGS = (
    b"SET NAMES utf8mb4, sql_mode = '%s', sql_log_bin = 0, time_zone = '+00:00', foreign_key_checks = 0,"
    b" check_constraint_checks = 0, lock_wait_timeout = 60, max_statement_time = 0, net_write_timeout = 86400"
) % _SQL_MODE
_OBJECTS = b"""
    SELECT routine_type, routine_name, 0 AS position FROM information_schema.routines WHERE routine_schema = DATABASE()
    UNION ALL SELECT 'VIEW', table_name, 0 FROM information_schema.views WHERE table_schema = DATABASE()
    UNION ALL SELECT 'TRIGGER', trigger_name, action_order FROM information_schema.triggers
    WHERE trigger_schema = DATABASE()"""
_OPEN_TRANSACTION = re.compile(
    rb"^---TRANSACTION [^\n]*, ACTIVE[^\n]*\n(?:(?!---)[^\n]*\n){0,3}?MariaDB thread id (\d+)", re.MULTILINE
)
_SERVICE_CONNECTIONS = b"SELECT id FROM information_schema.processlist WHERE user NOT IN ('root', 'system user')"
_DISCONNECT_TIMEOUT_S = 60
_SORTED_COLUMNS_MAX = 16
_HERE = b" WHERE table_schema = DATABASE()"
_THIS_SCHEMA = b" WHERE schema_name = DATABASE()"

Row = Tuple[bytes, ...]


class Schema(NamedTuple):
    """The definitions in a database."""

    collation: bytes
    tables: Dict[bytes, bytes]
    """`CREATE TABLE` without the counter, by name."""
    objects: List[bytes]
    """Kind, name, SQL mode, collation and `CREATE` statement of each routine, view and trigger, packed."""


class Cascades(NamedTuple):
    """The parent tables whose changes cascade through foreign keys. The binary log omits the cascaded rows."""

    on_delete: Set[bytes]
    on_update: Dict[bytes, Set[int]]
    """The positions of the referenced columns, by table."""


def quote(name: bytes) -> bytes:
    """Return `name` as an SQL identifier."""
    return b"`%s`" % name.replace(b"`", b"``")


class Session:
    """A connection as `root` whose changes are not logged. All names and values are bytes."""

    def __init__(self, socket: str, database: str) -> None:
        self._connection = pymysql.connect(
            unix_socket=socket, user="root", database=database, autocommit=True, use_unicode=False, conv={}
        )
        self._columns: Dict[bytes, List[bytes]] = {}
        self._query_count = 0
        self.query(_SETTINGS)

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()

    def query(self, statement: bytes) -> List[Row]:
        """Execute a statement and return its rows."""
        with self._connection.cursor() as cursor:
            self._query_count += 1
            cursor.execute(statement)
            return list(cursor.fetchall())

    def activity(self) -> Tuple[int, int]:
        """Return the server's connection count, and a number that grows with each statement of another connection."""
        # PyMySQL has no public method for this command; SHOW STATUS takes ten times as long.
        self._connection._execute_command(COMMAND.COM_STATISTICS, b"")
        found = re.search(rb"Threads: (\d+) +Questions: (\d+)", self._connection._read_packet().get_all_data())
        assert found is not None
        return int(found[1]), int(found[2]) - self._query_count

    def end_open_transactions(self, timeout_s: float = TRANSACTION_END_TIMEOUT_S) -> bool:
        """Close the connections whose transactions do not end in time. Return whether there were any."""
        deadline = time.monotonic() + timeout_s
        while True:
            # information_schema.innodb_trx would be simpler, but it is a cache that may be 100 ms old.
            threads = _OPEN_TRANSACTION.findall(self.query(b"SHOW ENGINE INNODB STATUS")[0][2])
            if not threads or time.monotonic() >= deadline:
                self._disconnect(threads)
                return bool(threads)
            time.sleep(0.001)

    def disconnect_service(self) -> None:
        """Close the service's connections, and wait until they are gone."""
        deadline = time.monotonic() + _DISCONNECT_TIMEOUT_S
        while rows := self.query(_SERVICE_CONNECTIONS):
            if time.monotonic() > deadline:
                raise StoreError("a MariaDB connection is still open %d s after it was killed" % _DISCONNECT_TIMEOUT_S)
            self._disconnect([row[0] for row in rows])
            time.sleep(0.001)

    def sync_redo_log(self) -> None:
        """Make the commits of InnoDB durable. The server ignores the request unless it syncs at each commit."""
        self.query(b"SET @usual = @@innodb_flush_log_at_trx_commit, GLOBAL innodb_flush_log_at_trx_commit = 1")
        self.query(b"FLUSH LOCAL ENGINE LOGS")
        self.query(b"SET GLOBAL innodb_flush_log_at_trx_commit = @usual")

    def counters(self) -> Dict[bytes, bytes]:
        """Return the next AUTO_INCREMENT value of each table that has one."""
        rows = self.query(b"SELECT table_name, auto_increment FROM information_schema.tables" + _HERE)
        return {name: value for name, value in rows if value is not None}

    def schema(self) -> Schema:
        """Read all definitions."""
        self._columns.clear()
        tables = {}
        listing = b"SELECT table_name, table_type FROM information_schema.tables%s AND table_type <> 'VIEW'" % _HERE
        for name, kind in sorted(self.query(listing)):
            if kind != b"BASE TABLE":
                raise UnsupportedChange("table %s is of type %s, which cannot be replicated" % (text(name), text(kind)))
            definition = self.query(b"SHOW CREATE TABLE " + quote(name))[0][1]
            tables[name] = re.sub(rb"(\n\) ENGINE=\w+) AUTO_INCREMENT=\d+", rb"\1", definition)
        found = sorted(self.query(_OBJECTS), key=lambda row: (row[0] == b"TRIGGER", int(row[2]), row))
        collation = self.query(b"SELECT default_collation_name FROM information_schema.schemata" + _THIS_SCHEMA)[0][0]
        return Schema(collation, tables, [self._read_object(kind, name) for kind, name, _ in found])

    def cascades(self) -> Cascades:
        """Read which foreign keys cascade deletes or updates."""
        cascades = Cascades(set(), {})
        for parent, column, on_delete, on_update in self.query(
            b"SELECT k.referenced_table_name, k.referenced_column_name, r.delete_rule, r.update_rule"
            b" FROM information_schema.key_column_usage k JOIN information_schema.referential_constraints r"
            b" USING (table_name, constraint_name) WHERE k.table_schema = DATABASE()"
            b" AND r.constraint_schema = DATABASE() AND k.referenced_table_name IS NOT NULL"
        ):
            if on_delete not in (b"RESTRICT", b"NO ACTION"):
                cascades.on_delete.add(parent)
            if on_update not in (b"RESTRICT", b"NO ACTION"):
                positions = {index for index, row in enumerate(self._describe(parent)) if row[0] == column.lower()}
                cascades.on_update.setdefault(parent, set()).update(positions)
        return cascades

    def records(self, schema: Schema, tables: Iterable[bytes]) -> Generator[bytes, None, None]:
        """Yield the records that create `tables` and all routines, views and triggers."""
        counters = self.counters()
        yield pack_fields([b"schema", schema.collation])
        for name in sorted(tables):
            yield pack_fields([b"table", name, schema.tables[name]])
            for batch in batches(self._read_rows(name)):
                yield pack_fields([b"rows", name, *batch])
            if name in counters:
                yield pack_fields([b"counter", name, counters[name]])
        yield pack_fields([b"objects", *schema.objects])

    def write(self, kind: bytes, fields: List[bytes]) -> None:
        """Apply one record of a snapshot."""
        if kind == b"schema":
            self._columns.clear()
            self.query(b"ALTER DATABASE COLLATE " + quote(fields[0]))
            for object_kind, name, _ in self.query(_OBJECTS):
                self.query(b"DROP %s %s" % (object_kind, quote(name)))
        elif kind == b"table":
            self.query(fields[1])
        elif kind == b"rows":
            columns = b",".join(self._stored_columns(fields[0]))
            statement = b"INSERT INTO %s (%s) VALUES (%s)" % (quote(fields[0]), columns, b"),(".join(fields[1:]))
            self._query_with(b"SET NAMES binary", statement)
        elif kind == b"counter":
            self.query(b"ALTER TABLE %s AUTO_INCREMENT = %d" % (quote(fields[0]), int(fields[1])))
        elif kind == b"objects":
            self._create_objects([unpack_fields(field) for field in fields])
        else:
            raise StoreError("a MariaDB record has the unknown kind %r" % kind[:20])

    def clear(self, database: bytes) -> None:
        """Replace the database with an empty one. Running statements would hold locks, so they are killed first."""
        self.query(b"ROLLBACK")
        self.query(_SETTINGS)
        self.end_open_transactions(0)
        busy = b"SELECT id FROM information_schema.processlist WHERE command = 'Query' AND id <> CONNECTION_ID()"
        self._disconnect([row[0] for row in self.query(busy + b" AND user <> 'root'")])
        self.query(b"CREATE OR REPLACE DATABASE " + quote(database))
        self.query(b"USE " + quote(database))

    def reorder(self, table: bytes) -> None:
        """Sort a small table that is not stored in the order of a primary key."""
        status = self.query(
            b"SELECT data_length FROM information_schema.tables%s AND table_name = %s" % (_HERE, _literal(table))
        )
        if status and int(status[0][0] or 0) <= REORDERED_TABLE_BYTES_MAX:
            order = self._key(table) or self._stored_columns(table)[:_SORTED_COLUMNS_MAX]
            self.query(b"ALTER TABLE %s ORDER BY %s" % (quote(table), b",".join(order)))

    def reset_settings(self) -> None:
        """Restore the session's settings, which the `BINLOG` statement overwrites with those of its events."""
        self.query(_SETTINGS)

    def _read_rows(self, table: bytes) -> Iterator[bytes]:
        # The text form of a FLOAT has only six digits.
        values = [
            b"QUOTE(CAST(%s AS BINARY))" % (b"CAST(%s AS DOUBLE)" % quote(name) if kind == b"float" else quote(name))
            for name, kind, is_generated in self._describe(table)
            if is_generated == b"NEVER"
        ]
        row = b"CONCAT_WS(',', %s)" % b",".join(values)
        order = b",".join(self._key(table)) or b"SHA2(%s, 256)" % row
        with self._connection.cursor(pymysql.cursors.SSCursor) as cursor:
            cursor.execute(b"SELECT %s FROM %s ORDER BY %s" % (row, quote(table), order))
            for (value,) in cursor:
                if not value:
                    raise StoreError("a row of table %s is larger than max_allowed_packet" % text(table))
                yield value

    def _describe(self, table: bytes) -> List[Row]:
        return self.query(
            b"SELECT LOWER(column_name), data_type, is_generated FROM information_schema.columns%s"
            b" AND table_name = %s ORDER BY ordinal_position" % (_HERE, _literal(table))
        )

    def _stored_columns(self, table: bytes) -> List[bytes]:
        if table not in self._columns:
            self._columns[table] = [quote(row[0]) for row in self._describe(table) if row[2] == b"NEVER"]
        return self._columns[table]

    def _key(self, table: bytes) -> List[bytes]:
        return [quote(row[4]) for row in self.query(b"SHOW INDEX FROM " + quote(table)) if row[2] == b"PRIMARY"]

    def _read_object(self, kind: bytes, name: bytes) -> bytes:
        row = self.query(b"SHOW CREATE %s %s" % (kind, quote(name)))[0]
        mode, statement, collation = (_SQL_MODE, row[1], row[3]) if kind == b"VIEW" else (row[1], row[2], row[4])
        return pack_fields([kind, name, mode, collation, statement])

    def _create_objects(self, objects: List[List[bytes]]) -> None:
        """Create routines, views and triggers. A view may depend on a later one, so it is retried if that is
        missing.
        """
        while objects:
            postponed = []
            for fields in objects:
                _, _, mode, collation, statement = fields
                settings = b"SET sql_mode = %s, collation_connection = %s" % (_literal(mode), _literal(collation))
                try:
                    self._query_with(settings, statement)
                except pymysql.MySQLError as error:
                    if error.args[0] not in (ER.NO_SUCH_TABLE, ER.BAD_FIELD_ERROR):
                        raise
                    postponed.append(fields)
            if len(postponed) == len(objects):
                raise UnsupportedChange("view %s refers to a missing table or column" % text(objects[0][1]))
            objects = postponed

    def _query_with(self, settings: bytes, statement: bytes) -> None:
        self.query(settings)
        try:
            self.query(statement)
        finally:
            self.query(_SETTINGS)

    def _disconnect(self, threads: List[bytes]) -> None:
        for thread in threads:
            with suppress(pymysql.err.OperationalError):  # The connection has just closed.
                self.query(b"KILL CONNECTION %d" % int(thread))


def _literal(value: bytes) -> bytes:
    return b"'%s'" % value.replace(b"\\", b"\\\\").replace(b"'", b"''")
