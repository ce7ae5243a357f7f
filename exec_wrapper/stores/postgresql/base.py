"""The operations that do not depend on how a PostgreSQL store replicates definitions: marks, syncs, checks, dumps."""

import signal
import string
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any, Generic

import psycopg2

from exec_wrapper.scrub.postgresql_pages import check_postgresql_pages
from exec_wrapper.scrub.steps import BUSY, QUERIED_BYTES_MAX, Check, Damage, Query, Uncovered
from exec_wrapper.stores.fields import pack_fields, unpack_fields
from exec_wrapper.stores.labels import describe_postgresql
from exec_wrapper.stores.postgresql.connection import Connection, SessionT
from exec_wrapper.stores.postgresql.history import History
from exec_wrapper.stores.postgresql.rows import RowCapture, sequence_records
from exec_wrapper.stores.postgresql.schema import print_dump
from exec_wrapper.stores.postgresql.session import Session
from exec_wrapper.stores.sql_records import OutdatedDatabase, net_effect
from exec_wrapper.stores.sql_servers import POSTGRESQL_PROGRAMS
from exec_wrapper.stores.store import CannotResume

_SURVIVES_CRASH = """
    SELECT current_setting('fsync')::boolean AND current_setting('full_page_writes')::boolean
    AND NOT EXISTS (SELECT FROM pg_class WHERE relpersistence = 'u' AND relkind = 'r'
                    AND relnamespace <> 'spare_capture'::regnamespace)
"""

Execute = Callable[[str], list[tuple[Any, ...]]]

# An expression or a predicate would run the service's code, so only the structure of such an index is checked.
_INDEXES = """
    SELECT c.oid, c.oid::regclass::text, indrelid, num_nonnulls(indexprs, indpred) = 0
    FROM pg_index JOIN pg_class c ON c.oid = indexrelid JOIN pg_am a ON a.oid = relam
    WHERE c.oid >= 16384 AND relkind = 'i' AND relpersistence <> 't' AND amname = 'btree' AND indisvalid AND indisready
"""
_IS_LOCKED = """
    SELECT count(*) FROM pg_lock_status() WHERE mode = 'AccessExclusiveLock' AND locktype IN ('relation', 'object')
"""
# The functions exist only in this transaction, so that the catalogs stay equal on all replicas. In a database for SQL
# clients, the usual `pg_table_size` returns NULL.
_CHECK = """
    CREATE FUNCTION spare_capture.check_index(regclass, boolean) RETURNS void LANGUAGE c STRICT
    AS '$libdir/amcheck', 'bt_index_check';
    CREATE FUNCTION spare_capture.checked_bytes(regclass) RETURNS bigint LANGUAGE internal STRICT AS 'pg_table_size';
    SELECT spare_capture.check_index({index}, {is_plain})
    WHERE greatest(spare_capture.checked_bytes({table}), spare_capture.checked_bytes({index})) <= {bytes_max}
"""
_CORRUPTED, _LOCK_TIMEOUT = ("XX001", "XX002"), "55P03"


class BaseStore(ABC, Generic[SessionT]):
    """The common part of `PostgreSqlStore` and `SqlStore`. Implements `Store`. Implements `ResumableStore`."""

    _rows: RowCapture[SessionT]
    shutdown_signal = signal.SIGINT

    def __init__(self, name: str, socket_directory: str, database: str, user: str) -> None:
        self.name, self.socket_directory, self.database, self._user = name, socket_directory, database, user
        self._connection: Connection[SessionT] = Connection(name, database)

    @abstractmethod
    def apply(self, update: bytes) -> None:
        """See `Store`."""

    @abstractmethod
    def _connect(self) -> None:
        """Give the connection a new session."""

    @abstractmethod
    def _start_capture(self) -> None:
        """Take the present content as the replicated state, from which the next change is measured."""

    @abstractmethod
    def _captured_fingerprint(self) -> str:
        """Return the fingerprint of the definitions in the replicated state."""

    def close(self) -> None:
        self._connection.close()

    def resume(self, mark: str, keep: Callable[[str], None] | None) -> None:
        """See `ResumableStore`. All sequences are set, because a crash advances or resets them."""
        with self._connection.errors():
            self._connect()
            past = self._history.since(mark)
            # The third word of a mark is the version of the store's own objects in the database.
            is_outdated = mark.split()[2:] != [self._session.version]
            commands, fingerprint = self._read_fingerprint(past.fingerprint)
            # A fingerprint begins with the number of relations, and `install` has added some to an older database.
            ignored = string.digits if is_outdated else ""
            if commands or fingerprint.lstrip(ignored) != past.fingerprint.lstrip(ignored):
                raise CannotResume("the schema of PostgreSQL has changed since the last sync")
            self._start_capture()
            changed = {name: table.oid for name, table in self._session.tables.items() if table.oid in past.rows}
            redo, undo = self._rows.change_records(
                (name, *net_effect(*past.rows[oid])) for name, oid in changed.items()
            )
            if keep is not None:
                latest = self._history.mark(self._rows.sequences, self._captured_fingerprint())
                self.apply(pack_fields(undo + redo))  # Proves that the way back works, and changes nothing.
                self.flush()
                keep(latest)
            self.apply(pack_fields(undo + sequence_records(past.sequences)))
            if is_outdated:
                raise OutdatedDatabase("another release has set up PostgreSQL")

    def mark(self) -> str | None:
        with self._connection.errors():
            if not self._session.query(_SURVIVES_CRASH)[0][0]:
                self._history.clear()
                return None
            mark = self._history.mark(self._rows.sequences, self._captured_fingerprint())
        self.flush()
        return mark

    def leave(self) -> str:
        """See `ClosableStore`. The shutdown makes the mark durable."""
        with self._connection.errors():
            mark = self._history.mark(self._rows.sequences, self._captured_fingerprint())
        self.close()
        return mark

    def take_up(self, note: str) -> None:
        self.resume(note, None)

    def release_before(self, mark: str) -> None:
        with self._connection.errors():
            self._history.release_before(mark)

    def prevent_writes(self) -> None:
        """See `DatabaseStore`. The shim does all of it, because a session can override the server's settings."""

    def flush(self) -> None:
        """Make everything that is committed survive a power cut, except the rows of unlogged tables."""
        with self._connection.errors():
            # A synchronous commit syncs the log up to its own record, but only if its transaction has written to it.
            self._session.query("SET LOCAL synchronous_commit = on; SELECT pg_logical_emit_message(true, 'spare', '')")

    def check_disk(self, directory: Path) -> Check:
        """See `CheckedStore`."""
        return check_postgresql(directory, lambda statement: self._session.query(statement))

    def describe_update(self, update: bytes) -> list[tuple[str, bytes]]:
        """See `Store`. A row is named by its first column."""
        return list(self.describe_state(iter(unpack_fields(update))))

    def describe_state(self, records: Iterator[bytes]) -> Iterator[tuple[str, bytes]]:
        return describe_postgresql(records)

    def dump(self, path: Path) -> None:
        """See `Store`. The store need not be open."""
        with self._connection.errors(), closing(Session(self.socket_directory, self.database)) as session:
            lines = print_dump(session, self._pg_dump)
            with path.open("wb") as file, closing(lines):
                file.writelines(lines)

    def _read_fingerprint(self, marked: str) -> tuple[list[str], str]:
        """Like `Session.schema_changes`, with a fingerprint that can be compared with the `marked` one."""
        return self._session.schema_changes()

    @property
    def _session(self) -> SessionT:
        return self._connection.session

    @property
    def _history(self) -> History:
        return self._connection.history

    @property
    def _pg_dump(self) -> list[str]:
        address = ["--host=" + self.socket_directory, "--username=root", "--dbname=" + self.database]
        return [POSTGRESQL_PROGRAMS + "/pg_dump", *address]


def check_postgresql(directory: Path, execute: Execute) -> Check:
    """Check the checksums of all pages, and the B-trees of small tables with `amcheck`.

    `amcheck` finds what no checksum shows, such as a write that the disk has lost. It runs between requests, because in
    the background its locks would block them, and its snapshot would keep dead rows on this replica alone.
    `execute` runs statements on the store's current connection.
    """
    yield from check_postgresql_pages(directory)
    indexes: list[int] = []
    yield Query(lambda: indexes.extend(row[0] for row in execute(_INDEXES)))
    for index in indexes:
        yield Query(partial(_check_index, execute, index))


def _check_index(execute: Execute, index: int) -> Uncovered | None:
    if execute(_IS_LOCKED)[0][0]:  # The transaction of an SQL client stays open between its requests.
        return BUSY
    for _, name, table, is_plain in execute(_INDEXES + f" AND c.oid = {index}"):
        execute("BEGIN; SET LOCAL lock_timeout = 100")
        try:
            execute(_CHECK.format(index=index, table=table, is_plain=is_plain, bytes_max=QUERIED_BYTES_MAX))
        except psycopg2.Error as error:
            if error.pgcode in _CORRUPTED:
                raise Damage(f"PostgreSQL's index {name} is broken, or does not match its table") from None
            if error.pgcode == _LOCK_TIMEOUT:
                return BUSY
            return Uncovered(f"amcheck has failed on the index {name} with SQLSTATE {error.pgcode}")
        finally:
            execute("ROLLBACK")
    return None
