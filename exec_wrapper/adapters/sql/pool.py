"""The connections on which a replica executes the steps of clients."""

import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from exec_wrapper.adapters.shim import READ_ONLY, LanePage, Shim, SqlFields
from exec_wrapper.adapters.sql.backend import Backend, Lane
from exec_wrapper.adapters.sql.roles import Roles
from exec_wrapper.adapters.sql.server import CLIENT_CONNECTIONS_MAX
from exec_wrapper.protocol.description import Description
from exec_wrapper.protocol.sql.wire import SqlError

if TYPE_CHECKING:
    from exec_wrapper.adapters.sql.postgresql_store import SqlStore


class Pool:
    """Any thread may use it."""

    def __init__(self, description: Description, store: "SqlStore", roles: Roles, evict: Callable[[], None]) -> None:
        """`evict` returns a connection to the pool, if all are taken."""
        self._store, self._roles, self._evict = store, roles, evict
        directory = Path(description.run_directory)
        self._lanes = [
            Lane(number, Shim(description.shim_path, directory, number), LanePage(directory, number).sql)
            for number in range(1, CLIENT_CONNECTIONS_MAX + 1)
        ]
        self._idle: list[Backend] = []
        self._lock = threading.RLock()
        self._version, self._connection_version = store.schema.version, store.schema.connection_version

    def take(self, session: bytes, watch: Callable[[Backend], None]) -> Backend:
        """Return a connection in the state of a session. Restoring a PREPARE may wait for a lock, hence `watch`."""
        revision = self._store.staging.revision
        with self._lock:
            for backend in reversed(self._idle):
                if backend.session == session:
                    self._idle.remove(backend)
                    backend.lane.sql.begin_transaction()
                    return backend
            if not self._lanes and not self._idle:
                self._evict()
            if not self._lanes or len(self._idle) >= self._store.limits.idle_connections_max:
                self.close(self._idle.pop(0))
            backend = Backend(self._lanes.pop(), self._store.socket_directory, self._store.limits, revision)
        try:
            backend.lane.shim.set_access(READ_ONLY)
            backend.lane.sql.begin_transaction()
            backend.on_wait = lambda: watch(backend)
            backend.connect(session, self._store.database, self._store.schema.temporary_schemas, self._roles)
        except BaseException:
            self.close(backend)
            raise
        backend.lane.shim.take_refusal()
        backend.lane.sql.begin_transaction()
        return backend

    def release(self, backend: Backend) -> None:
        """Take back a connection whose transaction has ended, and whose session was saved."""
        self._reuse(backend, b"DISCARD SEQUENCES" if backend.lane.sql.sequences.count else b"")

    def abandon(self, backend: Backend) -> None:
        """Take back a connection in any state, and roll its transaction back."""
        if backend.is_ready and not backend.lane.sql.effects & SqlFields.CHANGED_SESSION:
            self._reuse(backend, b"ROLLBACK; DISCARD SEQUENCES")
        else:
            self.close(backend)

    def _reuse(self, backend: Backend, statement: bytes) -> None:
        with suppress(OSError, SqlError):  # Closing has the same effect.
            if statement:
                backend.on_wait, backend.lane.sql.stop, backend.lane.sql.is_probe = lambda: None, 0, False
                backend.query(statement)
                backend.lane.shim.take_refusal()
            if backend.is_reusable:
                with self._lock:
                    self._idle.append(backend)
                return
        self.close(backend)

    def close(self, backend: Backend) -> int:
        """End a connection, and return the effects that its transaction has had."""
        backend.close()
        effects = int(backend.lane.sql.effects)
        self._lanes.insert(0, backend.lane)
        return effects

    def drop_outdated(self) -> None:
        """After a schema change, close the idle connections that could answer differently from new ones."""
        schema = self._store.schema
        if self._version == schema.version:
            return
        with self._lock:
            for backend in list(self._idle):
                backend.forget_signatures()
                if self._connection_version != schema.connection_version or backend.has_own_objects:
                    self._idle.remove(backend)
                    self.close(backend)
            self._version, self._connection_version = schema.version, schema.connection_version

    def disconnect(self) -> None:
        """Close the idle connections, which may have cached roles and definitions."""
        with self._lock:
            while self._idle:
                self.close(self._idle.pop())
