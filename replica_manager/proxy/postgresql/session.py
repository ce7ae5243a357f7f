"""Answers the steps of one client, and records their results. See docs/internals/rules/postgresql.md.

A *step* is a client's messages up to a Query, Sync or Flush. `Session` answers a few kinds itself, and gives the others
to a `Route`. The *facts* of a reply tell what the step has done; `requests.Reply` lists them.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from itertools import chain

from exec_wrapper.protocol.sql import requests
from exec_wrapper.protocol.sql.kinds import ToClient, ToServer
from exec_wrapper.protocol.sql.requests import (
    ABORTED,
    IDLE,
    IN_BLOCK,
    PROBE,
    Reply,
    Timeouts,
)
from exec_wrapper.protocol.sql.spool import Spool
from exec_wrapper.protocol.sql.tables import ACCESS_EXCLUSIVE, TableView
from exec_wrapper.protocol.sql.wire import (
    CANCELED,
    CONFLICT,
    SESSION_TOO_LARGE,
    STATEMENT_TIMEOUT,
    TRANSACTION_TIMEOUT,
    SqlError,
    message,
    read_messages,
)
from replica_manager.proxy.postgresql import local_replies
from replica_manager.proxy.postgresql.phases import Phase
from replica_manager.proxy.postgresql.route import FindInput, Route
from replica_manager.proxy.postgresql.session_state import SessionState
from replica_manager.proxy.postgresql.steps import Step
from replica_manager.proxy.postgresql.syntax import syntax_error
from replica_manager.proxy.postgresql.transaction import Shared, Transaction, run_apart

_FATAL_CODES = ("08004", "08007", "57P01", "25P04", "22", "28", "3D", "42")
"""Outside a step's output, the last four classes mean that a replica could not restore the session (T6)."""
_ENDED_WAITS = ("55P03", "57014", "40P01")
Answer = tuple[Reply, Iterable[bytes]]
"""A reply, and the messages for the client."""
_NO_TABLES = TableView()
_SYNC = message(ToServer.SYNC)
_ENDINGS = {b"commit": b"COMMIT", b"end": b"COMMIT", b"rollback": b"ROLLBACK", b"abort": b"ROLLBACK"}


class Timers:
    """The timeouts that end one session; see docs/internals/rules/postgresql.md, T7."""

    def __init__(self, end: Callable[[SqlError], None]) -> None:
        self._end, self._loop = end, asyncio.get_running_loop()
        self._idle: asyncio.TimerHandle | None = None
        self._transaction: asyncio.TimerHandle | None = None

    def begin_idle(self, timeouts: Timeouts, *, is_in_transaction: bool) -> None:
        """The client has been sent ReadyForQuery."""
        self.end_idle()
        if limit_ms := timeouts.idle_in_transaction_session_ms if is_in_transaction else timeouts.idle_session_ms:
            code, name = ("25P03", "idle-in-transaction") if is_in_transaction else ("57P05", "idle-session")
            error = SqlError(code, f"terminating connection due to {name} timeout")
            self._idle = self._loop.call_later(limit_ms / 1000, self._end, error)

    def end_idle(self) -> None:
        """The client has sent a message, or has left."""
        if self._idle is not None:
            self._idle.cancel()
            self._idle = None

    def limit_transaction(self, limit_ms: int) -> None:
        """As in PostgreSQL, 0 stops the timer, and another value does not change one that runs."""
        if limit_ms and self._transaction is None:
            self._transaction = self._loop.call_later(limit_ms / 1000, self._end, TRANSACTION_TIMEOUT())
        elif not limit_ms and self._transaction is not None:
            self._transaction.cancel()
            self._transaction = None


class Session:
    """One client's session. A `SqlError` from a method ends it; the errors of statements are part of the answers."""

    def __init__(
        self,
        shared: Shared,
        process_id: int,
        parameters: dict[str, str],
        role: int = 0,
        revision: int = requests.REVISION,
    ) -> None:
        """See `SessionState` for the arguments."""
        self._shared, self._locks, self._process_id = shared, shared.locks, process_id
        self._tables = shared.tables
        self.identity, self.end = (process_id, role), self._end
        self.find_input: FindInput | None = None
        self._state = SessionState(self._locks, process_id, parameters, role, revision)
        self._cursors, self.timers = local_replies.HeldCursors(), Timers(self._end)
        self.transaction = Transaction(shared, self._state, process_id, self.cancel, self._end)
        self.is_copy_canceled = False
        """Whether a cancellation has come while the client was sending the data of COPY."""
        self._route: Route | None = None
        self._serving: asyncio.Task[object] | None = None
        self._interruptible: asyncio.Task[object] | None = None
        self._interruption: SqlError | None = None
        self._fatal: SqlError | None = None

    @property
    def status(self) -> bytes:
        """The status of the last reply."""
        return self.transaction.status

    @property
    def held_cursors(self) -> Iterable[bytes]:
        """The names of the cursors that have outlived their transactions."""
        return self._cursors.by_name

    @property
    def temporary_schema(self) -> int:
        """The OID of the session's temporary schema, or 0."""
        return self._state.temporary_schema

    @property
    def is_running(self) -> bool:
        """Whether a step is being executed."""
        return self._interruptible is not None

    @property
    def is_committing(self) -> bool:
        """Whether the cell has a request that may commit."""
        return self._route is not None and self._route.is_committing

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
        self.timers.begin_idle(self.transaction.timeouts, is_in_transaction=self.status != IDLE)

    def close(self) -> None:
        """Release everything."""
        if self.is_committing:  # A replay could follow the commit.
            self.transaction.transcript.forget_answered()
        self.transaction.known.forget_session()
        self._end_transaction()
        self.timers.end_idle()
        self._locks.release(self._process_id, of_transaction=False)

    def cancel(self, error: SqlError | None = None) -> None:
        """Cancel the running step, unless it may commit."""
        if self._route is not None and self.is_committing:
            self._route.forbid_retry(error or CANCELED())
        elif self._interruptible is None:
            self.is_copy_canceled = self.status == requests.COPYING
        elif self._interruption is None:
            self._interruption = error or CANCELED()
            if self._route is None or self._route.interrupt(self._interruption):
                self._interruptible.cancel()

    def _end(self, error: SqlError) -> None:
        """End the session, unless its step may commit. That must get its answer, so the replicas limit its time."""
        if self.is_committing:
            self.cancel(error)
        elif self._serving is not None and self._fatal is None:
            self._fatal = error
            if self._interruptible is None:
                self._serving.cancel()
            self.cancel(error)

    async def greet(self) -> bytes:
        """Return the ParameterStatus messages."""
        reply = await run_apart(self.transaction, message(requests.GREET) + _SYNC, PROBE)
        self._state.record(reply.facts)
        return reply.output

    async def run(self, step: Step) -> Answer:
        """Execute a step. If the status is then `COPYING`, pass the data to `copy`, and call this again."""
        is_full = self._state.is_too_large or len(self._cursors.by_name) > local_replies.CURSORS_MAX
        if is_full and step.executed:  # Any earlier, the error would seem to be that of a commit.
            raise SESSION_TOO_LARGE()
        self.transaction.idle_since_s = None
        await self.transaction.await_rollback()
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
            if timer is not None:
                timer.cancel()
        self.transaction.idle_since_s, self._interruptible, self._interruption = self._shared.now_s(), None, None
        self._route, self.is_copy_canceled = None, False
        if self._fatal:
            raise self._fatal
        self.timers.limit_transaction(
            0 if self.status == IDLE or self.transaction.is_over else self.transaction.timeouts.transaction_ms
        )
        return answer

    def _start_timers(self, step: Step) -> asyncio.TimerHandle | None:
        """Start the transaction's timer if necessary. Return a timer for `statement_timeout`, if one applies.

        That timer ends a statement that is queued in the cell. It cannot tell a replay from the statement itself, so
        only the first step of a transaction gets one.
        """
        timeouts = self.transaction.timeouts
        if self.status == IDLE:
            self.timers.limit_transaction(timeouts.transaction_ms)
        if not timeouts.statement_ms or len(step.executed) != 1 or self.transaction.transcript.has_begun:
            return None
        limit_s = timeouts.statement_ms / 1000 + self._shared.limits.grace_s
        return asyncio.get_running_loop().call_later(limit_s, self.cancel, STATEMENT_TIMEOUT())

    async def copy(self, data: bytes) -> None:
        """Take messages that follow a CopyInResponse."""
        self.transaction.idle_since_s = None
        await self.transaction.transcript.extend_step(data)
        self.transaction.note_progress()
        self.transaction.idle_since_s = self._shared.now_s()

    async def _run(self, step: Step) -> Answer:
        """Answer the step from a batch, in the proxy or outside its transaction if possible, and else by a `Route`."""
        if self.status != requests.COPYING:
            if step.data == _SYNC and self.status != requests.UNSYNCED:
                return Reply(self.status), ()
            if (batch := self._join_batch(step)) is not None and (shared := await batch) is not None:
                return Reply(), [shared]
            if self.transaction.is_concurrent and self.status in (IN_BLOCK, ABORTED):
                step.replace_flush()
            self.transaction.known.begin_step(step)
            self._state.tables = _NO_TABLES
            self._maybe_fix_modes(step)
            self.transaction.begin_step(step.data)
            if step.syntax_check and (failure := await self._check_syntax(step)):
                return failure
            if self._cursors.by_name and (conflict := self._cursors.name_conflict(step)):
                return self._fail(step, conflict)
            if (output := self._answer_locally(step)) is not None:
                return Reply(self.status), output
            if not (
                step.executed or step.uses_portals or self.transaction.transcript.has_begun or self.status == ABORTED
            ):
                # Drivers block while they prepare a statement, so that must not wait for the turn.
                reply = await run_apart(
                    self.transaction, bytes(step.data) + (_SYNC if step.last_kind == ToServer.FLUSH else b"")
                )
                if "failed_at" in reply.facts and self.transaction.known.is_in_block:
                    self._fail(step, CANCELED())
                else:
                    self.transaction.transcript.drop_step(was_sent=False)
                return reply._replace(status=self.status), [reply.output]
        self._route = Route(self.transaction, step, self.find_input, only_ends=bool(self._ending(step)))
        return self._record(step, *await self._route.run())

    async def _check_syntax(self, step: Step) -> Answer | None:
        """Return a failure if the whole query has a syntax error. No statement of it then runs, not even its COMMIT."""
        if not (error := syntax_error((await run_apart(self.transaction, step.syntax_check)).output)):
            return None
        return self._fail(Step(), CANCELED())[0], [error]

    def _maybe_fix_modes(self, step: Step) -> None:
        """Keep a query in every replay before a change of modes, most of which PostgreSQL refuses after a query."""
        own = self.transaction
        if own.known.has_plain_query and self.status == IN_BLOCK and step.sets_modes:
            own.begin_step(message(ToServer.QUERY, b"SELECT\0"))
            own.transcript.end_step()
            own.known.note_kept_query()

    def _join_batch(self, step: Step) -> asyncio.Future[bytes | None] | None:
        if self.status != IDLE or len(step.executed) != 1 or step.last_kind == ToServer.FLUSH or step.inspected:
            return None
        query = step.executed[0]
        if (
            query.may_write
            or step.syntax_check
            or self._shared.turn.locked
            or self._tables.of_others(self._process_id, ACCESS_EXCLUSIVE)
        ):
            return None
        return self._shared.batches.join(self._state.encoded, step.data, query.form)

    def _answer_locally(self, step: Step) -> Iterable[bytes] | None:
        head = local_replies.sole_statement(step)
        if head[0] and self.status == IDLE and step.executed[0].is_valid_begin:
            self.transaction.transcript.end_step()
            self.transaction.status = IN_BLOCK
            self.transaction.known.note_block()
            return local_replies.answer(step, b"BEGIN" if head[0] == b"begin" else b"START TRANSACTION")
        if self.status in (IN_BLOCK, ABORTED) and not (self.transaction.has_turn or self.transaction.may_be_member):
            tag, transcript = self._ending(step), self.transaction.transcript
            if tag == b"ROLLBACK" or (tag and not transcript.has_begun):
                self._end_transaction()
                return local_replies.answer(step, tag)
        if self._cursors.by_name and self.status in (IDLE, IN_BLOCK) and (output := self._cursors.answer(step)):
            self.transaction.transcript.drop_step(was_sent=False)
            return output
        return None

    def _ending(self, step: Step) -> bytes:
        """Return the command tag of a step that does nothing but end the transaction."""
        first, *rest = local_replies.sole_statement(step)
        tag = _ENDINGS.get(first, b"") if rest in ([], [b"work"], [b"transaction"]) else b""
        return b"ROLLBACK" if tag and self.status == ABORTED else tag

    # ── results ──

    def _record(self, step: Step, reply: Reply, spool: Spool | None) -> Answer:
        """Apply a reply to the locks, the transaction and the cursors, and return the answer for the client."""
        has_error, reply = "failed_at" in reply.facts, _without_failure_of_cursor(reply, spool)
        facts = reply.facts
        savepoints = step.savepoints
        if savepoints and self.status != requests.COPYING and spool is None and _has_failed_at_once(reply):
            savepoints = []
        if savepoints:
            self.transaction.known.note_savepoint()
        if savepoints and ("failed_at" in facts or requests.COPYING in (self.status, reply.status)):
            savepoints = []  # It is unknown which of them have run.
            self._locks.forget_savepoints(self._process_id)
            self._tables.forget_savepoints(self._process_id)
        if savepoints or "locks" in facts:
            self._locks.record(self._process_id, facts.get("locks", ()), savepoints)
        if savepoints or "tables" in facts:
            self._tables.take(self.transaction, facts.get("tables", []), savepoints)
        if "xact_locks" in facts:
            self._locks.keep_only(self._process_id, facts["xact_locks"])
        if reply.status == ABORTED:
            self._release_since_savepoint()
        if "failed_at" not in facts:
            self._discard([statement.head for statement in step.executed if not statement.is_query])
        if reply.status == IDLE:
            self._state.record(facts)
            self.transaction.known.note_saved(reply)
            self.transaction.note_end()
            self._end_transaction()
        else:
            self._record_open(step, reply)
        output: Iterable[bytes] = spool.pages() if spool else [reply.output]
        self._cursors.follow(reply, spool.pages() if spool else output)
        if cursors := facts.get("cursors"):
            if spool is None:
                (spool := Spool()).write(reply.output)
            self._cursors.add(cursors, spool, may_have_failed=has_error)
            output = spool.pages(0, cursors[0][1])
        return reply, chain(
            output, [SqlError("0A000", facts["warning"]).encode("WARNING")]
        ) if "warning" in facts else output

    def _record_open(self, step: Step, reply: Reply) -> None:
        """Complete the step in the transcript of a transaction that stays open."""
        facts, known, transcript = reply.facts, self.transaction.known, self.transaction.transcript
        self.transaction.status, transcript.has_begun = reply.status, True
        self.transaction.record(step, reply)
        if known.is_strict or reply.status not in (IN_BLOCK, ABORTED):
            transcript.essential, transcript.skips_queries = None, False
        if self.transaction.may_be_member:
            if "sequences" in facts:
                self._state.record({"sequences": facts["sequences"]})
            transcript.end_round_step(reply.digest, facts.get("drawn", []))
        else:
            is_essential, beginning = not step.is_plain(reply), step.sole_beginning(reply)
            is_holder = known.has_table_locks and not known.is_strict
            if (
                is_holder
                and facts.get("has_read")
                and self._tables.guards_any(self._process_id, facts.get("tables", ()))
            ):
                is_essential = True
                known.note_checked_query()
            transcript.end_step(reply.digest, is_essential=is_essential, beginning=beginning)
            if beginning and self.transaction.is_concurrent and self.transaction.pin is None:
                self.transaction.drop_queries()
        if reply.status == requests.COPYING:
            self.transaction.begin_step(b"")
        elif self.transaction.is_over and not (self.transaction.has_turn and transcript.writes):
            self._end_transaction()
            self._abort(CANCELED())
        elif self.transaction.is_over:
            self.transaction.release_locks()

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
        known, statements = self.transaction.known, step.executed
        if known.phase is Phase.LOST:  # After any other error, the client could believe that it still has its locks.
            error = CONFLICT()
        tag, has_effect = self._ending(step) if known.is_in_block else b"", known.has_changed_session
        if tag == b"ROLLBACK" or (
            tag and error.code == "40001" and not (has_effect or self.transaction.transcript.writes)
        ):
            self._end_transaction()
            return Reply(), local_replies.answer(step, tag)
        self.transaction.is_retry |= error.code == "40001"
        # PostgreSQL skips a COMMIT after the failed statement, so later statements must not commit by themselves.
        skips_end = known.is_in_block and len(statements) > 1 and error.code in _ENDED_WAITS
        ends = statements and statements[-1].ends and not skips_end
        if ends or not (known.is_in_block or any(statement.begins for statement in statements)):
            self._end_transaction()
        else:
            # Without this step, the name of a savepoint could refer to another one than the client means.
            is_lost = error.code == "40001" or bool(step.savepoints)
            is_lost |= not known.has_savepoints or self.status not in (IN_BLOCK, ABORTED)
            if is_lost or not self.transaction.transcript.drop_step():
                self._end_transaction()
            self._abort(error)
        return Reply(self.status, facts={"failed_at": 0}), [error.encode()]

    def _abort(self, error: SqlError) -> None:
        """Append a step that fails. The cell executes it with the next one."""
        self._state.tables = _NO_TABLES
        self.transaction.begin_step(message(ToServer.QUERY, b"BEGIN; %s\0" % error.statement()))
        self.transaction.transcript.end_step()
        self.transaction.status = ABORTED
        self.transaction.known.note_block()
        self._release_since_savepoint()

    def _release_since_savepoint(self) -> None:
        self._locks.note_error(self._process_id)
        self._tables.note_error(self._process_id)

    def _end_transaction(self) -> None:
        self.transaction.end()
        self._cursors.changed_formats.clear()
        self.timers.limit_transaction(0)


def _has_failed_at_once(reply: Reply) -> bool:
    """Return whether the step has failed before any of its statements was complete."""
    return "failed_at" in reply.facts and ToClient.COMMAND_COMPLETE not in dict(read_messages([reply.output]))


def _without_failure_of_cursor(reply: Reply, spool: Spool | None) -> Reply:
    """Remove `failed_at` if the error is among the rows of a cursor WITH HOLD, and thus belongs to a later FETCH."""
    if "failed_at" in reply.facts and (cursors := reply.facts.get("cursors")):
        end = cursors[0][1]
        if not local_replies.error_in(spool.pages(0, end) if spool else [reply.output[:end]]):
            return reply._replace(facts={name: fact for name, fact in reply.facts.items() if name != "failed_at"})
    return reply
