"""Executes the transcript of one transaction on one connection.

A *step* is a client's messages up to a Query, Sync or Flush. The *transcript* is all steps so far, each but the last
followed by the digest of its result. An *offset* counts its bytes. A connection that lacks earlier steps *replays*
them, and the transaction gets a conflict (40001) if a digest differs.
"""

import time
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import TYPE_CHECKING

from exec_wrapper.adapters.shim import READ_ONLY, READ_WRITE, SqlFields
from exec_wrapper.adapters.sql import sequences
from exec_wrapper.adapters.sql.backend import Backend
from exec_wrapper.adapters.sql.results import Repeat, Result
from exec_wrapper.protocol.sql import requests, wire
from exec_wrapper.protocol.sql.requests import COMMIT, IDLE, PROBE, TRY, Request, options_of
from exec_wrapper.protocol.sql.statements import name_of, split
from exec_wrapper.protocol.sql.wire import CONFLICT, STATEMENT_TIMEOUT, TRANSACTION_TIMEOUT, SqlError

if TYPE_CHECKING:
    from exec_wrapper.adapters.sql.postgresql_store import SqlStore

_READ_COMMITTED = 1
Watch = Callable[[Backend], None]
"""Is called while the server works on a request, and may raise an exception to end that."""
_Messages = Iterator[tuple[bytes, bytes]]


class NotInLane(Exception):
    """Raised if a request must run while no other does."""


class Transaction:
    """How far a connection has executed a transcript."""

    def __init__(self, store: "SqlStore", backend: Backend, request: Request) -> None:
        self.backend, self.attempt, self.writes = backend, request.attempt, request.action in (TRY, COMMIT)
        self.offset = self.step_effects = 0
        self.skips_from: int | None = None
        """From this offset on, the results of plain queries cannot have changed, so they are not replayed."""
        self.has_sequence_cursor = False
        """Whether a cursor may be open on a sequence, which it reads only when it is fetched."""
        self.may_have_read_sequence = False
        """In the latest step."""
        self._store, self._commits = store, 0
        self._result: Result | None = None
        self._timed_since_s = 0.0
        """When the running request has first seen a `transaction_timeout`."""

    @property
    def may_have_drawn(self) -> bool:
        """Whether sequences may differ from those of the replicated state."""
        fields = self.backend.lane.sql
        return self.writes and bool(fields.sequences.count or not fields.sharing or not self.backend.is_ready)

    def staged(self, request: Request) -> Iterator[bytes]:
        """Yield the staged steps that the connection has not seen."""
        return self._store.staging.read_transcript(request.key, self.offset, request.staged_bytes)

    def run(self, request: Request, staged: Iterable[bytes], watch: Watch, is_timed: bool = True) -> Result:
        """Execute the steps that the connection has not seen, and return the result of the last."""
        backend, start = self.backend, self.offset
        lane, end = backend.lane, request.staged_bytes + len(request.tail)
        tail = request.tail[max(start - request.staged_bytes, 0) :]
        messages, probed_at = wire.read_messages(chain(staged, [tail])), None
        if request.action == PROBE:  # The last step may be staged too.
            probed_at = start + start_of_last_step(chain(self.staged(request), [tail]))
        reserves, self._timed_since_s, digests = options_of(request.session).reserves, 0, [b""]
        self._commits = self._commits_for(request)

        def check() -> None:
            if backend.interruption:
                backend.interrupt(backend.interruption)
                return
            try:
                watch(backend)
                if self.offset == end and is_timed and not reserves:  # The earlier steps have been in time once.
                    self._check_timeouts()
            except SqlError as error:
                backend.interrupt(error)

        def step() -> _Messages:
            for kind, body in messages:
                self.offset += wire.HEAD.size + len(body)
                if kind == requests.DIGEST:
                    digests[0] = body
                    return
                yield kind, body

        lane.shim.set_access(READ_WRITE if self.writes else READ_ONLY)
        lane.sql.forbids_commit, lane.sql.sharing = request.action != COMMIT or reserves, request.sharing
        backend.on_wait, lane.sql.reads_latest = check, request.pin == requests.LATEST
        if start:
            next(step(), None)  # Reads the digest of the step that the connection has executed last.
        else:
            self._result = None
        while (offset := self.offset) < end:
            if (last := self._result) and (last.status == IDLE or self._has_changed(last, digests[0])):
                raise CONFLICT()
            if (first := next(rest := step(), None)) is None:
                break
            if first[0] == requests.PLAIN_STEP and self.skips_from is not None and offset >= self.skips_from:
                backend.set_context(dict(rest).get(requests.CONTEXT))
                self._result = None
            else:
                self._result = self._run_step(request, offset, chain([first], rest), is_probed=offset == probed_at)
        if self._result is None or self.offset != end:
            raise SqlError("08P01", "the transcript of the transaction is incomplete")
        backend.on_wait = lambda: watch(backend)
        lane.sql.is_probe, lane.sql.reads_latest, lane.sql.forbids_commit = False, False, request.action != COMMIT
        return self._result

    def _commits_for(self, request: Request) -> int:
        """Return the state's count of commits. Raise a conflict if a cursor was opened at another count (T3)."""
        # No digest covers the unread rows of a cursor, so its state must still be the same.
        may_keep_cursor = request.has_turn or request.pin not in (requests.NO_PIN, requests.LATEST)
        commits = self._store.commits(request.pin) if may_keep_cursor else 0
        if request.commits not in (0, commits):
            raise CONFLICT()
        return commits

    def _has_changed(self, last: Result, digest: bytes) -> bool:
        """Return whether a step's result differs from the digest that the transcript has for it."""
        # A pin covers no sequence, and a replica that has kept the transaction would not notice that one has moved.
        effects = self.step_effects & (SqlFields.READ_SEQUENCE | SqlFields.CHANGED_SESSION)
        if self.skips_from is not None and effects == SqlFields.READ_SEQUENCE:
            return False
        return digest not in (b"", last.digest)

    def _run_step(self, request: Request, offset: int, step: _Messages, is_probed: bool) -> Result:
        """Execute one step, and add the facts that the proxy needs to its result; see `Reply.facts`."""
        backend, store, options = self.backend, self._store, options_of(request.session)
        fields, is_probe = backend.lane.sql, request.action == PROBE
        assert self.writes or not options.reservations, "T5: only a transaction that writes has drawn values"
        sequences.prepare_step(store, options.reservations, offset)
        earlier_effects, fields.effects, fields.has_read = fields.effects, fields.effects & SqlFields.COMMITTED, False
        fields.has_prepared = False
        had_cursors, limit_ms = fields.cursor_count, fields.timeouts_ms[0]
        fields.statement_deadline_ns = limit_ms and time.monotonic_ns() + limit_ms * 1_000_000
        fields.is_probe = is_probed
        may_lock = request.has_turn or is_probe or request.pin not in (requests.NO_PIN, requests.LATEST)
        result = Result(store.limits, store.schema.local_columns, may_lock, request.sharing == requests.IN_ROUND)
        result.commits = self._commits or (store.commits() if self.writes else 0)
        fields.has_context = backend.revision >= 2 and request.action != requests.BATCH
        try:
            backend.run(step, result)
            was_refused = backend.lane.shim.take_refusal()
            if backend.interruption:
                raise backend.interruption
            if was_refused:
                raise Repeat(bytes([fields.stop]) if fields.stop else requests.WRITES)
        except Repeat as repeat:
            if not options.role or repeat.args[0] == requests.NEEDS_TURN:  # Then the server may be running on.
                raise
            wait = {"timeouts": backend.timeouts, "is_nowait": bool(fields.effects & SqlFields.MET_NOWAIT)}
            awaited = result.awaited or result.reports.awaited_table
            raise Repeat(repeat.args[0], wait | ({"awaited": awaited} if awaited else {})) from None
        finally:
            self.step_effects, fields.has_context = fields.effects, False
            fields.effects |= earlier_effects
            if backend.is_ready:
                fields.stop = fields.is_probe = 0
        self.may_have_read_sequence = self.has_sequence_cursor or bool(self.step_effects & SqlFields.READ_SEQUENCE)
        self.has_sequence_cursor = self.may_have_read_sequence and bool(fields.cursor_count)
        if result.reports.tables and result.status != IDLE and "failed_at" not in result.facts:
            result.facts["tables"] = sorted(result.reports.tables)
        if options.role:
            store.unvoted.keep(result.add_extras())
            result.report_locks()
        if self.step_effects & SqlFields.CHANGED_SESSION:
            result.facts["is_stateful"] = True
        if backend.revision >= 2 and fields.has_prepared and result.status != IDLE:
            result.facts["has_prepared"] = True
        if result.status != IDLE and not self.writes:
            assert request.sharing or not fields.first_lock, "T2: a transaction that only reads has no explicit lock"
            result.facts["is_strict"] = fields.isolation > _READ_COMMITTED
            if request.sharing:
                result.facts["has_read"] = bool(fields.has_read)
        if options.role and result.status != IDLE:
            result.facts.update(has_locks=bool(fields.first_lock), has_cursors=bool(had_cursors or fields.cursor_count))
        if backend.revision >= 2 and result.status == requests.IN_BLOCK and had_cursors and not fields.cursor_count:
            result.facts["has_closed"] = True
        if self._commits and result.status != IDLE and (fields.cursor_count or result.has_suspended):
            result.facts["commits"] = self._commits
        if result.open_cursors and result.status == requests.IN_BLOCK:
            result.facts["portals"] = sorted(result.open_cursors)
        if options.role and (is_probe or result.status != IDLE or fields.effects & SqlFields.CHANGED_SESSION):
            result.facts["timeouts"] = backend.timeouts
        return result

    def save_session(self, result: Result) -> None:
        """Tell the proxy what the transaction has left in its session, and remove all else from the connection."""
        backend = self.backend
        may_have_defined = self.writes and self._store.schema.has_changed_catalog
        if may_have_defined:
            backend.forget_signatures()
        if not (backend.lane.sql.effects & SqlFields.CHANGED_SESSION or (may_have_defined and backend.has_own_objects)):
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

    def _check_timeouts(self) -> None:
        """Raise if the statement or the transaction has timed out. The server's own timers are off (T7)."""
        backend, now_s = self.backend, time.monotonic()
        limit_ms = backend.timeouts.transaction_ms
        self._timed_since_s = (self._timed_since_s or now_s) if limit_ms else 0
        if limit_ms and now_s > self._timed_since_s + limit_ms / 1000:
            raise TRANSACTION_TIMEOUT()
        if 0 < backend.lane.sql.statement_deadline_ns / 1e9 < now_s - 2 * backend.limits.poll_s:
            raise STATEMENT_TIMEOUT()


def start_of_last_step(parts: Iterable[bytes]) -> int:
    """Return the offset of the last step in these parts of a transcript."""
    start = offset = 0
    for kind, body in wire.read_messages(parts):
        offset += wire.HEAD.size + len(body)
        start = offset if kind == requests.DIGEST else start
    return start


def _statement_about(command: bytes, name: str, query: str) -> bytes:
    """Return the last statement in `query` that begins with `command` and `name`. The server keeps whole queries."""
    text = query.encode()
    for statement in reversed(split(text)):
        if [*map(name_of, statement.tokens[:2])] == [command, name.encode()]:
            return text[statement.start : statement.end]
    return b""
