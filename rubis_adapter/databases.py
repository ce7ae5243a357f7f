"""Holds all SQL differences between MariaDB and PostgreSQL that affect the adapter and the update manager."""

from collections.abc import Sequence
from typing import Any, Final

from sqlalchemy import URL, Connection, Engine, Table, create_engine

ISOLATION: Final = "READ COMMITTED"
"""Requests execute one at a time. At this level, locking reads and plain reads see the same rows in both databases."""

STATEMENTS_REMEMBERED_MAX: Final = 256
_IS_READ_ONLY: Final = "is_read_only"
"""A key of `Connection.info`, which lasts as long as the session in the database."""
_statements: dict[tuple[str, str, int, bool | None], str] = {}


def open_engine(url: URL | str, *, ends_transactions: bool = False) -> Engine:
    """Create an engine for the service's database. Connections are pooled and are not checked before use.

    Args:
      url: the database URL.
      ends_transactions: whether the caller always ends its transaction before returning a connection, as `begin()`
          does. The pool then skips its own rollback, which saves one round trip per request.
    """
    return create_engine(
        url,
        isolation_level=ISOLATION,
        pool_size=2,
        max_overflow=2,
        pool_reset_on_return=None if ends_transactions else "rollback",
        # Rows that are read back together are unrelated, so SQLAlchemy would warn: "SELECT statement has a cartesian
        # product between FROM element(s)". The product has one row, since each table is read by one key.
        enable_from_linting=False,
    )


def is_postgres(connection: Connection) -> bool:
    """Return True for PostgreSQL and False for MariaDB."""
    return connection.dialect.name == "postgresql"


def quoted(connection: Connection, name: str) -> str:
    """Quote a table or column name for this database."""
    return connection.dialect.identifier_preparer.quote(name)


def insert_sql(connection: Connection, table: Table, row_count: int, is_upsert: bool) -> str:
    """Return a driver-level INSERT for `row_count` rows with all columns.

    With `is_upsert`, existing rows are updated. MariaDB treats a collision on any unique key as an existing row, so use
    this only for tables whose only unique key is the primary key.
    """
    key = (connection.dialect.name, table.name, row_count, is_upsert)
    if key not in _statements:
        columns = [quoted(connection, name) for name in table.columns.keys()]  # noqa: SIM118 - values are columns
        row = "(" + ", ".join(["%s"] * len(columns)) + ")"
        names = f"{quoted(connection, table.name)} ({', '.join(columns)})"
        end = _upsert_clause(connection, columns[0], columns[1:]) if is_upsert else ""
        _remember(key, f"INSERT INTO {names} VALUES {', '.join([row] * row_count)}{end}")  # noqa: S608 - no values in it
    return _statements[key]


def delete_sql(connection: Connection, table: Table, row_count: int) -> str:
    """Return a driver-level DELETE for `row_count` rows by id."""
    key = (connection.dialect.name, table.name, row_count, None)
    if key not in _statements:
        places = ", ".join(["%s"] * row_count)
        _remember(key, f"DELETE FROM {quoted(connection, table.name)} WHERE id IN ({places})")  # noqa: S608
    return _statements[key]


def _upsert_clause(connection: Connection, key: str, others: Sequence[str]) -> str:
    if is_postgres(connection):
        return f" ON CONFLICT ({key}) DO UPDATE SET " + ", ".join(f"{name} = EXCLUDED.{name}" for name in others)
    return " ON DUPLICATE KEY UPDATE " + ", ".join(f"{name} = VALUES({name})" for name in others)


def _remember(key: tuple[str, str, int, bool | None], statement: str) -> None:
    if len(_statements) >= STATEMENTS_REMEMBERED_MAX:
        _statements.clear()
    _statements[key] = statement


def set_read_only(connection: Connection, is_read_only: bool) -> None:
    """Make the database refuse or allow writes in the connection's later transactions. Call it between transactions.

    A change of mode costs a round trip on MariaDB. psycopg sends the mode with `BEGIN`.
    """
    if connection.info.get(_IS_READ_ONLY, False) == is_read_only:
        return
    if is_postgres(connection):
        driver_connection: Any = connection.connection.driver_connection
        driver_connection.read_only = is_read_only
    else:
        connection.exec_driver_sql(f"SET SESSION TRANSACTION READ {'ONLY' if is_read_only else 'WRITE'}")
    connection.info[_IS_READ_ONLY] = is_read_only


def commit_durably(connection: Connection) -> None:
    """Commit the open transaction, and return only when it and all earlier commits are on disk.

    - PostgreSQL: set `synchronous_commit` for this transaction. Its commit record follows all earlier ones in the log.
    - MariaDB: set `innodb_flush_log_at_trx_commit`, which is global only, to 1. The commit then writes and syncs the
      whole log. `FLUSH ENGINE LOGS` and `FLUSH LOGS` do not call `fdatasync` while the setting is 0 (MariaDB 10.11).

    The transaction must have changed something, because an empty commit writes nothing to the log.
    """
    if is_postgres(connection):
        connection.exec_driver_sql("SET LOCAL synchronous_commit = on")
        connection.commit()
        return
    connection.exec_driver_sql("SET GLOBAL innodb_flush_log_at_trx_commit = 1")
    try:
        connection.commit()
    finally:
        connection.exec_driver_sql("SET GLOBAL innodb_flush_log_at_trx_commit = 0")
        connection.rollback()
