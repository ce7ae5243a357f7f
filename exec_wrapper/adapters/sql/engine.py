"""Executes transcripts on a pool of connections, and keeps the latest transaction open for its next step."""

import json
import threading
import time
from collections import deque
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Callable, Deque, Dict, Iterator, List, Optional, Tuple

from exec_wrapper.adapters.shim import LANES_MAX, READ_ONLY, READ_WRITE, LanePage, Shim, SqlFields
from exec_wrapper.adapters.sql import sequences
from exec_wrapper.adapters.sql.backend import WAIT_S, Backend, Lane
from exec_wrapper.adapters.sql.results import Repeat, Result
from exec_wrapper.adapters.sql.roles import Roles
from exec_wrapper.adapters.sql.unvoted import Unvoted
from exec_wrapper.protocol.description import Description
from exec_wrapper.protocol.sql import requests, wire
from exec_wrapper.protocol.sql.requests import COMMIT, IDLE, PROBE, TRY, Request, options_of
from exec_wrapper.protocol.sql.statements import name_of, split
from exec_wrapper.protocol.sql.wire import CANCELED, CONFLICT, STATEMENT_TIMEOUT, TRANSACTION_TIMEOUT, SqlError

if TYPE_CHECKING:
    from exec_wrapper.adapters.sql.postgresql_store import SqlStore

_READ_COMMITTED = 1


class NotInLane(Exception):  # noqa: N818 - it is no error
    """Raised if a request must run while no other does."""


class _Transaction:
    """How far a connection has executed a transcript."""

    def __init__(self, backend: Backend, request: Request) -> None:
        self.backend, self.attempt, self.writes = backend, request.attempt, request.action in (TRY, COMMIT)
        self.offset = 0
        self.result: Optional[Result] = None
        self.timed_since_s = 0.0
        """When the running request has first seen a `transaction_timeout`."""


class Engine:
    """Several threads may call `run` at once, if none passes `is_alone`. `cancel` may be called at any time."""

    def __init__(self, description: Description, store: "SqlStore", roles: Roles) -> None:
        self._roles, self.unvoted = roles, Unvoted(store)
        self._store, self._timeout_s = store, description.request_timeout_ms / 1000
        directory = Path(description.run_directory)
        self._lanes = [
            Lane(number, Shim(description.shim_path, directory, number), LanePage(directory, number).sql)
            for number in range(1, LANES_MAX)
        ]
        self._idle: List[Backend] = []
        self._pool_lock, self._turn_lock = threading.Lock(), threading.Lock()
        self._open: Optional[_Transaction] = None
        self._latest: Optional[Tuple[Request, Result]] = None
        """For further pages, and for a request that is repeated in the log."""
        self._canceled: Deque[bytes] = deque(maxlen=64)

    def cancel(self, attempt: bytes) -> None:
        """End the running step of an attempt."""
        self._canceled.append(attempt)

    def roll_back(self) -> None:
        """Forget the open transaction and the latest result."""
        transaction, self._open, self._latest = self._open, None, None
        if transaction is not None:
            transaction.backend.close()
            has_committed = transaction.backend.lane.sql.effects & SqlFields.COMMITTED
            self._lanes.insert(0, transaction.backend.lane)
            if transaction.writes and not has_committed:
                self._store.revert_counters()

    def disconnect(self) -> None:
        """Close the idle connections, which may have cached roles and definitions."""
        while self._idle:
            self._close(self._idle.pop())

    def has_result(self, request: Request) -> bool:
        """Return whether `run` would execute nothing."""
        return self._latest is not None and self._latest[0] == request._replace(page=0, part=0)

    def run(self, request: Request, is_alone: bool) -> Result:
        """Execute the last step of a request. If that ends a `COMMIT`, the store has prepared the change.

        Raises:
            SqlError, Repeat, NotInLane, OSError: the caller must discard whatever a `COMMIT` has committed.
        """
        if not request.has_turn:
            assert request.action not in (TRY, COMMIT), "T2: only the transaction with the turn writes"
            return self._read(request, is_alone)
        if not self._turn_lock.acquire(blocking=False):
            raise NotInLane
        try:
            if self._latest is None or not self.has_result(request):
                self._latest = request._replace(page=0, part=0), self._continue(request, is_alone)
            return self._latest[1]
        except BaseException:
            self.roll_back()
            raise
        finally:
            self._turn_lock.release()

    def _read(self, request: Request, is_alone: bool) -> Result:
        if (
            self._open is not None
            and (is_alone or request.action != PROBE)
            and self._store.schema.may_read_sequence(request.tail)
        ):
            self._make_way(is_alone)  # The open transaction may have advanced it.
        transaction = _Transaction(backend := self._take(request, is_alone), request)
        try:
            result = self._replay(transaction, request, is_alone)
            is_batch = request.action == requests.BATCH
            if request.action == PROBE:
                needs_turn = result.status == requests.UNSYNCED or result.output.size > requests.PAGE_BYTES
            else:
                needs_turn = result.status != IDLE or (is_batch and bool(result.facts or backend.lane.sql.effects))
            if needs_turn:
                raise Repeat(requests.NEEDS_TURN)
            if is_batch:
                result.facts["ends"] = result.ends
            if result.status == IDLE:
                self._save_session(transaction, result)
        except BaseException:
            self._close(backend)
            raise
        (self._release if result.status == IDLE else self._close)(backend)
        return result

    def _continue(self, request: Request, is_alone: bool) -> Result:
        assert self._turn_lock.locked(), "T2: one request at a time continues or replaces the open transaction"
        known, end = self._open, request.staged_bytes + len(request.tail)
        if known is None or known.attempt != request.attempt or known.offset >= end:
            self.roll_back()
            if request.reorders:
                self.disconnect()  # The cause may also be something that a connection has kept.
                prepared = (one[1].encode() for one in json.loads(request.session)[1] if isinstance(one, list))
                self._store.schema.reorder(b" ".join([request.tail, *prepared]))
            known = self._open = _Transaction(self._take(request, is_alone), request)
        backend, result = known.backend, self._replay(known, request, is_alone)
        if result.status != IDLE:
            if backend.lane.sql.effects & SqlFields.COMMITTED:
                raise SqlError("0A000", "the end of this transaction was not recognized; send COMMIT by itself")
            return result
        self._save_session(known, result)
        if request.action == TRY:
            self.roll_back()
            return result
        if request.action == COMMIT:
            self._prepare_commit(backend, options_of(request.session), result)
        self._open = None
        self._release(backend)
        return result

    def _prepare_commit(self, backend: Backend, options: requests.Options, result: Result) -> None:
        assert result.status == IDLE, "T11: a change is captured only after its transaction has ended"
        store, effects = self._store, backend.lane.sql.effects
        backend.lane.sql.effects |= SqlFields.COMMITTED
        # In these cases, the connection can have a `currval` of a sequence that is where it was.
        is_hidden = effects & SqlFields.SET_VALUE or options.reservations or store.schema.has_changed_catalog

        def take(moved: List[int]) -> Dict[str, int]:
            oids = sorted(sequences.of_clients(store)) if is_hidden or not moved else moved
            return dict(backend.call("take_sequence_values", oids))

        used = store.return_cached_values(take)
        if options.reserves:
            result.facts["drawn"] = sequences.reserve(store, bool(effects & SqlFields.SET_VALUE))
        if result.may_depend_on_order and result.output.size <= requests.PAGE_BYTES:
            store.include_result(result.output.hash.digest())
        moved = store.prepare()
        if not used and (moved or is_hidden or effects & SqlFields.DREW_VALUE):
            used = take(moved)
        if moved or used:
            result.facts["sequences"] = used

    def _replay(self, transaction: _Transaction, request: Request, is_alone: bool) -> Result:
        """Execute the steps that the connection has not seen, and return the result of the last."""
        backend, start, store = transaction.backend, transaction.offset, self._store
        lane, end = backend.lane, request.staged_bytes + len(request.tail)
        staged = (
            store.staging.read_transcript(request.key, start, request.staged_bytes)
            if start < request.staged_bytes
            else ()
        )
        messages = wire.read_messages(chain(staged, [request.tail[max(start - request.staged_bytes, 0) :]]))
        watch, digests = self._watch(backend, request, is_alone), [b""]
        reserves, transaction.timed_since_s = options_of(request.session).reserves, 0

        def check() -> None:
            watch()
            if transaction.offset == end and not reserves:  # The earlier steps have been in time once.
                _check_timeouts(transaction)

        def step() -> Iterator[Tuple[bytes, bytes]]:
            for kind, body in messages:
                transaction.offset += wire.HEAD.size + len(body)
                if kind == requests.DIGEST:
                    digests[0] = body
                    return
                yield kind, body

        lane.shim.set_access(READ_WRITE if transaction.writes else READ_ONLY)
        lane.sql.forbids_commit = request.action != COMMIT or reserves
        backend.on_wait = check
        if start:
            next(step(), None)  # Reads the digest of the step that the connection has executed last.
        while transaction.offset < end:
            if (last := transaction.result) and (
                last.status == IDLE or digests[0] not in (b"", last.output.hash.digest())
            ):
                raise CONFLICT()
            offset = transaction.offset
            transaction.result = self._run_step(transaction, request, step())
            if transaction.offset == offset:
                break
        if transaction.result is None or transaction.offset != end:
            raise SqlError("08P01", "the transcript of the transaction is incomplete")
        backend.on_wait, lane.sql.is_probe, lane.sql.forbids_commit = watch, False, request.action != COMMIT
        return transaction.result

    def _run_step(self, transaction: _Transaction, request: Request, step: Iterator[Tuple[bytes, bytes]]) -> Result:
        backend, store, options = transaction.backend, self._store, options_of(request.session)
        fields, is_probe = backend.lane.sql, request.action == PROBE
        assert transaction.writes or not options.reservations, "T5: only a transaction that writes has drawn values"
        sequences.prepare_step(store, options.reservations, transaction.offset)
        earlier_effects, fields.effects = fields.effects, fields.effects & SqlFields.COMMITTED
        had_cursors, limit_ms = fields.cursor_count, fields.timeouts_ms[0]
        fields.statement_deadline_ns = limit_ms and time.monotonic_ns() + limit_ms * 1_000_000
        fields.is_probe = is_probe and transaction.offset >= _start_of_last_step(request)
        try:
            result = backend.run(step, Result(frozenset(), store.schema.local_columns, request.has_turn or is_probe))
            if backend.lane.shim.take_refusal():
                raise Repeat(requests.WRITES)
        except Repeat as repeat:
            if not options.role or repeat.args[0] == requests.NEEDS_TURN:  # Then the server may be running on.
                raise
            wait = {"timeouts": backend.timeouts, "is_nowait": bool(fields.effects & SqlFields.MET_NOWAIT)}
            raise Repeat(repeat.args[0], wait) from None
        if options.role:
            self.unvoted.keep(result.add_extras())
        if fields.effects & SqlFields.CHANGED_SESSION:
            result.facts["is_stateful"] = True
        fields.effects |= earlier_effects
        if result.status != IDLE and not transaction.writes:
            assert not fields.first_lock, "T2: a transaction that only reads has no explicit lock"
            result.facts["is_strict"] = fields.isolation > _READ_COMMITTED
        if options.role and result.status != IDLE:
            result.facts.update(has_locks=bool(fields.first_lock), has_cursors=bool(had_cursors or fields.cursor_count))
        if options.role and (is_probe or result.status != IDLE or fields.effects & SqlFields.CHANGED_SESSION):
            result.facts["timeouts"] = backend.timeouts
        return result

    def _watch(self, backend: Backend, request: Request, is_alone: bool) -> Callable[[], None]:
        """Return the check for a running request."""
        checked_s = time.monotonic()
        deadline_s = checked_s + self._timeout_s

        def check() -> None:
            nonlocal checked_s
            if time.monotonic() < checked_s + WAIT_S / 2:
                return
            checked_s = time.monotonic()
            if request.attempt in self._canceled:
                raise CANCELED()
            if checked_s > deadline_s:
                raise STATEMENT_TIMEOUT()
            if not request.has_turn and self._open is not None and self._store.is_blocked(backend.process_id):
                if backend.lane.sql.is_probe and not is_alone:  # Without the lock, it would stop at this table too.
                    raise Repeat(requests.WRITES)
                self._make_way(is_alone)

        return check

    def _make_way(self, is_alone: bool) -> None:
        if not is_alone:
            raise NotInLane
        self.roll_back()

    def _save_session(self, transaction: _Transaction, result: Result) -> None:
        """Tell the proxy what a transaction has left in its session, and remove all else from the connection."""
        backend = transaction.backend
        may_have_defined = transaction.writes and self._store.schema.has_changed_catalog
        if not backend.lane.sql.effects & SqlFields.CHANGED_SESSION and not may_have_defined:
            return
        found = backend.call("describe_session", sorted(backend.custom_settings))
        for name, text in found["cursors"]:
            result.facts.setdefault("cursors", []).append([name, result.output.size])
            backend.fetch_all(name, _statement_about(b"declare", name, text), result)
        if may_have_defined and backend.lane.sql.temporary_schema and not backend.lane.sql.forbids_commit:
            backend.temporary_schema, has_dropped = backend.call("settle_temporary", None, writes=True)
            if has_dropped:
                result.facts["warning"] = "temporary objects of this kind end with their transaction, and were dropped"
        setup = backend.reset(found["settings"] + found["prepared"])
        result.facts.update(setup=setup, schema=backend.temporary_schema)

    # ── the pool ──

    def _take(self, request: Request, is_alone: bool) -> Backend:
        with self._pool_lock:
            for backend in reversed(self._idle):
                if backend.session == request.session:
                    self._idle.remove(backend)
                    backend.lane.sql.effects = 0
                    return backend
            if not self._lanes:
                self._close(self._idle.pop(0))
            backend = Backend(self._lanes.pop(), self._store.socket_directory)
        try:
            backend.lane.shim.set_access(READ_ONLY)
            # Restoring a PREPARE may wait for a lock of the open transaction.
            backend.on_wait = self._watch(backend, request, is_alone)
            user = self._roles.name_of(role) if (role := options_of(request.session).role) else ""
            backend.connect(request.session, self._store.database, self._store.schema.temporary_schemas, user)
        except BaseException:
            self._close(backend)
            raise
        backend.lane.shim.take_refusal()
        backend.lane.sql.effects = 0
        return backend

    def _release(self, backend: Backend) -> None:
        transaction = self._open
        assert transaction is None or transaction.backend is not backend, "T1: an open transaction is never shared"
        if not backend.is_reusable:
            self._close(backend)
            return
        with self._pool_lock:
            self._idle.append(backend)

    def _close(self, backend: Backend) -> None:
        backend.close()
        self._lanes.insert(0, backend.lane)


def _check_timeouts(transaction: _Transaction) -> None:
    """The server's own timers are off; see docs/internals/rules/postgresql.md, T7."""
    backend, now_s = transaction.backend, time.monotonic()
    limit_ms = backend.timeouts.transaction_ms
    transaction.timed_since_s = (transaction.timed_since_s or now_s) if limit_ms else 0
    if limit_ms and now_s > transaction.timed_since_s + limit_ms / 1000:
        raise TRANSACTION_TIMEOUT()
    if 0 < backend.lane.sql.statement_deadline_ns / 1e9 < now_s - WAIT_S / 2:
        raise STATEMENT_TIMEOUT()


def _start_of_last_step(request: Request) -> int:
    """The proxy probes only a step that is wholly in the tail."""
    start = offset = request.staged_bytes
    for kind, body in wire.read_messages([request.tail]):
        offset += wire.HEAD.size + len(body)
        start = offset if kind == requests.DIGEST else start
    return start


def _statement_about(command: bytes, name: str, query: str) -> bytes:
    """The server remembers the whole query that has created a cursor."""
    text = query.encode()
    found = (one for one in reversed(split(text)) if [*map(name_of, one.tokens[:2])] == [command, name.encode()])
    return next((text[one.start : one.end] for one in found), b"")
