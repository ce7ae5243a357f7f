"""Runs the steps of one client in the cell, and keeps its open transaction. See docs/internals/rules/postgresql.md."""

import asyncio
import math
import os
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from itertools import chain
from typing import Any, NamedTuple

from exec_wrapper.protocol.sql import extras, requests
from exec_wrapper.protocol.sql.kinds import ToServer
from exec_wrapper.protocol.sql.requests import (
    ABORTED,
    COMMIT,
    IDLE,
    IN_BLOCK,
    PROBE,
    READ,
    TRY,
    Reply,
    Request,
    Timeouts,
)
from exec_wrapper.protocol.sql.spool import Spool
from exec_wrapper.protocol.sql.statements import WORD
from exec_wrapper.protocol.sql.wire import CANCELED, SESSION_TOO_LARGE, STATEMENT_TIMEOUT, SqlError, message
from replica_manager.proxy.postgresql import local_replies
from replica_manager.proxy.postgresql.batches import Batches
from replica_manager.proxy.postgresql.cell import Cell, Disagreement
from replica_manager.proxy.postgresql.session_state import SessionState
from replica_manager.proxy.postgresql.steps import STEP_BYTES, Step
from replica_manager.proxy.postgresql.timers import Timers
from replica_manager.proxy.postgresql.transcript import Transcript
from replica_manager.proxy.postgresql.waiting import (
    CHECK_S,
    LONG_TURN_S,
    SAVEPOINT_COMMANDS,
    AdvisoryLocks,
    Rollback,
    Turn,
    Wait,
)

LOCKED_IDLE_FACTOR = 6
"""A transaction with explicit locks may keep others waiting this many times as long as one that can give way."""
_GRACE_S = 1.0
"""The proxy leaves the replicas this long to report a statement timeout themselves."""
_FATAL_CODES = ("08007", "57P01", "25P04", "22", "28", "3D", "42")
"""Outside a step's output, the last four classes mean that a replica could not restore the session (T6)."""
_MAY_LIMIT_WAIT = re.compile(rb"timeout|nowait", re.IGNORECASE)
"""Only a hint, with which a step is probed sooner."""
Answer = tuple[Reply, Iterable[bytes]]
"""A reply, and the messages for the client."""
_SYNC = message(ToServer.SYNC)
_ENDINGS = {b"commit": b"COMMIT", b"end": b"COMMIT", b"rollback": b"ROLLBACK", b"abort": b"ROLLBACK"}


class Shared(NamedTuple):
    """What the sessions of a proxy have in common."""

    cell: Cell
    batches: Batches
    turn: Turn
    locks: AdvisoryLocks
    idle_s: float


@dataclass(slots=True)
class _Transaction:
    """What the proxy knows about the open transaction besides its transcript."""

    timeouts: Timeouts | None = None
    is_in_block: bool = False
    has_savepoints: bool = False
    has_locks: bool = False
    has_changed_session: bool = False
    keeps_queries: bool = False
    """An image of release 0.3.0 reports only the first call of a function that changes the session."""
    hindered_s: float = 0.0
    """How long its client has been idle while others were waiting."""


class Session:
    """A `SqlError` from a method ends the connection. Errors of statements are part of the answers."""

    def __init__(self, shared: Shared, process_id: int, parameters: dict[str, str], role: int = 0) -> None:
        """See `SessionState` for the arguments."""
        self._cell, self._batches, self._turn, self._locks, self._idle_s = shared
        self._process_id = process_id
        self.identity, self.end = (process_id, role), self._end
        self.find_input: Callable[[bytes], Awaitable[bytes]] | None = None
        self.awaited_lock = ""
        """The `wait_event` of a step that waits for another session."""
        self._state = SessionState(self._locks, process_id, parameters, role)
        self._cursors = local_replies.HeldCursors()
        self.status, self.timers = IDLE, Timers(self._end)
        self._transaction, self._transcript = _Transaction(), Transcript(self._cell)
        self._seen_locks = -1
        """The version of the advisory locks in the context of the last step."""
        self._rolled_back: asyncio.Event | None = None
        self._left_by_rollback: dict[str, Any] = {}
        """The facts that apply if the transaction is not replayed."""
        self._idle_since_s: float | None = None
        self._serving: asyncio.Task[object] | None = None
        self._interruptible: asyncio.Task[object] | None = None
        self._is_committing = False
        self._interruption: SqlError | None = None
        self._fatal: SqlError | None = None

    @property
    def temporary_schema(self) -> int:
        """Its OID, or 0."""
        return self._state.temporary_schema

    @property
    def is_executing(self) -> bool:
        """See `Holder`."""
        return self._idle_since_s is None or self.status == requests.COPYING

    @property
    def _timeouts(self) -> Timeouts:
        return self._transaction.timeouts or self._state.timeouts

    @asynccontextmanager
    async def until_ended(self) -> AsyncIterator[None]:
        """Interrupt the block with a `SqlError` if the session must end."""
        task = self._serving = asyncio.current_task()
        try:
            yield
        except asyncio.CancelledError:
            if self._fatal is None or task is None:
                raise
            task.uncancel()
            raise self._fatal from None
        finally:
            self._serving = None

    def begin_idle(self) -> None:
        """Start the timer that runs until the client's next message."""
        self.timers.begin_idle(self._timeouts, is_in_transaction=self.status != IDLE)

    def close(self) -> None:
        """Release everything."""
        if self._is_committing:  # A replay could follow the commit.
            self._restart(b"")
        self._transaction.has_changed_session = False
        self._end_transaction()
        self.timers.end_idle()
        self._locks.release(self._process_id, of_transaction=False)

    def cancel(self, error: SqlError | None = None) -> None:
        """Cancel the running step, unless it may commit."""
        if self._interruptible is not None and self._interruption is None and not self._is_committing:
            self._interruption = error or CANCELED()
            self._interruptible.cancel()
            self._cell.in_background(self._cell.ask(Request(requests.CANCEL, attempt=self._transcript.attempt)))

    def _end(self, error: SqlError) -> None:
        """A step that may commit must get its answer, so the replicas limit its time."""
        if self._serving is not None and self._fatal is None and not self._is_committing:
            self._fatal = error
            if self._interruptible is None:
                self._serving.cancel()
            self.cancel(error)

    async def greet(self) -> bytes:
        """Return the ParameterStatus messages."""
        reply = await self._run_apart(message(requests.GREET) + _SYNC, PROBE if self._state.role else READ)
        self._state.record(reply.facts)
        return reply.output

    async def run(self, step: Step) -> Answer:
        """Execute a step. If the status is then `COPYING`, pass the data to `copy`, and call this again."""
        is_full = self._state.is_too_large or len(self._cursors.by_name) > local_replies.CURSORS_MAX
        if is_full and step.executed:  # Any earlier, the error would seem to be that of a commit.
            raise SESSION_TOO_LARGE()
        self._idle_since_s = None
        await self._await_rollback()
        self._interruptible, timer = asyncio.current_task(), self._start_timers(step)
        try:
            answer = await self._run(step)
        except asyncio.CancelledError:
            if self._fatal or not self._interruption or not self._interruptible or self._interruptible.uncancel():
                raise
            answer = self._fail(step, self._interruption)
        except SqlError as error:
            if error.code.startswith(_FATAL_CODES):
                raise
            answer = self._fail(step, error)
        finally:
            self._state.inputs.clear()
            self.awaited_lock = ""
            if timer is not None:
                timer.cancel()
        self._idle_since_s, self._interruptible, self._interruption = time.monotonic(), None, None
        self._is_committing = False
        self.timers.limit_transaction(0 if self.status == IDLE or self._is_over else self._timeouts.transaction_ms)
        return answer

    def _start_timers(self, step: Step) -> asyncio.TimerHandle | None:
        """Return the timer for a statement that is queued in the cell. It cannot tell a replay from a statement."""
        timeouts = self._timeouts
        if self.status == IDLE:
            self.timers.limit_transaction(timeouts.transaction_ms)
        if not timeouts.statement_ms or len(step.executed) != 1 or self._transcript.has_begun:
            return None
        limit_s = timeouts.statement_ms / 1000 + _GRACE_S
        return asyncio.get_running_loop().call_later(limit_s, self.cancel, STATEMENT_TIMEOUT())

    async def copy(self, data: bytes) -> None:
        """Take messages that follow a CopyInResponse."""
        self._idle_since_s = None
        await self._transcript.extend_step(data)
        self.note_progress()
        self._idle_since_s = time.monotonic()

    async def _run(self, step: Step) -> Answer:
        if self.status != requests.COPYING:
            if step.data == _SYNC and self.status != requests.UNSYNCED:
                return Reply(self.status), ()
            if (batch := self._join_batch(step)) is not None and (shared := await batch) is not None:
                return Reply(), [shared]
            self._begin_step(step.data)
            if self._cursors.by_name and (conflict := self._cursors.name_conflict(step)):
                return self._fail(step, conflict)
            if (output := self._answer_locally(step)) is not None:
                return Reply(self.status), output
            if not (step.executed or step.uses_portals or self._transcript.has_begun or self.status == ABORTED):
                # Drivers block while they prepare a statement, so that must not wait for the turn.
                reply = await self._run_apart(bytes(step.data) + (_SYNC if step.last_kind == ToServer.FLUSH else b""))
                if "failed_at" in reply.facts and self._transaction.is_in_block:
                    self._fail(step, CANCELED())
                else:
                    self._transcript.drop_step(was_sent=False)
                return reply._replace(status=self.status), [reply.output]
        return self._record(step, *await self._execute(step))

    def _join_batch(self, step: Step) -> asyncio.Future[bytes | None] | None:
        if self.status != IDLE or len(step.executed) != 1 or step.last_kind == ToServer.FLUSH or step.inspected:
            return None
        query = step.executed[0]
        if query.may_write or self._turn.locked:
            return None
        return self._batches.join(self._state.encoded, step.data, query.form)

    def _answer_locally(self, step: Step) -> Iterable[bytes] | None:
        head = local_replies.sole_statement(step)
        if head[0] and self.status == IDLE and step.executed[0].is_valid_begin:
            self._transcript.end_step()
            self.status, self._transaction.is_in_block = IN_BLOCK, True
            return local_replies.answer(step, b"BEGIN" if head[0] == b"begin" else b"START TRANSACTION")
        if self.status in (IN_BLOCK, ABORTED) and self._turn.holder is not self:
            tag, transcript = self._ending(step), self._transcript
            if tag == b"ROLLBACK" or (tag and not transcript.has_begun):
                self._end_transaction()
                return local_replies.answer(step, tag)
        if self._cursors.by_name and self.status in (IDLE, IN_BLOCK) and (output := self._cursors.answer(step)):
            self._transcript.drop_step(was_sent=False)
            return output
        return None

    def _ending(self, step: Step) -> bytes:
        """Return the command tag of a step that does nothing but end the transaction."""
        first, *rest = local_replies.sole_statement(step)
        tag = _ENDINGS.get(first, b"") if rest in ([], [b"work"], [b"transaction"]) else b""
        return b"ROLLBACK" if tag and self.status == ABORTED else tag

    async def _run_apart(self, data: bytes, action: bytes = READ) -> Reply:
        """Execute messages that have no effect, outside the transaction."""
        transcript = Transcript(self._cell)
        transcript.begin_step(self._state.context(), data)
        try:
            request = await transcript.request(action, self._state.encoded, has_turn=False, reorders=False)
            reply, _ = await self._cell.execute(request)
        finally:
            transcript.close()
        if reply.status != IDLE and action == READ:
            raise SqlError("54000", "too many statements are described at once")
        return reply

    async def _execute(self, step: Step) -> tuple[Reply, Spool | None]:
        transcript, statements = self._transcript, step.executed
        wait = Wait(
            self._timeouts, is_limited=not self._ending(step) and (self.status != ABORTED or len(statements) > 1)
        )
        stays_in_block = (self._transaction.is_in_block or any(one.begins for one in statements)) and not (
            statements and statements[-1].ends
        )
        may_end = step.last_kind != ToServer.FLUSH and not stays_in_block
        writes = transcript.writes or any(one.may_write for one in statements)
        needs_turn, reorders = writes or not may_end or self.status != IDLE, False
        if self._turn.locked and not needs_turn:
            needs_turn = not self._turn.locked.isdisjoint(WORD.findall(bytes(step.data).lower()))
        while True:
            output, reply = None, await self._take_turn(step, wait) if needs_turn else None
            if reply is None:
                if writes != transcript.writes:
                    transcript.writes, transcript.attempt = True, os.urandom(8)
                action = READ if not writes else COMMIT if may_end else TRY
                try:
                    reply, output = await self._send(step, action, has_turn=needs_turn, reorders=reorders)
                except Disagreement:
                    if reorders:
                        raise
                    reply, reorders = Reply(requests.NEEDS_TURN), True
                self._is_committing = False
            if reply.status in extras.INPUTS:
                await self._add_input(step, reply.status)
                continue
            if reply.status not in (requests.WRITES, requests.NEEDS_TURN, requests.LOCKED):
                return reply, output
            writes, needs_turn, transcript.attempt = writes or reply.status == requests.WRITES, True, os.urandom(8)
            if reply.status == requests.LOCKED:
                wait.record(reply)
                await self._await_unlock(step, wait)
                transcript = self._transcript

    async def _add_input(self, step: Step, kind: bytes) -> None:
        """Prepare to repeat a step with an input that it lacks (T13)."""
        if self.find_input is not None and kind not in self._state.inputs:
            self._state.inputs[kind] = await self.find_input(kind)
            if self._renew_step(step):
                self._transcript.attempt = os.urandom(8)
                return
        raise SqlError("0A000", "COPY FROM or a large statement cannot read sessions, channels or sizes")

    async def _send(self, step: Step, action: bytes, *, has_turn: bool, reorders: bool) -> tuple[Reply, Spool | None]:
        assert not has_turn or self._turn.holder is self, "T2: one transaction has the turn"
        reservations = self._transcript.reservations
        session = self._state.encode(reservations) if reservations else self._state.encoded
        request = await self._transcript.request(action, session, has_turn=has_turn, reorders=reorders)
        self._is_committing = action == COMMIT
        form = step.executed[0].form if len(step.executed) == 1 and action == READ and not has_turn else 0
        return await (self._batches.execute(request, form) if form else self._cell.execute(request))

    def _begin_step(self, data: bytes | bytearray) -> None:
        self._seen_locks = self._locks.version
        self._transcript.begin_step(self._state.context(), data)

    def _renew_step(self, step: Step) -> bool:
        """Give the step the present time and advisory locks, if that is still possible."""
        if self.status == requests.COPYING or not self._transcript.drop_step(was_sent=False):
            return False
        self._begin_step(step.data)
        return True

    # ── waiting ──

    async def _take_turn(self, step: Step, wait: Wait) -> Reply | None:
        """Return None when the session has the turn, or the reply to a step that does not need it after all (T8)."""
        assert self._turn.holder is self or not self._transaction.has_locks, "T4: explicit locks keep the turn"
        given, is_probed = self._turn.take(self), not self._state.role
        must_wait, self.awaited_lock = not given.done(), "transactionid"
        try:
            while must_wait and not (await asyncio.wait([given], timeout=CHECK_S))[0]:
                held_s = self._turn.held_s
                if not is_probed and (held_s > LONG_TURN_S or wait.error(held_s) or _MAY_LIMIT_WAIT.search(step.data)):
                    is_probed, limit = True, asyncio.create_task(self._limit_probe(wait))
                    try:
                        if (reply := await self._probe(step, wait)) is not None:
                            return reply
                    finally:
                        limit.cancel()
                if not given.done() and (error := wait.error(self._turn.held_s)):
                    raise error
        finally:
            given.cancel()
            self.awaited_lock = ""
        for one in step.executed:
            self._turn.locked |= one.locked
        if must_wait or self._seen_locks != self._locks.version:
            self._renew_step(step)
        return None

    async def _limit_probe(self, wait: Wait) -> None:
        """A probe may be queued behind the statement that it waits for."""
        while True:
            await asyncio.sleep(_GRACE_S)
            if self._is_turn_in_use and (error := wait.error(self._turn.held_s)):
                self.cancel(error)

    @property
    def _is_turn_in_use(self) -> bool:
        holder = self._turn.holder
        return holder is not None and holder is not self and holder.is_executing

    async def _probe(self, step: Step, wait: Wait) -> Reply | None:
        """Execute a step until it uses a table, and note its limits there. Return its reply if it uses none."""
        if len(step.data) > STEP_BYTES or not self._renew_step(step):
            return None
        if self._transcript.writes and self._transcript.has_begun:  # Its earlier steps need the turn.
            wait.record(
                await self._run_apart(message(ToServer.QUERY, b"BEGIN\0") + step.data, PROBE), is_complete=False
            )
            return None
        reply, _ = await self._send(step, PROBE, has_turn=False, reorders=False)
        if reply.status not in (IDLE, IN_BLOCK):
            wait.record(reply)
            return reply if reply.status == requests.LOCKED else None
        is_contested = self._seen_locks != self._locks.version or self._is_turn_in_use
        if is_contested and any("unlock" not in call for call in reply.facts.get("locks", ())):
            return None
        is_valid = "timeouts" in reply.facts and "pages" not in reply.facts and not self._transcript.writes
        return reply if is_valid and not any(one.may_write for one in step.executed) else None

    async def _await_unlock(self, step: Step, wait: Wait) -> None:
        """Wait until the advisory locks change."""
        version, self.awaited_lock = self._seen_locks, "advisory"
        if self.status == requests.COPYING or not self._transcript.drop_step():
            raise SqlError("55P03", "a large statement cannot wait for an advisory lock; take the lock before it")
        if not self._transaction.has_locks:
            self._give_way()
        self._begin_step(step.data)
        self._idle_since_s = time.monotonic()
        while not (error := wait.error(math.inf)) and version == self._locks.version:
            await self._locks.change_after(version)
        self._idle_since_s = None
        if error:
            raise error

    # ── giving way ──

    @property
    def _is_over(self) -> bool:
        """Whether only a rollback can follow. PostgreSQL has then released the transaction's locks."""
        return self.status == ABORTED and not self._transaction.has_savepoints

    def maybe_give_way(self) -> None:
        """See `Holder`."""
        transaction, idle_s = self._transaction, time.monotonic() - (self._idle_since_s or math.inf)
        if idle_s < CHECK_S / 2:
            return
        transaction.hindered_s += CHECK_S
        if not transaction.has_locks:
            counted_s = idle_s if self._transcript.essential is None else max(idle_s, transaction.hindered_s)
            if counted_s >= self._idle_s or self._is_over:
                transaction.hindered_s = self._idle_s
                self._give_way()
        elif self._interruptible is not None and transaction.hindered_s >= self._idle_s:
            text = "deadlock assumed: others wait for this transaction; take advisory locks before all other locks"
            self.cancel(SqlError("40P01", text))
        elif transaction.hindered_s >= (limit_s := LOCKED_IDLE_FACTOR * self._idle_s):
            text = f"terminating connection: it is idle with a lock, and has kept others waiting for {limit_s:g} s"
            self._end(SqlError("25P03", text))

    def note_progress(self) -> None:
        """The client has sent or read data, so it has not abandoned its locks."""
        if self._transaction.has_locks:
            self._transaction.hindered_s = 0

    def _give_way(self) -> None:
        """A transaction that has only read at READ COMMITTED no longer depends on its plain queries (T3)."""
        assert not self._transaction.has_locks, "T4: a transaction with explicit locks never gives way"
        self._release_turn()
        if self._transcript.essential is not None:
            self._restart(bytes(self._transcript.essential))

    def _release_turn(self) -> None:
        """First have the cell keep what outlasts a rollback: sequence values, and PREPARE statements (T5)."""
        transcript = self._transcript
        leaves_traces = self._state.role and (transcript.writes or self._transaction.has_changed_session)
        if not leaves_traces or (rollback := transcript.take_rollback()) is None:
            self._turn.release(self)
            return
        (request, start, end), holder = rollback, Rollback()
        request = request._replace(session=self._state.encode(transcript.reservations, reserves=transcript.writes))
        if self._turn.holder is self:
            self._turn.holder = holder
        else:
            assert not transcript.writes, "T5: a transaction keeps the turn until its values are reserved"
            request = request._replace(action=PROBE, has_turn=False)
        done = self._rolled_back = asyncio.Event()

        async def roll_back() -> None:
            try:
                self._left_by_rollback = (await self._cell.execute(request))[0].facts
                if drawn := self._left_by_rollback.get("drawn"):
                    transcript.reservations.append((start, end, drawn))
            except SqlError as error:
                if error.code != "40001":  # The transaction itself gets that error.
                    self._end(error)
            finally:
                done.set()
                self._turn.release(holder)

        self._cell.in_background(roll_back())

    async def _await_rollback(self) -> None:
        if self._rolled_back is not None:
            await self._rolled_back.wait()
            if not self._transcript.has_begun:
                self._state.record(self._left_by_rollback)
                self._rolled_back, self._left_by_rollback = None, {}

    # ── results ──

    def _record(self, step: Step, reply: Reply, spool: Spool | None) -> Answer:
        has_error, reply = "failed_at" in reply.facts, _without_failure_of_cursor(reply, spool)
        facts = reply.facts
        savepoints = [one.head for one in step.executed if one.head[0] in SAVEPOINT_COMMANDS]
        self._transaction.has_savepoints |= bool(savepoints)
        if savepoints and ("failed_at" in facts or requests.COPYING in (self.status, reply.status)):
            savepoints = []  # It is unknown which of them have run.
            self._locks.forget_savepoints(self._process_id)
        self._locks.record(self._process_id, facts.get("locks", ()), savepoints)
        if "failed_at" not in facts:
            self._discard([one.head for one in step.executed if not one.is_query])
        if reply.status == IDLE:
            self._state.record(facts)
            self._restart(b"")
            self._rolled_back, self._left_by_rollback = None, {}
            self._end_transaction()
        else:
            self._record_open(step, reply)
        output: Iterable[bytes] = spool.pages() if spool else [reply.output]
        if cursors := facts.get("cursors"):
            if spool is None:
                (spool := Spool()).write(reply.output)
            self._cursors.add(cursors, spool, may_have_failed=has_error)
            output = spool.pages(0, cursors[0][1])
        return reply, chain(
            output, [SqlError("0A000", facts["warning"]).encode("WARNING")]
        ) if "warning" in facts else output

    def _record_open(self, step: Step, reply: Reply) -> None:
        facts, transaction, transcript, statements = reply.facts, self._transaction, self._transcript, step.executed
        self.status, transcript.has_begun, is_stateful = reply.status, True, "is_stateful" in facts
        transaction.is_in_block |= reply.status in (IN_BLOCK, ABORTED) or any(one.begins for one in statements)
        transaction.has_changed_session |= is_stateful
        if "timeouts" in facts:
            transaction.timeouts, transaction.has_locks = Timeouts(*facts["timeouts"]), facts["has_locks"]
        else:
            transaction.has_locks |= any(one.may_lock for one in statements)
            transaction.keeps_queries |= is_stateful and any(one.head[0] != b"set" for one in statements)
        self.note_progress()
        if facts.get("is_strict") or reply.status not in (IN_BLOCK, ABORTED):
            transcript.essential = None
        is_plain = reply.status == IN_BLOCK and not step.keeps_portals and all(one.is_query for one in statements)
        has_effect = is_stateful or facts.get("has_cursors", False) or transaction.keeps_queries
        transcript.end_step(reply.digest, is_essential=has_effect or not is_plain)
        if reply.status == requests.COPYING:
            self._begin_step(b"")
        elif self._is_over:
            self._release_locks()

    def _discard(self, heads: list[list[bytes]]) -> None:
        is_all = [b"discard", b"all"] in heads
        if is_all or [b"discard", b"sequences"] in heads:
            self._state.discard_sequences()
        if is_all or [b"close", b"all"] in heads:
            self._cursors.by_name.clear()
        if is_all:
            self._locks.release(self._process_id, of_transaction=False)

    def _fail(self, step: Step, error: SqlError) -> Answer:
        """Abort the transaction because of a step without a result. If possible, its savepoints stay usable."""
        transaction, statements = self._transaction, step.executed
        tag, has_effect = self._ending(step) if transaction.is_in_block else b"", transaction.has_changed_session
        if tag == b"ROLLBACK" or (tag and error.code == "40001" and not (has_effect or self._transcript.writes)):
            self._end_transaction()
            return Reply(), local_replies.answer(step, tag)
        if (statements and statements[-1].ends) or not (
            transaction.is_in_block or any(one.begins for one in statements)
        ):
            self._end_transaction()
        else:
            # Without this step, the name of a savepoint could refer to another one than the client means.
            is_lost = error.code == "40001" or any(one.head[0] in SAVEPOINT_COMMANDS for one in statements)
            is_lost |= not transaction.has_savepoints or self.status not in (IN_BLOCK, ABORTED)
            if is_lost or not self._transcript.drop_step():
                self._end_transaction()
            self._begin_step(message(ToServer.QUERY, b"BEGIN; %s\0" % error.statement()))
            self._transcript.end_step()
            self.status, self._transaction.is_in_block = ABORTED, True
        return Reply(self.status, facts={"failed_at": 0}), [error.encode()]

    def _restart(self, steps: bytes) -> None:
        self._transcript.close(after=self._rolled_back)
        self._transcript = Transcript(self._cell, steps)
        self._transcript.has_begun = bool(steps)

    def _release_locks(self) -> None:
        self._transaction.has_locks = False
        self._locks.release(self._process_id, of_transaction=True)

    def _end_transaction(self) -> None:
        self._release_locks()
        self._release_turn()
        self._restart(b"")
        self.status, self._transaction = IDLE, _Transaction()
        self.timers.limit_transaction(0)


def _without_failure_of_cursor(reply: Reply, spool: Spool | None) -> Reply:
    """The rows of cursors WITH HOLD follow the step's own output. An error there belongs to a later FETCH."""
    if "failed_at" in reply.facts and (cursors := reply.facts.get("cursors")):
        end = cursors[0][1]
        if not local_replies.error_in(spool.pages(0, end) if spool else [reply.output[:end]]):
            return reply._replace(facts={name: fact for name, fact in reply.facts.items() if name != "failed_at"})
    return reply
