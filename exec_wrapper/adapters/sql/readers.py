"""Executes queries and transactions that only read, beside the writers (C7, C8).

A reader names a *pin*, a state that this replica holds as a snapshot. Instead, `LATEST` means that each step sees the
latest state, and `NO_PIN` that the read is a single request. A slow read takes a snapshot and *detaches*, so that
writes can pass it.
"""

import threading
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from exec_wrapper.adapters.sql.backend import Backend
from exec_wrapper.adapters.sql.pool import Pool
from exec_wrapper.adapters.sql.results import Repeat, Result
from exec_wrapper.adapters.sql.transaction import NotInLane, Transaction, Watch
from exec_wrapper.protocol.sql import requests
from exec_wrapper.protocol.sql.requests import IDLE, LATEST, NO_PIN, Request
from exec_wrapper.protocol.sql.spool import Spool
from exec_wrapper.protocol.sql.wire import CONFLICT, SqlError

if TYPE_CHECKING:
    from exec_wrapper.adapters.sql.postgresql_snapshots import Snapshot
    from exec_wrapper.adapters.sql.postgresql_store import SqlStore

Detach = Callable[[], bool] | None
"""Asks that other requests need not wait for this one. If that is granted, the caller may no longer use the store."""


class ReadsSequence(NotInLane):
    """Raised if a step has read a sequence that an open writer may have moved."""


class _Reader:
    def __init__(self, request: Request) -> None:
        self.key, self.pin = request.key, request.pin
        self.transaction: Transaction | None = None
        self.snapshot: Snapshot | None = None
        self.latest: tuple[Request, Result] | None = None
        """For further pages, and for a request that is repeated in the log."""
        self.is_detached = self.is_interrupted = False


class Readers:
    """Keeps the latest transactions open for their next steps. That is only a cache."""

    def __init__(self, store: "SqlStore", pool: Pool) -> None:
        self._store, self._pool, self._snapshots, self._limits = store, pool, store.snapshots, store.limits
        self.pinned: dict[str, Snapshot] = {}
        """The snapshots of the window's pins, as far as this replica has them."""
        self._kept: dict[bytes, _Reader] = {}
        """By the keys of their transcripts, from the least recently used."""
        self._running: set[_Reader] = set()
        self._changed = threading.Condition()
        """Guards the last two."""

    def run(self, request: Request, watch: Watch, detach: Detach, is_alone: bool, allows_sequences: bool) -> Result:
        """Execute the last step of a request."""
        whole = request._replace(page=0) if request.page else request
        if (first := self._kept.get(request.key)) and first in self._running and (is_alone or (detach and detach())):
            with self._changed:  # The cell has repeated a read that is still running.
                self._changed.wait_for(lambda: first not in self._running)
            if not is_alone:
                if (latest := first.latest) and latest[0] == whole:
                    return latest[1]
                raise NotInLane
        reader = self._claim(request)
        is_kept, detach_s = False, time.monotonic() + self._limits.detach_s

        def check(backend: Backend) -> None:
            nonlocal detach_s
            if reader.is_interrupted:
                raise NotInLane
            watch(backend)
            if detach and not reader.is_detached and reader.transaction and time.monotonic() >= detach_s:
                if reader.snapshot is None:
                    reader.snapshot = self._snapshots.take()
                    reader.snapshot.impose(backend.lane.sql)
                reader.is_detached = True  # Another request may run before `detach` returns.
                reader.is_detached, detach_s = detach(), time.monotonic() + self._limits.detach_s

        try:
            if reader.latest is None or reader.latest[0] != whole:
                reader.latest = whole, self._execute(reader, request, check, allows_sequences)
            result = reader.latest[1]
            is_kept = result.status != IDLE or result.output.size > (request.page + 1) * self._limits.page_bytes
            return result
        finally:
            self._finish(reader, is_kept)

    def has_sequence_cursor(self, key: bytes) -> bool:
        """Return whether the next step of a kept transaction would raise `ReadsSequence`."""
        transaction = reader.transaction if (reader := self._kept.get(key)) else None
        return transaction is not None and transaction.has_sequence_cursor

    def _execute(self, reader: _Reader, request: Request, watch: Watch, allows_sequences: bool) -> Result:
        """Continue the reader's transaction, or replay it on another connection if the request does not continue it."""
        transaction, end = reader.transaction, request.staged_bytes + len(request.tail)
        if (
            not transaction
            or (transaction.attempt, reader.pin) != (request.attempt, request.pin)
            or (transaction.offset >= end)
        ):
            self._clear(reader)
            transaction = Transaction(self._store, self._pool.take(request.session, watch), request)
            reader.transaction, reader.pin = transaction, request.pin
        backend, pinned = transaction.backend, self.pinned.get(request.pin.hex())
        if pinned and not reader.snapshot:
            reader.snapshot = self._snapshots.share(pinned)
            pinned.impose(backend.lane.sql)
        transaction.skips_from = 0 if request.pin == LATEST else request.pinned_bytes if pinned else None
        result = _run(transaction, request, watch, allows_sequences)
        if request.pin == NO_PIN:
            _check_single(request, result, backend)
        if result.status == IDLE:
            transaction.save_session(result)
            reader.transaction = None
            self._pool.release(backend)
        elif request.pin == LATEST:
            backend.lane.sql.snapshot_xmax = 0  # Ends `Snapshot.impose`.
        if reader.snapshot:
            self._snapshots.confirm()
            if result.status == IDLE or request.pin == LATEST:
                self._snapshots.release(reader.snapshot)
                reader.snapshot = None
        return result

    def _claim(self, request: Request) -> _Reader:
        """Return the kept reader for a request, or a new one, and mark it as running."""
        if len(self._kept) > self._limits.kept_readers_max:
            self._drop(list(self._kept)[:1])
        with self._changed:
            if self._kept.get(request.key) in self._running:
                raise NotInLane
            reader = _Reader(request)
            if request.pin != NO_PIN:
                reader = self._kept[request.key] = self._kept.pop(request.key, reader)
            self._running.add(reader)
        return reader

    def _finish(self, reader: _Reader, is_kept: bool) -> None:
        with self._changed:
            if self._kept.get(reader.key) is reader:
                if is_kept:
                    self._stop_running(reader)
                    return
                del self._kept[reader.key]
        try:
            self._clear(reader)
        finally:
            with self._changed:
                self._stop_running(reader)

    def _stop_running(self, reader: _Reader) -> None:
        reader.is_detached = reader.is_interrupted = False
        self._running.remove(reader)
        self._changed.notify_all()

    def _clear(self, reader: _Reader) -> None:
        transaction, snapshot = reader.transaction, reader.snapshot
        reader.transaction = reader.snapshot = reader.latest = None
        if transaction:
            self._pool.abandon(transaction.backend)
        if snapshot:
            self._snapshots.release(snapshot)

    # ── dropping from the cache: a reader that is running finishes its step first ──

    def drop(self, key: bytes) -> None:
        """Drop a transaction that has begun to write."""
        if key in self._kept:
            self._drop([key])

    def drop_all(self) -> None:
        """Release the locks of all that are idle."""
        self._drop(list(self._kept))

    def evict(self) -> None:
        """Free one connection."""
        with self._changed:
            idle = (kept for kept in self._kept.values() if kept.transaction and kept not in self._running)
            if (reader := next(idle, None)) is None:
                raise NotInLane
            del self._kept[reader.key]
        self._clear(reader)

    def note_commit(self) -> None:
        """Drop those whose results may have changed."""
        for key, reader in list(self._kept.items()):
            if reader.pin == LATEST:
                if reader in self._running:
                    self._drop([key])
                else:
                    reader.latest = None
            elif reader.pin.hex() not in self.pinned:
                self._drop([key])

    def unpin(self, pins: Iterable[str]) -> None:
        """Release the snapshots of pins."""
        for pin in list(pins):
            self._drop([key for key, reader in list(self._kept.items()) if reader.pin.hex() == pin])
            self._snapshots.release(self.pinned.pop(pin))

    @property
    def is_any_detached(self) -> bool:
        """Whether `interrupt` would end a read."""
        return any(reader.is_detached for reader in list(self._running))

    def interrupt(self) -> None:
        """Make the detached reads decline, and wait for that. The cell then orders them."""
        with self._changed:
            while detached := [reader for reader in self._running if reader.is_detached]:
                for reader in detached:
                    reader.is_interrupted = True
                self._changed.wait()

    def _drop(self, keys: Iterable[bytes]) -> None:
        with self._changed:
            idle = [kept for key in keys if (kept := self._kept.pop(key, None)) and kept not in self._running]
        for reader in idle:
            self._clear(reader)


def _run(transaction: Transaction, request: Request, watch: Watch, allows_sequences: bool) -> Result:
    try:
        result = transaction.run(request, _spooled(transaction.staged(request)) if request.staged_bytes else (), watch)
    except SqlError as error:
        if error.code == CONFLICT().code and transaction.may_have_read_sequence and not allows_sequences:
            raise ReadsSequence from None
        raise
    if transaction.may_have_read_sequence and not allows_sequences:
        raise ReadsSequence
    return result


def _spooled(parts: Iterable[bytes]) -> Iterable[bytes]:
    spool = Spool()
    for part in parts:
        spool.write(part)
    return spool.pages()


def _check_single(request: Request, result: Result, backend: Backend) -> None:
    """Raise `Repeat` if a read without a pin needs the turn. No later request could continue it."""
    is_batch = request.action == requests.BATCH
    if request.action == requests.PROBE:
        needs_turn = result.status == requests.UNSYNCED or result.output.size > backend.limits.page_bytes
    else:
        needs_turn = result.status != IDLE or (is_batch and bool(result.facts or backend.lane.sql.effects))
    if needs_turn:
        raise Repeat(requests.NEEDS_TURN)
    if is_batch:
        result.facts["ends"] = result.ends
