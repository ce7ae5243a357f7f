"""Decides how three kinds of transaction share the database, and executes those with the turn.

*Readers* only read, on the latest state or on a *pin*, a named earlier state. A *round* is one request with the next
step of several writers. A transaction with the *turn* is the only writer; if it is *exclusive*, it excludes pins too.
Open transactions are only a cache, which a replica can rebuild from the *window* in the replicated state.

`is_alone` means that a request does not run in a lane. A request that needs this raises `NotInLane` otherwise. See
docs/internals/rules/postgresql-concurrency.md.
"""

import json
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from exec_wrapper.adapters.shim import SqlFields
from exec_wrapper.adapters.sql import sequences
from exec_wrapper.adapters.sql.backend import Backend
from exec_wrapper.adapters.sql.pool import Pool
from exec_wrapper.adapters.sql.readers import Detach, Readers, ReadsSequence
from exec_wrapper.adapters.sql.rebuild import Rebuild
from exec_wrapper.adapters.sql.results import Repeat, Result
from exec_wrapper.adapters.sql.roles import Roles
from exec_wrapper.adapters.sql.transaction import NotInLane, Transaction, Watch, start_of_last_step
from exec_wrapper.adapters.sql.writers import Writers
from exec_wrapper.protocol.description import Description
from exec_wrapper.protocol.sql import requests
from exec_wrapper.protocol.sql.requests import COMMIT, EXCLUSIVE, IDLE, NO_PIN, PROBE, TRY, Reply, Request, options_of
from exec_wrapper.protocol.sql.rounds import NO_BASE
from exec_wrapper.protocol.sql.wire import CANCELED, STATEMENT_TIMEOUT, SqlError

if TYPE_CHECKING:
    from exec_wrapper.adapters.sql.postgresql_store import SqlStore


class Engine:
    """Several threads may execute requests at once, if none passes `is_alone`. Detached reads may run at any time."""

    def __init__(self, description: Description, store: "SqlStore", roles: Roles) -> None:
        self._store, self._limits, self._timeout_s = store, store.limits, description.request_timeout_ms / 1000
        self._pool: Pool = Pool(description, store, roles, lambda: self._readers.evict())
        self._readers = Readers(store, self._pool)
        store.end_readers = self._end_readers
        self._writers = Writers(store, self._pool, self._readers, self._watch, self._timeout_s)
        self._writing_lock = threading.Lock()
        """Guards the writers, and the transaction with the turn. Only one of the two has connections."""
        self._open: Transaction | None = None
        self._latest: tuple[Request, Result] | None = None
        """For further pages, and for a request that is repeated in the log."""
        self._canceled: deque[bytes] = deque()

    def cancel(self, attempt: bytes) -> None:
        """End the running step of an attempt."""
        self._canceled.append(attempt)
        if len(self._canceled) > self._limits.cancellations_max:
            self._canceled.popleft()

    def has_result(self, request: Request) -> bool:
        """Return whether `run` would answer from the cached result of the latest request."""
        return self._latest is not None and self._latest[0] == _whole(request)

    def run(self, request: Request, is_alone: bool, timestamp_us: int = 0, detach: Detach = None) -> Result:
        """Execute the last step of a request. If that ends a `COMMIT`, the store has prepared the change.

        Raises:
            SqlError, Repeat, NotInLane, OSError: the caller must discard whatever a `COMMIT` has committed.
        """
        if not request.has_turn:
            assert request.action not in (TRY, COMMIT), "T2: only the transaction with the turn writes"
            return self._read(request, is_alone, detach)
        with self._writing():
            try:
                if self._latest is None or not self.has_result(request):
                    self._latest = _whole(request), self._continue(request, timestamp_us)
                return self._latest[1]
            except BaseException:
                self.roll_back()
                raise

    def run_round(self, request: Request, is_alone: bool, timestamp_us: int) -> Reply:
        """Like `run`, for a round."""
        if request.key != NO_BASE and request.key.hex() != self._store.window.head.base:
            raise Repeat(requests.STALE)
        with self._writing():
            self.roll_back()
            if not self._writers.can_run(request):
                if request.key == NO_BASE:
                    self._writers.close(NO_BASE)
                else:
                    self._rebuild(is_alone)
            try:
                reply = self._writers.run(request, timestamp_us)
            except BaseException:
                self._writers.close()
                raise
        if request.action == requests.ORDERED_ROUND:
            self._readers.note_commit()
        return reply

    def set_pins(self, request: Request, timestamp_us: int) -> Reply:
        """Answer `PIN`: pin the present state, and drop the pins that the request does not list."""
        store, pinned, new = self._store, self._readers.pinned, request.pin.hex()
        listed = {request.tail[at : at + len(NO_PIN)].hex() for at in range(0, len(request.tail), len(NO_PIN))} | {new}
        pins = [pin for pin in store.window.head.pins if pin in listed]
        self._readers.unpin(pinned.keys() - pins)
        if request.pin != NO_PIN and new not in pins:
            pinned[new] = store.snapshots.take()
            pins.append(new)
        store.set_pins(pins, timestamp_us)
        return Reply(facts={"has_more": store.window.has_unused_parts})

    # ── the cache ──

    def prepare_lanes(self) -> None:
        """Rebuild what is missing, because a request in a lane cannot."""
        head = self._store.window.head
        if (head.writers and self._writers.base is None) or head.pins.keys() - self._readers.pinned.keys():
            self._rebuild(is_alone=True)

    def roll_back(self) -> None:
        """Forget the transaction with the turn and its latest result."""
        transaction, self._open, self._latest = self._open, None, None
        if transaction is not None:
            has_committed = self._pool.close(transaction.backend) & SqlFields.COMMITTED
            if transaction.writes and not has_committed:
                self._store.revert_counters()

    def hide_uncommitted(self) -> None:
        """Let the store read the replicated state. Readers and the writers of rounds can stay open for that."""
        self.roll_back()
        self._writers.draws.hide()

    def forget(self) -> None:
        """Drop all open transactions and pins, except what a running read uses."""
        self._readers.drop_all()
        self._readers.unpin(self._readers.pinned)
        try:
            self._writers.close()
        finally:
            self.roll_back()

    def close(self) -> None:
        """End all connections."""
        self._readers.interrupt()
        try:
            self.forget()
        finally:
            self.disconnect()
            self._store.snapshots.disconnect()

    def disconnect(self) -> None:
        """Close the idle connections, which may have cached roles and definitions."""
        self._pool.disconnect()

    def drop_outdated_connections(self) -> None:
        """See `Pool.drop_outdated`."""
        self._pool.drop_outdated()

    def _end_readers(self) -> None:
        self._readers.drop_all()
        self._readers.interrupt()

    def _rebuild(self, is_alone: bool) -> None:
        if not is_alone:
            raise NotInLane
        self.roll_back()
        Rebuild(self._store, self._readers, self._writers).run()

    @contextmanager
    def _writing(self) -> Iterator[None]:
        if not self._writing_lock.acquire(timeout=self._limits.writing_wait_s):
            raise NotInLane
        try:
            yield
        finally:
            self._writing_lock.release()

    def _watch(self, attempt: bytes, on_check: Watch | None = None) -> Watch:
        """Return the check that ends a running step after a cancellation or the timeout, and calls `on_check`."""
        checked_s = time.monotonic()
        deadline_s = checked_s + self._timeout_s
        cancelable_s = checked_s + (self._limits.cancel_grace_s if attempt in self._canceled else 0)

        def check(backend: Backend) -> None:
            nonlocal checked_s
            if time.monotonic() < checked_s + self._limits.check_s:
                return
            checked_s = time.monotonic()
            if attempt in self._canceled and checked_s >= cancelable_s:
                raise CANCELED()
            if checked_s > deadline_s:
                raise STATEMENT_TIMEOUT()
            if on_check is not None:
                on_check(backend)

        return check

    # ── reading ──

    def _read(self, request: Request, is_alone: bool, detach: Detach) -> Result:
        """Execute a step without the turn. One that reads a sequence must see its value in the replicated state."""
        store, pin, has_detached = self._store, request.pin.hex(), False
        if request.pin != NO_PIN and pin in store.window.head.pins and pin not in self._readers.pinned:
            self._rebuild(is_alone)

        def try_detaching() -> bool:
            nonlocal has_detached
            writer = self._open  # An exclusive one may hold a lock that the read will need.
            has_detached = bool(detach and (writer is None or writer.backend.lane.sql.sharing) and detach())
            return has_detached

        def pass_locks(backend: Backend) -> None:
            # The writer's next step may be queued behind this read, or behind its repetition, so it must not wait.
            if self._open is not None and store.snapshots.blockers(backend.process_id):
                if backend.lane.sql.is_probe and not is_alone:  # Without the lock, it would stop at this table too.
                    raise Repeat(requests.WRITES)
                if not is_alone:
                    raise NotInLane
                self.roll_back()

        watch = self._watch(request.attempt, pass_locks)
        text = request.tail if request.pin == NO_PIN else request.tail[start_of_last_step([request.tail]) :]
        if request.action == PROBE or not (
            store.outline.may_read_sequence(text) or self._readers.has_sequence_cursor(request.key)
        ):
            try:
                return self._readers.run(request, watch, detach and try_detaching, is_alone, request.action == PROBE)
            except ReadsSequence:  # It has done so through a view or a function, or in a replay.
                if has_detached:
                    raise
        with self._writing():  # No snapshot covers a sequence.
            self._writers.draws.hide()
            if self._open is not None and self._open.may_have_drawn:
                if not is_alone:
                    raise NotInLane
                self.roll_back()
            return self._readers.run(request, watch, None, is_alone, allows_sequences=True)

    # ── the transaction with the turn ──

    def _continue(self, request: Request, timestamp_us: int) -> Result:
        """Execute a step with the turn. Replay the transcript on another connection unless the open one fits."""
        assert self._writing_lock.locked(), "T2: one request at a time continues or replaces the open transaction"
        self._make_room(request)
        transaction, end = self._open, request.staged_bytes + len(request.tail)
        watch = self._watch(request.attempt, self._pass_readers if request.sharing == EXCLUSIVE else None)
        if transaction is None or transaction.attempt != request.attempt or transaction.offset >= end:
            self.roll_back()
            if request.reorders:
                self.disconnect()  # The cause may also be something that a connection has kept.
                prepared = (item[1].encode() for item in json.loads(request.session)[1] if isinstance(item, list))
                self._store.schema.reorder(b" ".join([request.tail, *prepared]))
            transaction = self._open = Transaction(self._store, self._pool.take(request.session, watch), request)
        backend, result = transaction.backend, transaction.run(request, transaction.staged(request), watch)
        if result.status != IDLE:
            if backend.lane.sql.effects & SqlFields.COMMITTED:
                raise SqlError("0A000", "the end of this transaction was not recognized; send COMMIT by itself")
            return result
        transaction.save_session(result)
        if request.action == TRY:
            self.roll_back()
            return result
        if request.action == COMMIT:
            self._prepare_commit(backend, request, result, timestamp_us)
        self._open = None
        self._pool.release(backend)
        return result

    def _make_room(self, request: Request) -> None:
        """Drop what cannot stay open beside this writer. The proxy has waited for all of it that is its own (C6)."""
        if request.sharing and self._store.window.is_full and not options_of(request.session).reserves:
            raise Repeat(requests.NEEDS_ALL)
        self._writers.close(NO_BASE)
        self._readers.drop(request.key)
        if request.sharing == EXCLUSIVE:
            self._readers.drop_all()
            if request.must_be_ordered:
                self._readers.interrupt()
                self._readers.unpin(self._readers.pinned)

    def _pass_readers(self, backend: Backend) -> None:
        self._readers.drop_all()
        if self._readers.is_any_detached and self._store.snapshots.blockers(backend.process_id):
            self._readers.interrupt()

    def _prepare_commit(self, backend: Backend, request: Request, result: Result, timestamp_us: int) -> None:
        """Have the store read what a transaction has committed, and add its sequence values to the result."""
        assert result.status == IDLE, "T11: a change is captured only after its transaction has ended"
        store, effects, options = self._store, backend.lane.sql.effects, options_of(request.session)
        backend.lane.sql.effects |= SqlFields.COMMITTED
        if request.sharing and result.output.size > self._limits.page_bytes:  # It would be committed in parts.
            raise Repeat(requests.NEEDS_ALL)
        used = sequences.used_by(backend, store)

        def take(_moved: list[int]) -> dict[str, int]:
            oids = sequences.used_by(backend, store)
            return backend.take_sequence_values(oids) if oids else {}

        last = store.return_cached_values(take, used)
        if options.reserves:
            result.facts["drawn"] = sequences.reserve(store, used, bool(effects & SqlFields.SET_VALUE))
        if result.may_depend_on_order and result.output.size <= self._limits.page_bytes:
            store.include_result(result.output.hash.digest())
        if request.sharing == EXCLUSIVE:
            store.window.end()
        moved = store.prepare(None if options.reservations else used)
        if request.sharing:
            store.extend_window(timestamp_us)
        self._readers.note_commit()
        if (last := last or take(moved)) or moved:
            result.facts["sequences"] = last


def _whole(request: Request) -> Request:
    """Return the request without its page and part, so that all requests for one result are equal."""
    return request._replace(page=0, part=0) if request.page or request.part else request
