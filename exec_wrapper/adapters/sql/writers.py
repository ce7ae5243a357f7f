"""Executes rounds: the steps of several open transactions, one after the other (C1 to C4).

A step runs under a hidden savepoint, so that it can be undone if it would wait for a lock. A round without a commit is
not ordered. It names its *base*, the last ordered round, and has a *record* of each step since then, from which a
replica repeats the steps that it has missed. A transaction is *lost* if its locks cannot be restored in that way.
"""

import hashlib
import logging
import time
from collections.abc import Callable, Container
from itertools import takewhile
from typing import TYPE_CHECKING

from exec_wrapper.adapters.shim import SqlFields
from exec_wrapper.adapters.sql.pool import Pool
from exec_wrapper.adapters.sql.readers import Readers
from exec_wrapper.adapters.sql.results import EFFECTS_PART, STATUS_PART, Repeat, Result, failure
from exec_wrapper.adapters.sql.sequences import Draws
from exec_wrapper.adapters.sql.transaction import Transaction, Watch
from exec_wrapper.protocol.sql import requests, rounds
from exec_wrapper.protocol.sql.kinds import ToClient, ToServer
from exec_wrapper.protocol.sql.requests import ABORTED, IDLE, IN_BLOCK, Reply, Request
from exec_wrapper.protocol.sql.rounds import NO_BASE, RoundStep
from exec_wrapper.protocol.sql.wire import CANCELED, CONFLICT, SqlError, message, read_messages

if TYPE_CHECKING:
    from exec_wrapper.adapters.sql.postgresql_store import SqlStore

_logger = logging.getLogger(__name__)

_SAVE, _RELEASE, _UNDO = (b'%s "spare step";' % verb for verb in (b"SAVEPOINT", b"RELEASE", b"ROLLBACK TO"))
_FAIL_OUTSIDE = [(ToServer.QUERY, _UNDO + _RELEASE + CANCELED().statement() + b"\0")]
"""An error must release all locks since the client's last savepoint, and not only those since the hidden one."""


class _Writer:
    def __init__(self, transaction: Transaction, session: bytes) -> None:
        self.transaction, self.session, self.status = transaction, session, IDLE
        self.has_savepoint = False
        """Whether the hidden savepoint of its last step is still to be released."""
        self.is_doomed = False
        """A rebuild has restored its locks, but not its cursors or settings. It keeps the locks until it is told."""


class Writers:
    """The open transactions of the rounds. One thread at a time may use it. After an exception, `close` must follow."""

    def __init__(
        self, store: "SqlStore", pool: Pool, readers: Readers, watch: Callable[[bytes], Watch], timeout_s: float
    ) -> None:
        """`watch` returns the check for an attempt. A round or a rebuild starts no step after `timeout_s`."""
        self._timeout_s, self._deadline_s = timeout_s, 0.0
        self._store, self._pool, self._readers, self._watch = store, pool, readers, watch
        self._open: dict[bytes, _Writer] = {}
        self._lost: set[bytes] = set()
        """Those whose locks could not be restored. No other step runs before the proxy has rolled them back (C5)."""
        self._limits, self.draws = store.limits, Draws(store)
        self.base: bytes | None = None
        """The ordered round that the connections reflect, followed by `_records`. None calls for a rebuild."""
        self._records = b""
        self._is_in_doubt = self._has_lock_calls = self._was_interrupted = False
        """`_is_in_doubt` is set during a step: if that does not end cleanly, any sequence may have moved."""
        self._committed_bytes = 0
        self._latest: tuple[Request, Reply] | None = None

    def __bool__(self) -> bool:
        return bool(self._open)

    def close(self, base: bytes | None = None) -> None:
        """Roll everything back."""
        while self._open:
            self._pool.abandon(self._open.popitem()[1].transaction.backend)
        was_in_doubt, self._is_in_doubt = self._is_in_doubt, False
        self.base, self._records, self._latest, self._lost = base, b"", None, set()
        self._deadline_s = time.monotonic() + self._timeout_s
        self.draws.revert(was_in_doubt)

    def can_run(self, request: Request) -> bool:
        """Return whether a round continues what the connections have executed, or repeats the last one."""
        is_repeated = self._latest is not None and self._latest[0] == request
        return is_repeated or (
            self.base == request.key and request.tail.startswith(self._records, 0, request.staged_bytes)
        )

    def run(self, request: Request, timestamp_us: int) -> Reply:
        """Execute a round. If it is ordered, the store has prepared its change. Raises `Repeat` if it has no effect."""
        assert self.can_run(request), "C2: a round follows exactly the steps that were voted on"
        if self._latest is not None and self._latest[0] == request:
            return self._latest[1]
        records, steps = rounds.split_round(request)
        self._deadline_s = time.monotonic() + self._timeout_s
        for record in rounds.read_steps(records[len(self._records) :]):
            if record.commits not in (0, self._store.commits()):
                raise Repeat(requests.STALE)  # Another proxy or a command may have changed the rows of its cursor.
            self._repeat(record)
        self._records, self._latest = records, None
        if self._lost and self._store.staging.revision < 2:
            raise Repeat(requests.STALE)
        leaving = [step.key for step in takewhile(_rolls_back, steps)] if self._lost else []
        if self._lost.difference(leaving) and len(leaving) < len(steps):
            return Reply(requests.STALE, facts={"lost": sorted(key.hex() for key in self._lost)})
        is_ordered, replies = request.action == requests.ORDERED_ROUND, self._run_all(steps)
        assert is_ordered or not any(step.may_commit for step in steps), "C2: only an ordered round commits"
        reply = rounds.round_reply(replies)
        done = [(step, replies[at]) for at, step in enumerate(steps) if replies[at].status in rounds.EXECUTED]
        if is_ordered:
            self._save(request, done, reply, any("holders" in own.facts for own in replies), timestamp_us)
        else:
            self._records += b"".join(step.record(own) for step, own in done)
            if not self._was_interrupted:  # Otherwise another replica may have the result, so a repeat tries again.
                self._latest = request, reply
        return reply

    def restore(self, record: RoundStep) -> None:
        """Repeat a step of the window at its old place."""
        self.draws.set({oid: before for oid, before, _ in record.drawn})
        self._repeat(record._replace(may_commit=False))

    def lose(self, process_ids: Container[int]) -> None:
        """Give up the transactions of these connections."""
        for key in [key for key, writer in self._open.items() if writer.transaction.backend.process_id in process_ids]:
            self._lose(key, "it locks a row that an update has replaced")

    def _lose(self, key: bytes, reason: str) -> None:
        _logger.warning("an open transaction cannot be rebuilt, because %s", reason)
        self._lost.add(key)
        if key in self._open:
            self._pool.abandon(self._open.pop(key).transaction.backend)

    def _repeat(self, record: RoundStep) -> None:
        """Repeat a recorded step, or give up its transaction. Either way, move the sequences as the step did."""
        if record.key not in self._lost:
            values, is_late = self.draws.save(), time.monotonic() > self._deadline_s
            if not is_late and self._reproduces_locks(record):
                return
            self._lose(record.key, "that takes too long" if is_late else "a step has another result")
            self.draws.restore(values)
        self.draws.resume()
        self.draws.set({oid: after for oid, _, after in record.drawn})
        if self._store.staging.revision > 1 and record.digest[STATUS_PART] == IDLE:
            self._lost.remove(record.key)

    def _reproduces_locks(self, record: RoundStep) -> bool:
        """Repeat a step, and return whether it had its recorded result, or differed but neither locked nor wrote."""
        self._has_lock_calls, writer = False, self._open.get(record.key)
        logged_bytes = writer.transaction.backend.lane.sql.logged_bytes if writer else 0
        try:
            reply = self._run_step(record._replace(attempt=b""), is_timed=False)
        except (SqlError, Repeat):
            return False
        if reply.facts.get("drawn", ()) != record.drawn:
            return False
        if reply.digest == record.digest:
            return True
        if reply.digest[EFFECTS_PART] != record.digest[EFFECTS_PART] or not (writer := self._open.get(record.key)):
            return False
        writer.is_doomed |= any(map(reply.facts.get, ("has_cursors", "is_stateful", "locks")))
        writer.is_doomed |= ToClient.PORTAL_SUSPENDED in dict(read_messages([reply.output]))
        fields = writer.transaction.backend.lane.sql
        return not fields.has_locked and fields.logged_bytes == logged_bytes

    def _run_all(self, steps: list[RoundStep]) -> list[Reply]:
        replies, output_bytes = [], 0
        self._has_lock_calls, self._was_interrupted, self._committed_bytes = False, False, 0
        for index, step in enumerate(steps):
            is_full = output_bytes > self._limits.page_bytes // 2 or time.monotonic() > self._deadline_s
            if step.key in self._lost:
                self._lost.remove(step.key)
                reply = Reply(IDLE, digest=bytes(STATUS_PART.start) + IDLE)
            elif step.key in self._open and self._open[step.key].is_doomed and not _rolls_back(step):
                reply = failure(CONFLICT())
            elif is_full or (step.may_commit and self._committed_bytes > self._limits.committed_bytes_max):
                reply = Reply(requests.POSTPONED)
            elif step.session and self._store.window.is_full:
                reply = Reply(requests.NEEDS_ALL)
            else:
                try:
                    reply = self._run_step(step, is_timed=True)
                except (SqlError, Repeat) as error:
                    raise Repeat(requests.UNDONE, {"index": index, "reply": failure(error).pack().hex()}) from None
            output_bytes += len(reply.output)
            self._has_lock_calls |= "locks" in reply.facts
            replies.append(reply)
        return replies

    def _save(
        self,
        request: Request,
        done: list[tuple[RoundStep, Reply]],
        reply: Reply,
        names_holders: bool,
        timestamp_us: int,
    ) -> None:
        """Prepare the update of an ordered round, and add the records of the open transactions to the window."""
        store, keys = self._store, self._open.keys() | self._lost
        before = rounds.read_steps(request.tail[: request.staged_bytes] if keys else b"")
        earlier, later = [step.encode() for step in before if step.key in keys], list[bytes]()
        for step, own in done:
            if step.key in self._open:
                # The proxy puts the steps that may commit first, so the others have seen the whole update.
                (earlier if step.may_commit else later).append(step.record(own))
        if names_holders or any(
            not step.only_commits or own.facts.keys() & {"failed_at", "extras"} for step, own in done
        ):
            store.include_result(hashlib.sha256(reply.output).digest())
        store.prepare(self.draws.take(), release_locks=self.close)
        store.extend_window(timestamp_us, keys, request.attempt, b"".join(earlier), b"".join(later))
        self.base, self._records, self._latest = request.attempt if keys else NO_BASE, b"", None

    # ── one step ──

    def _run_step(self, step: RoundStep, is_timed: bool) -> Reply:
        """Run a step, and undo it if it is stopped. Raises `SqlError` or `Repeat` if only a rebuild can undo it."""
        writer, watch = self._open.get(step.key), self._watch(step.attempt)
        if (writer is None) != bool(step.session):
            raise SqlError("08P01", "the transcript of the transaction is incomplete")
        action = requests.COMMIT if step.may_commit else requests.TRY
        session = writer.session if writer else step.session
        request = Request(action, has_turn=True, session=session, tail=step.data, sharing=requests.IN_ROUND)
        if writer is None:
            self._readers.drop(step.key)
            try:
                backend = self._pool.take(session, watch)
            except SqlError as error:
                return failure(error)
            backend.lane.sql.unshared_tables.set(self._store.outline.unshared_tables)
            writer = self._open[step.key] = _Writer(Transaction(self._store, backend, request), session)
        backend, fields = writer.transaction.backend, writer.transaction.backend.lane.sql
        fields.forbids_locks, fields.names_holders, fields.holders.count = self._has_lock_calls, step.names_holders, 0
        had_cursors, logged_bytes, self._is_in_doubt = fields.cursor_count, fields.logged_bytes, True
        fields.has_locked = fields.is_irreversible = False
        effects = fields.effects
        self.draws.resume()
        try:
            result = self._execute(writer, step, request, watch, is_timed)
            if result.status not in rounds.EXECUTED or result.output.size > self._limits.page_bytes:
                raise Repeat(requests.NEEDS_TURN)
        except (Repeat, SqlError) as error:
            is_interrupted, backend.interruption = error is backend.interruption, None
            if not backend.is_ready or not (is_interrupted or isinstance(error, Repeat)):
                raise
            self._was_interrupted |= is_interrupted
            fields.logged_bytes, backend.on_wait = logged_bytes, lambda: None
            return self._undo(writer, step, error, bool(had_cursors), effects)
        if result.status == ABORTED and writer.has_savepoint:
            failed = backend.run(_FAIL_OUTSIDE, Result(self._limits))
            result.output.write(failed.messages_of(ToClient.PARAMETER_STATUS))
            result.report_locks()
        writer.status = result.status
        writer.has_savepoint &= result.status == IN_BLOCK
        self.draws.note(backend, step.data, result)
        if result.status == IDLE:
            self._committed_bytes += fields.logged_bytes if fields.effects & SqlFields.COMMITTED else 0
            writer.transaction.save_session(result)
            if result.output.size > self._limits.page_bytes:
                raise Repeat(requests.NEEDS_TURN)
            del self._open[step.key]
            self._pool.release(backend)
        elif fields.effects & SqlFields.COMMITTED:
            raise SqlError("0A000", "the end of this transaction was not recognized; send COMMIT by itself")
        self._is_in_doubt = False
        return result.reply(0)

    def _execute(self, writer: _Writer, step: RoundStep, request: Request, watch: Watch, is_timed: bool) -> Result:
        """Release the last step's hidden savepoint, set a new one if this step allows it, and run the step."""
        transaction, backend, notices = writer.transaction, writer.transaction.backend, b""
        if step.only_commits and writer.status == IN_BLOCK and self._store.outline.has_deferred_triggers:
            notices = self._check_deferred(writer, request, watch)
        is_guarded = writer.status == IN_BLOCK and not step.is_bare
        if not step.only_commits and (hidden := _RELEASE * writer.has_savepoint + _SAVE * is_guarded):
            backend.queue(hidden, keeps_portal=not is_guarded)
        writer.has_savepoint, transaction.offset = is_guarded, 0
        result = transaction.run(request, (), watch, is_timed)
        if notices:
            result.prepend(notices)
        return result

    def _check_deferred(self, writer: _Writer, request: Request, watch: Watch) -> bytes:
        """Fire the deferred triggers under the savepoint, since a COMMIT that meets a lock would end its transaction.

        Return their notices. If they fail or write, roll them back, so that they fire again in the COMMIT. Here, the
        deferred triggers of the rows that they write would fire too early.
        """
        transaction, backend = writer.transaction, writer.transaction.backend
        logged_bytes = backend.lane.sql.logged_bytes
        backend.queue(_RELEASE * writer.has_savepoint + _SAVE)
        writer.has_savepoint, transaction.offset = True, 0
        tail = requests.prologue(request.tail) + message(ToServer.QUERY, b"SET CONSTRAINTS ALL IMMEDIATE\0")
        result = transaction.run(request._replace(tail=tail), (), watch, is_timed=False)
        has_written, backend.lane.sql.logged_bytes = backend.lane.sql.logged_bytes != logged_bytes, logged_bytes
        if result.status == IN_BLOCK and not has_written and result.facts.keys().isdisjoint(("locks", "extras")):
            return result.messages_of(ToClient.NOTICE)
        self._roll_back_step(writer)
        return b""

    def _undo(self, writer: _Writer, step: RoundStep, error: Exception, had_cursors: bool, effects: int) -> Reply:
        """Undo a stopped step and return its reply, or raise if that is impossible. `effects` are those before it."""
        backend, reply = writer.transaction.backend, failure(error)
        fields, is_undone = backend.lane.sql, False
        if holders := backend.lane.sql.holders.get():
            keys = (key.hex() for key, other in self._open.items() if other.transaction.backend.process_id in holders)
            reply.facts["holders"] = sorted(keys)
        if step.session and not backend.lane.sql.effects & SqlFields.COMMITTED:
            self.draws.undo(backend)
            del self._open[step.key]
            self._pool.abandon(backend)
            is_undone = True
        elif writer.has_savepoint:
            self._roll_back_step(writer)
            fields.effects &= effects | ~SqlFields.CHANGED_SESSION
            # A rollback neither moves a cursor back nor undoes PREPARE.
            if backend.revision < 2:
                is_undone = not (had_cursors or writer.transaction.step_effects & SqlFields.CHANGED_SESSION)
            else:
                is_undone = not (fields.has_moved_cursors or fields.is_irreversible)
        if not is_undone:
            raise error if isinstance(error, SqlError) else Repeat(reply.status, reply.facts)
        self._is_in_doubt = False
        return reply

    def _roll_back_step(self, writer: _Writer) -> None:
        writer.transaction.backend.query(_UNDO + b"DISCARD SEQUENCES")
        self.draws.undo(writer.transaction.backend)


def _rolls_back(step: RoundStep) -> bool:
    return step.data == requests.prologue(step.data) + message(ToServer.QUERY, b"ROLLBACK\0")
