"""Rebuilds pins and open transactions: undoes the updates of the window, and redoes it (C5)."""

import logging
from typing import TYPE_CHECKING, Callable, List

from exec_wrapper.adapters.sql.readers import Readers
from exec_wrapper.adapters.sql.writers import Writers
from exec_wrapper.protocol.sql.rounds import read_steps
from exec_wrapper.stores.store import StoreError

if TYPE_CHECKING:
    from exec_wrapper.adapters.sql.postgresql_store import SqlStore

_logger = logging.getLogger(__name__)


class RebuildFailed(StoreError):
    """Raised if the database may be in an earlier state. It must then be loaded again."""


class _Updates:
    """Gathers consecutive updates, so that a row which many of them change is written once."""

    def __init__(self, write: Callable[[List[bytes]], None], bytes_max: int) -> None:
        self._write, self._size, self._bytes_max = write, 0, bytes_max
        self._gathered: List[bytes] = []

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
        self._redone, self._is_stale = _Updates(self._redo, store.limits.merged_bytes_max), False

    def run(self) -> None:
        """Afterwards the replica has every pin, and its writers are those of the window, or stale."""
        store, pinned = self._store, self._readers.pinned
        missing = {start: pin for pin, start in self._head.pins.items() if pin not in pinned}
        self._writers.close(bytes.fromhex(self._head.base))
        if (first := min([*missing, *self._head.writers.values()], default=None)) is None:
            return
        try:
            undone = _Updates(
                lambda updates: store.repeat_rows(updates, is_backward=True), store.limits.merged_bytes_max
            )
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
            raise RebuildFailed("cannot rebuild the open transactions: %s" % error) from error

    def _restore(self, records: bytes, start: int) -> None:
        for record in read_steps(records):
            if self._head.writers.get(record.key.hex(), start + 1) <= start and not self._is_stale:
                self._redone.flush()
                if not self._is_stale and not self._writers.restore(record):
                    self._give_up("a step has another result")

    def _redo(self, updates: List[bytes]) -> None:
        if self._writers:
            try:
                self._store.repeat_rows(updates, is_beside_locks=True)
                return
            except StoreError as error:
                self._give_up(str(error))
        self._store.repeat_rows(updates)

    def _give_up(self, reason: str) -> None:
        _logger.warning("the open transactions must give way, because they cannot be rebuilt: %s", reason)
        self._is_stale = True
        self._writers.close(bytes.fromhex(self._head.base), is_stale=True)
