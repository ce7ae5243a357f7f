"""Runs the steps of one client in the cell, and keeps the state of its session and its transaction."""

import asyncio
import json
import os
import time
from collections.abc import Iterable
from itertools import chain
from typing import NamedTuple

from exec_wrapper.adapters.sql import requests
from exec_wrapper.adapters.sql.requests import ABORTED, COMMIT, IDLE, IN_BLOCK, READ, TRY, Reply, Request
from exec_wrapper.adapters.sql.results import Spool
from exec_wrapper.adapters.sql.statements import WORD
from exec_wrapper.adapters.sql.wire import CANCELED, SESSION_LOST, SESSION_TOO_LARGE, SqlError, message
from replica_manager.client.postgres import local_replies
from replica_manager.client.postgres.batches import Batches
from replica_manager.client.postgres.cell import Cell, Disagreement, UnknownOutcome
from replica_manager.client.postgres.steps import Step
from replica_manager.client.postgres.transcript import Transcript
from replica_manager.client.postgres.waiting import CHECK_S, AdvisoryLocks, Turn

Answer = tuple[Reply, Iterable[bytes]]
"""A reply, and the messages for the client."""
_SYNC = message(b"S")
_SAVEPOINT_COMMANDS = (b"savepoint", b"release", b"rollback")
_ENDINGS = {b"commit": b"COMMIT", b"end": b"COMMIT", b"rollback": b"ROLLBACK", b"abort": b"ROLLBACK"}


class Shared(NamedTuple):
    """What the sessions of a front have in common."""

    cell: Cell
    batches: Batches
    turn: Turn
    locks: AdvisoryLocks
    idle_s: float


class Session:
    """A `SqlError` from a method ends the connection. Errors of statements are part of the answers."""

    def __init__(self, shared: Shared, process_id: int, parameters: dict[str, str]) -> None:
        """`parameters` are those of the startup message."""
        self._cell, self._batches, self._turn, self._locks, self._idle_s = shared
        self._process_id = process_id
        self._parameters = dict(sorted(parameters.items()))
        self.temporary_schema = 0
        self._state = json.dumps([self._parameters, [], 0]).encode()
        self._sequences: dict[str, object] = {}
        self._context = (-1, b"")
        self._cursors = local_replies.HeldCursors()
        self.status = IDLE
        self._is_in_block = False
        self._transcript = Transcript(self._cell)
        self._idle_since_s: float | None = None
        self._hindered_s = 0.0
        """How long the client of this transaction has been idle while others were waiting."""
        self._interruptible: asyncio.Task[object] | None = None
        self._is_canceled = False

    def close(self) -> None:
        """Release everything. A domain rolls the transaction back when it gets another one."""
        self._end_transaction()
        self._locks.release(self._process_id, of_transaction=False)

    def cancel(self) -> None:
        """Cancel the running step, unless it may commit."""
        if self._interruptible is not None and not self._is_canceled:
            self._is_canceled = True
            self._interruptible.cancel()
            self._cell.in_background(self._cell.ask(Request(requests.CANCEL, attempt=self._transcript.attempt)))

    def gives_way(self) -> bool:
        """See `Holder`. A transaction that has only read at READ COMMITTED no longer depends on its queries then."""
        idle_s, essential = (
            0 if self._idle_since_s is None else time.monotonic() - self._idle_since_s,
            self._transcript.essential,
        )
        if idle_s < CHECK_S / 2:
            return False
        self._hindered_s += CHECK_S
        if max(idle_s, 0 if essential is None else self._hindered_s) < self._idle_s:
            return False
        self._hindered_s = self._idle_s
        if essential is not None:
            self._restart(bytes(essential))
        return True

    async def greet(self) -> bytes:
        """Return the ParameterStatus messages."""
        return (await self._run_apart(message(requests.GREET) + _SYNC)).output

    async def run(self, step: Step) -> Answer:
        """Execute a step. If the status is then `COPYING`, pass the data to `copy`, and call this again."""
        state_bytes = len(self._state) + len(self._context[1])
        is_full = state_bytes > requests.SESSION_BYTES_MAX or len(self._cursors.by_name) > local_replies.CURSORS_MAX
        if is_full and step.executed:  # Any earlier, the error would seem to be that of a commit.
            raise SESSION_TOO_LARGE()
        self._idle_since_s, self._interruptible = None, asyncio.current_task()
        try:
            answer = await self._run(step)
        except asyncio.CancelledError:
            if not self._is_canceled or self._interruptible is None or self._interruptible.uncancel():
                raise
            answer = self._fail(step, CANCELED())
        except SqlError as error:
            if isinstance(error, UnknownOutcome) or error.code == SESSION_LOST().code:
                raise
            answer = self._fail(step, error)
        self._idle_since_s, self._interruptible, self._is_canceled = time.monotonic(), None, False
        return answer

    async def copy(self, data: bytes) -> None:
        """Take messages that follow a CopyInResponse."""
        self._idle_since_s = None
        await self._transcript.extend_step(data)
        self._idle_since_s = time.monotonic()

    async def _run(self, step: Step) -> Answer:
        if self.status != requests.COPYING:
            if step.data == _SYNC and self.status != requests.UNSYNCED:
                return Reply(self.status), ()
            if (batch := self._join_batch(step)) is not None and (shared := await batch) is not None:
                return Reply(), [shared]
            self._transcript.begin_step(self._current_context(), step.data)
            if (output := self._answer_locally(step)) is not None:
                return Reply(self.status), output
            if not (step.executed or step.uses_portals or self._transcript.has_begun or self.status == ABORTED):
                # Drivers block while they prepare a statement, so that must not wait for the turn.
                reply = await self._run_apart(bytes(step.data) + (_SYNC if step.last_kind == b"H" else b""))
                if "failed_at" in reply.facts and self._is_in_block:
                    self._fail(step, CANCELED())
                else:
                    self._transcript.drop_step(was_sent=False)
                return reply._replace(status=self.status), [reply.output]
        return self._record(step, *await self._execute(step))

    def _join_batch(self, step: Step) -> asyncio.Future[bytes | None] | None:
        if self.status != IDLE or len(step.executed) != 1 or step.last_kind == b"H" or step.inspected:
            return None
        query = step.executed[0]
        return None if query.may_write or self._turn.locked else self._batches.join(self._state, step.data, query.form)

    def _answer_locally(self, step: Step) -> Iterable[bytes] | None:
        head = local_replies.sole_statement(step)
        if head[0] and self.status == IDLE and step.executed[0].is_valid_begin:
            self._transcript.end_step()
            self.status, self._is_in_block = IN_BLOCK, True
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

    async def _run_apart(self, data: bytes) -> Reply:
        """Execute messages that have no effect, outside the transaction."""
        transcript = Transcript(self._cell)
        transcript.begin_step(self._current_context(), data)
        try:
            reply, _ = await self._cell.execute(
                await transcript.request(READ, self._state, has_turn=False, reorders=False)
            )
        finally:
            transcript.close()
        if reply.status != IDLE:
            raise SqlError("54000", "too many statements are described at once")
        return reply

    async def _execute(self, step: Step) -> tuple[Reply, Spool | None]:
        transcript, statements, task = self._transcript, step.executed, self._interruptible
        stays_in_block = (self._is_in_block or any(one.begins for one in statements)) and not (
            statements and statements[-1].ends
        )
        may_end = step.last_kind != b"H" and not stays_in_block
        writes = transcript.writes or any(one.may_write for one in statements)
        needs_turn, reorders = writes or not may_end or self.status != IDLE, False
        if self._turn.locked and not needs_turn:
            needs_turn = not self._turn.locked.isdisjoint(WORD.findall(bytes(step.data).lower()))
        while True:
            if needs_turn:
                await self._take_turn(step)
            if writes != transcript.writes:
                transcript.writes, transcript.attempt = True, os.urandom(8)
            action = READ if not writes else COMMIT if may_end else TRY
            request = await transcript.request(action, self._state, has_turn=needs_turn, reorders=reorders)
            self._interruptible = None if action == COMMIT else task
            try:
                form = statements[0].form if len(statements) == 1 and not needs_turn else 0
                reply, output = await (self._batches.execute(request, form) if form else self._cell.execute(request))
            except Disagreement:
                if reorders:
                    raise
                reply, reorders = Reply(requests.NEEDS_TURN), True
            self._interruptible = task
            if reply.status not in (requests.WRITES, requests.NEEDS_TURN, requests.LOCKED):
                return reply, output
            writes, needs_turn, transcript.attempt = writes or reply.status == requests.WRITES, True, os.urandom(8)
            if reply.status == requests.LOCKED:
                await self._await_unlock(step)
                transcript = self._transcript

    async def _await_unlock(self, step: Step) -> None:
        """Give way until the advisory locks change."""
        version = self._context[0]
        if self.status == requests.COPYING or not self._transcript.drop_step():
            raise SqlError("55P03", "a large statement cannot wait for an advisory lock; take the lock before it")
        if self._transcript.essential is not None:
            self._restart(bytes(self._transcript.essential))
        self._transcript.begin_step(self._current_context(), step.data)
        self._turn.release(self)
        await self._locks.change_after(version)

    async def _take_turn(self, step: Step) -> None:
        """The step gets its time and its view of the locks after the wait."""
        must_wait = self._turn.holder not in (None, self)
        await self._turn.take(self)
        for one in step.executed:
            self._turn.locked |= one.locked
        is_outdated = self._context[0] != self._locks.version
        if (
            (must_wait or is_outdated)
            and self.status != requests.COPYING
            and self._transcript.drop_step(was_sent=False)
        ):
            self._transcript.begin_step(self._current_context(), step.data)

    def _record(self, step: Step, reply: Reply, spool: Spool | None) -> Answer:
        facts, transcript = reply.facts, self._transcript
        self._locks.record(self._process_id, facts.get("locks", ()))
        if "failed_at" not in facts:
            self._discard([one.head for one in step.executed if not one.is_query])
        if reply.status == IDLE:
            self._end_transaction()
        else:
            self.status, transcript.has_begun = reply.status, True
            self._is_in_block |= reply.status in (IN_BLOCK, ABORTED) or any(one.begins for one in step.executed)
            if facts.get("is_strict") or reply.status not in (IN_BLOCK, ABORTED):
                transcript.essential = None
            is_plain = (
                reply.status == IN_BLOCK and not step.keeps_portals and all(one.is_query for one in step.executed)
            )
            transcript.end_step(reply.digest, is_essential=not is_plain or bool(facts.get("is_stateful")))
            if reply.status == requests.COPYING:
                transcript.begin_step(self._current_context(), b"")
        if "setup" in facts:
            self.temporary_schema = facts["schema"]
            self._state = json.dumps([self._parameters, facts["setup"], self.temporary_schema]).encode()
        if "sequences" in facts:
            self._sequences, self._context = self._sequences | facts["sequences"], (-1, b"")
        output: Iterable[bytes] = spool.pages() if spool else [reply.output]
        if cursors := facts.get("cursors"):
            if spool is None:
                (spool := Spool()).write(reply.output)
            self._cursors.add(cursors, spool)
            output = spool.pages(0, cursors[0][1])
        return reply, chain(
            output, [SqlError("0A000", facts["warning"]).encode("WARNING")]
        ) if "warning" in facts else output

    def _discard(self, heads: list[list[bytes]]) -> None:
        is_all = [b"discard", b"all"] in heads
        if is_all or [b"discard", b"sequences"] in heads:
            self._sequences, self._context = {}, (-1, b"")
        if is_all or [b"close", b"all"] in heads:
            self._cursors.by_name.clear()
        if is_all:
            self._locks.release(self._process_id, of_transaction=False)

    def _fail(self, step: Step, error: SqlError) -> Answer:
        """Abort the transaction because of a step without a result. If possible, its savepoints stay usable."""
        tag, statements = self._ending(step) if self._is_in_block else b"", step.executed
        if tag == b"ROLLBACK" or (tag and error.code == "40001" and not self._transcript.writes):
            self._end_transaction()
            return Reply(), local_replies.answer(step, tag)
        if (statements and statements[-1].ends) or not (self._is_in_block or any(one.begins for one in statements)):
            self._end_transaction()
        else:
            # Without this step, the name of a savepoint could refer to another one than the client means.
            is_lost = error.code == "40001" or any(one.head[0] in _SAVEPOINT_COMMANDS for one in statements)
            if is_lost or self.status not in (IN_BLOCK, ABORTED) or not self._transcript.drop_step():
                self._restart(b"")
                self._turn.release(self)
            self._transcript.begin_step(self._current_context(), message(b"Q", b"BEGIN; %s\0" % error.statement()))
            self._transcript.end_step()
            self.status, self._is_in_block = ABORTED, True
        return Reply(self.status, facts={"failed_at": 0}), [error.encode()]

    def _restart(self, steps: bytes) -> None:
        self._transcript.close()
        self._transcript = Transcript(self._cell, steps)
        self._transcript.has_begun = bool(steps)

    def _end_transaction(self) -> None:
        self._restart(b"")
        self.status, self._is_in_block, self._hindered_s = IDLE, False, 0.0
        self._locks.release(self._process_id, of_transaction=True)
        self._turn.release(self)

    def _current_context(self) -> bytes:
        if self._context[0] != self._locks.version:
            context = {"pid": self._process_id, "sequences": self._sequences, **self._locks.view(self._process_id)}
            self._context = self._locks.version, json.dumps(context, separators=(",", ":")).encode()
        return self._context[1]
