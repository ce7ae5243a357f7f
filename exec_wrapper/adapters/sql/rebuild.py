"""Rebuilds pins and open transactions from the window; see docs/internals/rules/postgresql-concurrency.md, C5.

The window has every update since the oldest of them. A rebuild undoes those updates and then redoes them. On the way,
it takes the snapshot of each missing pin, and repeats each step of an open transaction at its old place.
"""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial
from typing import TYPE_CHECKING

from exec_wrapper.adapters.sql.readers import Readers
from exec_wrapper.adapters.sql.writers import Writers
from exec_wrapper.protocol.sql.rounds import read_steps
from exec_wrapper.stores.store import StoreError

if TYPE_CHECKING:
    from exec_wrapper.adapters.sql.postgresql_store import SqlStore


_ALL_PROCESSES = range(2**31)


class RebuildFailed(StoreError):
    """Raised if the database may be in an earlier state. It must then be loaded again."""


class _Updates:
    """Gathers consecutive updates, so that a row which many of them change is written once."""

    def __init__(self, write: Callable[[list[bytes]], None], bytes_max: int) -> None:
        self._write, self._size, self._bytes_max = write, 0, bytes_max
        self._gathered: list[bytes] = []

    def add(self, update: bytes) -> None:
        self._gathered.append(update)
        self._size += len(update)
        if self._size > self._bytes_max:
            self.flush()

    def flush(self) -> None:
        if self._size:
            self._write(self._gathered)
        self._gathered, self._size = [], 0


class Rebuild:
    """One rebuild. Only detached reads may run meanwhile."""

    def __init__(self, store: "SqlStore", readers: Readers, writers: Writers) -> None:
        self._store, self._readers, self._writers, self._head = store, readers, writers, store.window.head
        self._redone = _Updates(self._redo, store.limits.merged_bytes_max)

    def run(self) -> None:
        """Afterwards the replica has every pin, and each writer of the window is open or lost."""
        store, pinned = self._store, self._readers.pinned
        missing = {start: pin for pin, start in self._head.pins.items() if pin not in pinned}
        self._writers.close(bytes.fromhex(self._head.base))
        if (first := min([*missing, *self._head.writers.values()], default=None)) is None:
            return
        try:
            undone = _Updates(partial(store.repeat_rows, is_backward=True), store.limits.merged_bytes_max)
            for _, part in store.window.parts(first, is_backward=True):
                undone.add(part.update)
            undone.flush()
            for start, part in store.window.parts(first, is_backward=False):
                if start in missing:
                    self._redone.flush()
                    pinned[missing[start]] = store.snapshots.take()
                self._restore(part.earlier, start)
                self._redone.add(part.update)
                self._restore(part.later, start)
            self._redone.flush()
            self._writers.draws.revert()
        except (OSError, StoreError) as error:
            raise RebuildFailed(f"cannot rebuild the open transactions: {error}") from error

    def _restore(self, records: bytes, start: int) -> None:
        """Repeat the steps, in the window's part at `start`, of the transactions that are still open."""
        for record in read_steps(records):
            if self._head.writers.get(record.key.hex(), start + 1) <= start:
                self._redone.flush()
                self._writers.restore(record)

    def _redo(self, updates: list[bytes]) -> None:
        """Redo updates around the locks of restored writers. After a failure, split them to find the one at fault."""
        if not self._writers:
            self._store.repeat_rows(updates)
            return
        try:
            self._store.repeat_rows(updates, is_beside_locks=True)
        except StoreError:
            if half := len(updates) // 2:
                self._redo(updates[:half])
                self._redo(updates[half:])
            else:
                self._redo_by_force(updates[0])

    def _redo_by_force(self, update: bytes) -> None:
        """Redo an update in another thread, and give up each transaction whose lock blocks it."""
        with self._store.own_session() as session:
            process_id = session.query("SELECT real_pg_backend_pid()")[0][0]
        with ThreadPoolExecutor(1) as thread:
            redone = thread.submit(self._store.redo_after_locks, update)
            try:
                while not wait([redone], self._store.limits.check_s).done:
                    self._writers.lose(self._store.snapshots.blockers(process_id))
            except StoreError:
                self._writers.lose(_ALL_PROCESSES)  # The thread must end.
                raise
        redone.result()
