"""Holds snapshots of the database, on which reads can run while others commit."""

import itertools
import threading
from collections import Counter
from contextlib import suppress
from typing import Any, NamedTuple

import psycopg2

from exec_wrapper.adapters.shim import SqlFields
from exec_wrapper.stores.store import StoreError

_NO_TIMEOUTS = "-c statement_timeout=0 -c idle_session_timeout=0 -c idle_in_transaction_session_timeout=0"


class Snapshot(NamedTuple):
    """A value of the type `pg_snapshot`, with the cursor that keeps its rows from being vacuumed."""

    cursor: str
    text: str

    def impose(self, fields: SqlFields) -> None:
        """Make all further queries of a connection use this snapshot, even those of a running statement."""
        first, end, *running = (int(xid) % 2**32 for xid in self.text.replace(":", ",").split(",") if xid)
        fields.snapshot_running.set(running)
        fields.snapshot_xmin = first
        fields.snapshot_xmax = end


class Snapshots:
    """One connection has a cursor for each snapshot. Any thread may use it."""

    def __init__(self, socket_directory: str, database: str) -> None:
        self._address = {"host": socket_directory, "dbname": database, "user": "root"}
        self._session: Any = None
        """Unlike the store's own session, it may run beside a schema change; see `on_utility` in preload/sql.c."""
        self._lock, self._numbers = threading.Lock(), itertools.count()
        self._users: Counter[Snapshot] = Counter()

    def take(self) -> Snapshot:
        """Return a snapshot of what is committed now. Raises `StoreError`."""
        with self._lock:
            cursor = f"snapshot{next(self._numbers)}"
            declare = f"DECLARE {cursor} CURSOR FOR SELECT pg_current_snapshot()::text; FETCH {cursor}"
            begin = "" if self._users else "BEGIN ISOLATION LEVEL READ COMMITTED;"
            snapshot = Snapshot(cursor, self._query(begin + declare)[0][0])
            self._users[snapshot] = 1
        return snapshot

    def share(self, snapshot: Snapshot) -> Snapshot:
        """Add a user, who must release the snapshot too."""
        with self._lock:
            self._users[snapshot] += 1
        return snapshot

    def confirm(self) -> None:
        """Raise `StoreError` if the connection has ended, because a vacuum may then have removed rows."""
        with self._lock:
            self._query("SHOW port")

    def blockers(self, process_id: int) -> list[int]:
        """Return the processes for which one waits. The store's own session may be busy, or be that process."""
        with self._lock:
            return list(self._query(f"SELECT pg_catalog.pg_blocking_pids({process_id})")[0][0])

    def release(self, snapshot: Snapshot) -> None:
        """Remove a user."""
        with self._lock, suppress(StoreError):  # The end of the connection has released it.
            self._users[snapshot] -= 1
            if not self._users[snapshot]:
                del self._users[snapshot]
                self._query("CLOSE " + snapshot.cursor if self._users else "ROLLBACK")

    def disconnect(self) -> None:
        """Close the connection until the next `take`."""
        assert not self._users, "C7: a snapshot is held for as long as it is in use"
        if self._session is not None:
            self._session.close()
        self._session = None

    def _query(self, statement: str) -> list[tuple[Any, ...]]:
        try:
            if self._session is None:
                self._session = psycopg2.connect(**self._address, options=_NO_TIMEOUTS)
                self._session.autocommit = True
            with self._session.cursor() as cursor:
                cursor.execute(statement)
                return list(cursor.fetchall()) if cursor.description else []
        except psycopg2.Error as error:
            raise StoreError("cannot hold a snapshot: {}".format(str(error).split("\n")[0])) from error
