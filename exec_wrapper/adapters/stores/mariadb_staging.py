"""Work tables in a database that the service cannot see.

A staging table has the columns of one of the service's tables, but no constraints, triggers or generated columns. It
converts between SQL values and the row images of the binary log, so that the store need not know their formats.
"""

from contextlib import closing, contextmanager
from typing import Iterator, List, Sequence

from exec_wrapper.adapters.stores.mariadb_binlog import WRITE, Rows
from exec_wrapper.adapters.stores.mariadb_connection import Connection, Row, quote
from exec_wrapper.adapters.stores.sql_records import batches

_DATABASE = b"$spare"
"""No service's database can have this name."""
_STAGING = b"staging"
STAGING_TABLE = b"%s.%s" % (quote(_DATABASE), _STAGING)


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
    """A staging table, which keeps rows in the order of their insertion."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection

    def add_images(self, layout: bytes, images: Sequence[bytes]) -> None:
        """Insert the row images of the service's table."""
        for batch in batches(images):
            self.connection.apply_event(_DATABASE, Rows(_STAGING, layout, WRITE, False, batch))

    def select(self, values: bytes) -> List[Row]:
        """Evaluate expressions for each row."""
        return self.connection.query(b"SELECT %s FROM %s" % (values, STAGING_TABLE))

    def images_of(self, verb: bytes, columns: bytes, rows: bytes) -> List[Rows]:
        """Return the events that insert rows of SQL literals. `verb` is `INSERT` or `INSERT IGNORE`."""
        log = self.connection.follow_log(_DATABASE)
        with self.connection.using(b"NAMES binary, sql_log_bin = 1, binlog_row_image = FULL"):
            self.connection.query(b"%s INTO %s (%s) VALUES (%s)" % (verb, STAGING_TABLE, columns, rows))
        return [event for event in log.read() if isinstance(event, Rows)]


@contextmanager
def staging(connection: Connection, columns: bytes) -> Iterator[Staging]:
    """Provide an empty staging table on a session of its own. Only one exists at a time."""
    with closing(connection.another()) as other:
        other.query(b"CREATE DATABASE IF NOT EXISTS " + quote(_DATABASE))
        other.query(b"CREATE OR REPLACE TABLE %s (%s) ENGINE=MyISAM" % (STAGING_TABLE, columns))
        try:
            yield Staging(other)
        finally:
            other.query(b"DROP TABLE " + STAGING_TABLE)
