"""Executes transcripts on a pool of connections, and keeps the latest transaction open for its next step."""

import json
import re
import threading
import time
from collections import deque
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Callable, Deque, Iterator, List, Optional, Set, Tuple

from exec_wrapper.adapters.description import Description
from exec_wrapper.adapters.shim import LANES_MAX, READ_ONLY, READ_WRITE, LanePage, Shim, SqlFields
from exec_wrapper.adapters.sql import requests, wire
from exec_wrapper.adapters.sql.backend import WAIT_S, Backend, Lane
from exec_wrapper.adapters.sql.requests import COMMIT, IDLE, TRY, Request
from exec_wrapper.adapters.sql.results import Repeat, Result
from exec_wrapper.adapters.sql.statements import name_of, split
from exec_wrapper.adapters.sql.wire import CANCELED, CONFLICT, SqlError

if TYPE_CHECKING:
    from exec_wrapper.adapters.sql.postgresql_store import SqlStore

_CUSTOM_SETTING = re.compile(rb"(?<![\w.])\w{1,63}+(?:\.\w{1,63}+)++")
_READ_COMMITTED = 1


class NotInLane(Exception):  # noqa: N818 - it is no error
    """Raised if a request must run while no other does."""


class _Transaction:
    """How far a connection has executed a transcript."""

    def __init__(self, backend: Backend, request: Request) -> None:
        self.backend, self.attempt, self.writes = backend, request.attempt, request.action in (TRY, COMMIT)
        self.offset = 0
        self.result: Optional[Result] = None
        self.dotted_names: Set[bytes] = set()
        """The server cannot list custom settings, so every name that may be one is tried."""


class Engine:
    """Several threads may call `run` at once, if none passes `is_alone`. `cancel` may be called at any time."""

    def __init__(self, description: Description, store: "SqlStore") -> None:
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
        if self._open is not None and self._store.may_read_sequence(request.tail):
            self._make_way(is_alone)  # The open transaction may have advanced it.
        transaction = _Transaction(self._take(request, is_alone), request)
        try:
            result = self._replay(transaction, request, is_alone)
            is_batch = request.action == requests.BATCH
            if result.status != IDLE or (is_batch and (result.facts or transaction.backend.lane.sql.effects)):
                raise Repeat(requests.NEEDS_TURN)
            if is_batch:
                result.facts["ends"] = result.ends
            self._save_session(transaction, result)
        except BaseException:
            self._close(transaction.backend)
            raise
        self._release(transaction.backend)
        return result

    def _continue(self, request: Request, is_alone: bool) -> Result:
        known, end = self._open, request.staged_bytes + len(request.tail)
        if known is None or known.attempt != request.attempt or known.offset >= end:
            self.roll_back()
            if request.reorders:
                self.disconnect()  # The cause may also be something that a connection has kept.
                prepared = (one[1].encode() for one in json.loads(request.session)[1] if isinstance(one, list))
                self._store.reorder(b" ".join([request.tail, *prepared]))
            known = self._open = _Transaction(self._take(request, is_alone), request)
        backend, result = known.backend, self._replay(known, request, is_alone)
        if result.status != IDLE:
            if backend.lane.sql.effects & SqlFields.COMMITTED:
                raise SqlError("0A000", "the end of this transaction was not recognized; send COMMIT by itself")
            if not known.writes:
                result.facts["is_strict"] = backend.lane.sql.isolation > _READ_COMMITTED
            return result
        self._save_session(known, result)
        if request.action == TRY:
            self.roll_back()
            return result
        if request.action == COMMIT:
            backend.lane.sql.effects |= SqlFields.COMMITTED
            take = partial(backend.call, "take_sequence_values")
            used = self._store.return_cached_values(take)
            if result.may_depend_on_order and result.output.size <= requests.PAGE_BYTES:
                self._store.include_result(result.output.hash.digest())
            if (moved := self._store.prepare()) or used:
                result.facts["sequences"] = used or take(moved)
        self._open = None
        self._release(backend)
        return result

    def _replay(self, transaction: _Transaction, request: Request, is_alone: bool) -> Result:
        """Execute the steps that the connection has not seen, and return the result of the last."""
        backend, start, store = transaction.backend, transaction.offset, self._store
        lane, end = backend.lane, request.staged_bytes + len(request.tail)
        staged = store.read_staged(request.key, start, request.staged_bytes) if start < request.staged_bytes else ()
        messages = wire.read_messages(chain(staged, [request.tail[max(start - request.staged_bytes, 0) :]]))
        deadline_s, digests = time.monotonic() + self._timeout_s, [b""]

        def step() -> Iterator[Tuple[bytes, bytes]]:
            for kind, body in messages:
                transaction.offset += wire.HEAD.size + len(body)
                if kind == requests.DIGEST:
                    digests[0] = body
                    return
                if b"." in body and kind in b"QPpB" and len(transaction.dotted_names) < 10_000:
                    transaction.dotted_names.update(_CUSTOM_SETTING.findall(body[:65536].replace(b'"', b"")))
                yield kind, body

        lane.shim.set_access(READ_WRITE if transaction.writes else READ_ONLY)
        lane.sql.forbids_commit = request.action != COMMIT
        if start:
            next(step(), None)  # Reads the digest of the step that the connection has executed last.
        while transaction.offset < end:
            if (last := transaction.result) and (
                last.status == IDLE or digests[0] not in (b"", last.output.hash.digest())
            ):
                raise CONFLICT()
            backend.on_wait, offset = self._watch(backend, request, deadline_s, is_alone), transaction.offset
            earlier_effects, lane.sql.effects = lane.sql.effects, lane.sql.effects & SqlFields.COMMITTED
            transaction.result = backend.run(step(), Result(store.ordered_views, store.local_columns, request.has_turn))
            if lane.sql.effects & SqlFields.CHANGED_SESSION:
                transaction.result.facts["is_stateful"] = True
            lane.sql.effects |= earlier_effects
            if lane.shim.take_refusal():
                raise Repeat(requests.WRITES)
            if transaction.offset == offset:
                break
        if transaction.result is None or transaction.offset != end:
            raise SqlError("08P01", "the transcript of the transaction is incomplete")
        return transaction.result

    def _watch(self, backend: Backend, request: Request, deadline_s: float, is_alone: bool) -> Callable[[], None]:
        """Return the check for a running step. The server's own timeouts never expire, as its clock stands still."""
        checked_s, timeout_ms = time.monotonic(), backend.lane.sql.statement_timeout_ms
        deadline_s = min(deadline_s, checked_s + timeout_ms / 1000) if timeout_ms else deadline_s

        def check() -> None:
            nonlocal checked_s
            if time.monotonic() < checked_s + WAIT_S / 2:
                return
            checked_s = time.monotonic()
            if request.attempt in self._canceled:
                raise CANCELED()
            if checked_s > deadline_s:
                raise SqlError("57014", "canceling statement due to statement timeout")
            if not request.has_turn and self._open is not None and self._store.is_blocked(backend.process_id):
                self._make_way(is_alone)

        return check

    def _make_way(self, is_alone: bool) -> None:
        if not is_alone:
            raise NotInLane
        self.roll_back()

    def _save_session(self, transaction: _Transaction, result: Result) -> None:
        """Tell the front what a transaction has left in its session, and remove all else from the connection."""
        backend = transaction.backend
        may_have_defined = transaction.writes and self._store.has_changed_catalog
        if not backend.lane.sql.effects & SqlFields.CHANGED_SESSION and not may_have_defined:
            return
        names = transaction.dotted_names.union(_CUSTOM_SETTING.findall(backend.session))
        found = backend.call("describe_session", sorted(name.decode() for name in names))
        for name, text in found["cursors"]:
            result.facts.setdefault("cursors", []).append([name, result.output.size])
            backend.fetch_all(name, _statement_about(b"declare", name, text), result)
        if may_have_defined and backend.lane.sql.temporary_schema and not backend.lane.sql.forbids_commit:
            backend.temporary_schema, has_dropped = backend.call("settle_temporary", None, writes=True)
            if has_dropped:
                result.facts["warning"] = "temporary objects of this kind end with their transaction, and were dropped"
        prepared = [[name, _statement_about(b"prepare", name, text).decode()] for name, text in found["prepared"]]
        result.facts.update(setup=found["settings"] + prepared, schema=backend.temporary_schema)
        backend.reset(result.facts["setup"])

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
            backend.lane.sql.statement_timeout_ms = 0
            # Restoring a PREPARE may wait for a lock of the open transaction.
            backend.on_wait = self._watch(backend, request, time.monotonic() + self._timeout_s, is_alone)
            backend.connect(request.session, self._store.database, self._store.temporary_schemas)
        except BaseException:
            self._close(backend)
            raise
        backend.lane.shim.take_refusal()
        backend.lane.sql.effects = 0
        return backend

    def _release(self, backend: Backend) -> None:
        if not backend.is_reusable:
            self._close(backend)
            return
        with self._pool_lock:
            self._idle.append(backend)

    def _close(self, backend: Backend) -> None:
        backend.close()
        self._lanes.insert(0, backend.lane)


def _statement_about(command: bytes, name: str, query: str) -> bytes:
    """The server remembers the whole query that has created a cursor or a prepared statement."""
    text = query.encode()
    found = (one for one in reversed(split(text)) if [*map(name_of, one.tokens[:2])] == [command, name.encode()])
    return next((text[one.start : one.end] for one in found), b"")
