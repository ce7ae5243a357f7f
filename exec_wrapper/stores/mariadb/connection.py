"""The store's own connection to MariaDB: its work tables, and what it does to the server and to other connections."""

import base64
import os
import re
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

import pymysql
from pymysql.constants import COMMAND, CR

from exec_wrapper.stores.mariadb.binlog import WRITE, BinlogReader, Rows, build_events
from exec_wrapper.stores.sql_records import TRANSACTION_END_TIMEOUT_S, batches
from exec_wrapper.stores.store import StoreError

SQL_MODE = b"NO_AUTO_VALUE_ON_ZERO,ALLOW_INVALID_DATES,NO_ENGINE_SUBSTITUTION"
_SETTINGS = (
    b"SET NAMES utf8mb4, sql_mode = '%s', sql_log_bin = 0, time_zone = '+00:00', foreign_key_checks = 0,"
    b" check_constraint_checks = 0, unique_checks = 1, innodb_strict_mode = 0, explicit_defaults_for_timestamp = 1,"
    b" max_heap_table_size = 1 << 40, sql_safe_updates = 0, sql_big_selects = 1, sql_select_limit = ~0,"
    b" sql_quote_show_create = 1, lock_wait_timeout = 60, max_statement_time = 0, net_write_timeout = 86400"
) % SQL_MODE
"""The session accepts whatever any session of the service can have stored, whatever the server's defaults are."""
_STATEMENT_END_TIMEOUT_S = 0.5
"""A connection still counts as busy for a moment after it has replied."""
_PACKET_BYTES_MAX = 1 << 30
_OPEN_TRANSACTION = re.compile(
    rb"^---TRANSACTION [^\n]*, ACTIVE[^\n]*\n(?:(?!---)[^\n]*\n){0,3}?MariaDB thread id (\d+)", re.MULTILINE
)
_SERVICE_CONNECTIONS = b"SELECT id FROM information_schema.processlist WHERE user NOT IN ('root', 'system user')"
_DISCONNECT_TIMEOUT_S = 60
_STAGING_DATABASE, _STAGING = b"$spare", b"staging"
"""No service's database can have this name."""
STAGING_TABLE = b"`%s`.%s" % (_STAGING_DATABASE, _STAGING)

Row = tuple[bytes, ...]


def quote(name: bytes) -> bytes:
    """Return `name` as an SQL identifier."""
    return b"`%s`" % name.replace(b"`", b"``")


def literal(value: bytes) -> bytes:
    """Return `value` as an SQL string."""
    return b"'%s'" % value.replace(b"\\", b"\\\\").replace(b"'", b"''")


def is_rejection(error: pymysql.MySQLError) -> bool:
    """Whether the server has rejected a statement, as opposed to a failure of the connection."""
    return bool(error.args and error.args[0]) and not CR.CR_ERROR_FIRST <= error.args[0] < 3000


class Connection:
    """A connection as `root` whose changes are not logged. All names and values are bytes."""

    def __init__(self, socket: str, database: str) -> None:
        self.address = socket, database
        self._query_count = 0
        self._knows_log_format = False
        self._client = self._connect()
        # A row takes more space in a `BINLOG` statement than in the service's. A connection keeps its first limit.
        self.query(b"SET GLOBAL max_allowed_packet = %d" % _PACKET_BYTES_MAX)
        try:
            unlimited = self._connect()
        finally:
            self.query(b"SET GLOBAL max_allowed_packet = @@SESSION.max_allowed_packet")
            self.close()
        self._client = unlimited
        self.reset_settings()
        facts = b"SELECT DATABASE(), @@datadir, %s, @@version" % file_name(b"DATABASE()")
        self.database, top, name, version = self.query(facts)[0]
        """The name as the server spells it, which depends on `lower_case_table_names`."""
        self.directory = Path(os.fsdecode(top + name))
        self.recomputes_generated = not version.startswith(b"10.")
        """Whether the server ignores the generated values in an event that it applies; see `mariadb.generated`."""

    def close(self) -> None:
        """Close the connection."""
        self._client.close()

    def query(self, statement: bytes) -> list[Row]:
        """Execute a statement and return its rows."""
        with self._client.cursor() as cursor:
            self._query_count += 1
            cursor.execute(statement)
            return list(cursor.fetchall())

    def stream(self, statement: bytes) -> Iterator[Row]:
        """Execute a statement and yield its rows, without keeping them in memory."""
        with self._client.cursor(pymysql.cursors.SSCursor) as cursor:
            self._query_count += 1
            cursor.execute(statement)
            yield from cursor

    @contextmanager
    def using(self, settings: bytes) -> Iterator[None]:
        """Change settings of the session during the block."""
        self.query(b"SET " + settings)
        try:
            yield
        finally:
            self.reset_settings()

    def dialect_of(self, kind: bytes) -> AbstractContextManager[None]:
        """Use the SQL mode in which the server knows a kind of object."""
        return self.using(b"sql_mode = ORACLE") if kind.startswith(b"PACKAGE") else nullcontext()

    def reset_settings(self) -> None:
        """Restore the session's settings."""
        # The server refuses to set sql_log_bin inside a transaction.
        self.query(b"ROLLBACK")
        self.query(_SETTINGS)

    # ── the logs ──

    def follow_log(self, database: bytes) -> BinlogReader:
        """Return a reader of the changes that the binary log records from now on."""
        file, offset = self.query(b"SHOW MASTER STATUS")[0][:2]
        base = Path(os.fsdecode(self.query(b"SELECT @@log_bin_basename")[0][0]))
        return BinlogReader(base.with_name(os.fsdecode(file)), int(offset), database, self._savepoint_key)

    def apply_event(self, database: bytes, rows: Rows) -> None:
        """Insert, update or delete rows. No trigger fires, and no `CHECK` constraint is evaluated."""
        if not self._knows_log_format:
            self.query(b"BINLOG '%s'" % base64.b64encode(self.follow_log(database).format_description))
            self._knows_log_format = True
        self.query(b"BINLOG '%s'" % base64.b64encode(build_events(database, rows)))
        if rows.checks_foreign_keys:  # The statement has overwritten the session's setting with the event's.
            self.query(b"SET foreign_key_checks = 0")

    def sync_redo_log(self) -> None:
        """Make the commits of InnoDB durable. The server ignores the request unless it syncs at each commit."""
        self.query(b"SET @usual = @@innodb_flush_log_at_trx_commit, GLOBAL innodb_flush_log_at_trx_commit = 1")
        self.query(b"FLUSH LOCAL ENGINE LOGS")
        self.query(b"SET GLOBAL innodb_flush_log_at_trx_commit = @usual")

    # ── the service's connections ──

    def activity(self) -> tuple[int, int]:
        """Return the server's connection count, and a number that grows with each statement of another connection."""
        # PyMySQL has no public method for this command; SHOW STATUS takes ten times as long.
        self._client._execute_command(COMMAND.COM_STATISTICS, b"")
        found = re.search(rb"Threads: (\d+) +Questions: (\d+)", self._client._read_packet().get_all_data())
        assert found is not None
        return int(found[1]), int(found[2]) - self._query_count

    def open_transactions(self) -> list[bytes]:
        """Return the ids of the connections that have one. `innodb_trx` is a cache that may be 100 ms old."""
        return _OPEN_TRANSACTION.findall(self.query(b"SHOW ENGINE INNODB STATUS")[0][2])

    def end_open_transactions(self, timeout_s: float = TRANSACTION_END_TIMEOUT_S) -> bool:
        """Close the connections whose transactions do not end in time. Return whether there were any."""
        deadline = time.monotonic() + timeout_s
        while True:
            threads = self.open_transactions()
            if not threads or time.monotonic() >= deadline:
                self._disconnect(threads)
                return bool(threads)
            time.sleep(0.001)

    def service_sessions(self) -> set[int]:
        """Return the ids of the service's connections."""
        return {int(row[0]) for row in self.query(_SERVICE_CONNECTIONS)}

    def disconnect_service(self, kept: Collection[int] = ()) -> None:
        """Close the service's other connections, and wait until they are gone."""
        deadline = time.monotonic() + _DISCONNECT_TIMEOUT_S
        while rows := [row for row in self.query(_SERVICE_CONNECTIONS) if int(row[0]) not in kept]:
            if time.monotonic() > deadline:
                raise StoreError(f"a MariaDB connection is still open {_DISCONNECT_TIMEOUT_S} s after it was killed")
            self._disconnect([row[0] for row in rows])
            time.sleep(0.001)

    def clear(self, database: bytes) -> None:
        """Replace the database with an empty one. Running statements would hold locks, so they are killed first."""
        self.reset_settings()
        self.end_open_transactions(0)
        busy = b"SELECT id FROM information_schema.processlist WHERE command = 'Query' AND id <> CONNECTION_ID()"
        deadline = time.monotonic() + _STATEMENT_END_TIMEOUT_S
        while (rows := self.query(busy + b" AND user <> 'root'")) and time.monotonic() < deadline:
            time.sleep(0.001)
        self._disconnect([row[0] for row in rows])
        self.query(b"CREATE OR REPLACE DATABASE " + quote(database))
        self.query(b"USE " + quote(database))

    def _connect(self) -> "pymysql.Connection[pymysql.cursors.Cursor]":
        socket, database = self.address
        # Preparing for TLS takes longer than all the rest of a local connection.
        options: dict[str, Any] = {"autocommit": True, "use_unicode": False, "conv": {}, "ssl_disabled": True}
        return pymysql.connect(unix_socket=socket, user="root", database=database, **options)

    def _savepoint_key(self, name: bytes) -> bytes:
        """Return a value that is equal for the names that the server takes for the same savepoint."""
        if name.isascii():
            return name.upper().decode().encode("utf-16-be")
        query = b"SELECT WEIGHT_STRING(_utf8mb3 x'%s' COLLATE utf8mb3_general_ci)" % name.hex().encode()
        return self.query(query)[0][0]

    def _disconnect(self, threads: list[bytes]) -> None:
        for thread in threads:
            with suppress(pymysql.err.OperationalError):  # The connection has just closed.
                self.query(b"KILL CONNECTION %d" % int(thread))


def file_name(expression: bytes) -> bytes:
    """Return the SQL expression for the name that the server gives to the files of a table or a database."""
    return b"CAST(CONVERT(%s USING filename) AS BINARY)" % expression


@contextmanager
def temporary_table(connection: Connection, definition: bytes, engine: bytes = b"MyISAM") -> Iterator[bytes]:
    """Provide the name of a temporary table, defined by a list of columns or by a query. This commits nothing."""
    name = b"mysql.spare_work"
    columns, query = (b"", definition) if definition.startswith(b"SELECT ") else (b"(%s)" % definition, b"")
    connection.query(b"CREATE OR REPLACE TEMPORARY TABLE %s %s ENGINE=%s %s" % (name, columns, engine, query))
    try:
        yield name
    finally:
        connection.query(b"DROP TEMPORARY TABLE " + name)


class Staging:
    """A staging table, in a database that the service cannot see. It keeps rows in the order of their insertion.

    It has the columns of one of the service's tables, but no constraints, triggers or generated columns. It converts
    between SQL values and the row images of the binary log, so that the store need not know their formats.
    """

    def __init__(self, connection: Connection) -> None:
        self.connection = connection

    def add_images(self, layout: bytes, images: Sequence[bytes]) -> None:
        """Insert the row images of the service's table."""
        for batch in batches(images):
            self.connection.apply_event(_STAGING_DATABASE, Rows(_STAGING, layout, WRITE, False, batch))

    def select(self, values: bytes) -> list[Row]:
        """Evaluate expressions for each row."""
        return self.connection.query(b"SELECT %s FROM %s" % (values, STAGING_TABLE))

    def images_of(self, verb: bytes, columns: bytes, rows: bytes) -> list[Rows]:
        """Return the events that insert rows of SQL literals. `verb` is `INSERT` or `INSERT IGNORE`."""
        log = self.connection.follow_log(_STAGING_DATABASE)
        with self.connection.using(b"NAMES binary, sql_log_bin = 1, binlog_row_image = FULL"):
            self.connection.query(b"%s INTO %s (%s) VALUES (%s)" % (verb, STAGING_TABLE, columns, rows))
        return [event for event in log.read() if isinstance(event, Rows)]


@contextmanager
def staging(connection: Connection, columns: bytes) -> Iterator[Staging]:
    """Provide an empty staging table on a second session, so that creating it commits nothing. Only one may exist."""
    with closing(Connection(*connection.address)) as other:
        other.query(b"CREATE DATABASE IF NOT EXISTS " + quote(_STAGING_DATABASE))
        other.query(b"CREATE OR REPLACE TABLE %s (%s) ENGINE=MyISAM" % (STAGING_TABLE, columns))
        try:
            yield Staging(other)
        finally:
            other.query(b"DROP TABLE " + STAGING_TABLE)
