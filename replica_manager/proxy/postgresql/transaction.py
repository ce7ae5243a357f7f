"""The open transaction of a session: what it holds, and how it gives that up (T3 to T5, C9).

A transaction may hold the *turn* (the right to write), a *pin* (the state that it reads), or a place in the *rounds* of
concurrent writers. If it is idle while others wait, it *gives way*: the replicas roll it back, and *replay* its
transcript with its next step. It fails with a conflict (40001) if a result then differs.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple

from exec_wrapper.protocol.sql import requests
from exec_wrapper.protocol.sql.requests import ABORTED, IDLE, READ, Reply, Request, Timeouts
from exec_wrapper.protocol.sql.wire import CONFLICT, SqlError
from replica_manager.proxy.postgresql.batches import Batches
from replica_manager.proxy.postgresql.cell import Cell
from replica_manager.proxy.postgresql.limits import Limits
from replica_manager.proxy.postgresql.phases import Known, Need, Phase
from replica_manager.proxy.postgresql.pins import Pin, Pins
from replica_manager.proxy.postgresql.rounds import Rounds
from replica_manager.proxy.postgresql.routing import Situation
from replica_manager.proxy.postgresql.session_state import SessionState
from replica_manager.proxy.postgresql.steps import Step
from replica_manager.proxy.postgresql.table_locks import TableLocks
from replica_manager.proxy.postgresql.transcript import Transcript
from replica_manager.proxy.postgresql.waiting import ASSUMED_DEADLOCK, AdvisoryLocks, Rollback, Turn, Waits

_LOST_STATEMENTS = partial(
    SqlError, "57P01", "terminating connection because a conflict has undone its PREPARE or DEALLOCATE"
)


class Shared(NamedTuple):
    """What the sessions of a proxy have in common."""

    cell: Cell
    batches: Batches
    turn: Turn
    locks: AdvisoryLocks
    idle_s: float
    pins: Pins
    rounds: Rounds
    has_concurrent_writers: bool
    readers_keep_turn: bool
    limits: Limits
    now_s: Callable[[], float]
    """The clock of the event loop."""
    waits: Waits[Transaction]
    tables: TableLocks


class Transaction:
    """Serves the transactions of one session, one after the other. Implements `Holder`, `Reader` and `Writer`."""

    is_wanted = True

    def __init__(
        self,
        shared: Shared,
        state: SessionState,
        process_id: int,
        cancel_step: Callable[[SqlError], None],
        end_session: Callable[[SqlError], None],
    ) -> None:
        self.shared, self.state, self.process_id = shared, state, process_id
        self.cancel_step, self._end_session = cancel_step, end_session
        self.is_concurrent = shared.has_concurrent_writers
        """Whether READ COMMITTED means what it means in PostgreSQL."""
        self.status, self.known, self.transcript = IDLE, Known(), self._new_transcript(b"", b"")
        self.seen_locks = -1
        """The version of the advisory locks in the context of the last step."""
        self.pin: Pin | None = None
        self.pinned_bytes = requests.NEVER
        self.keeps_turn = False
        """The running step writes, or may take a lock."""
        self.has_client_left: Callable[[], bool] = lambda: False
        self.idle_since_s: float | None = None
        self.awaited_lock = ""
        """The `wait_event` of a step that waits for another session."""
        self._form = 0
        """The `Traits.form` of its first query, until it writes."""
        self._hindered_s = 0.0
        """How long its client has been idle while others were waiting, or after they had passed it."""
        self.is_retry = False
        """The session has had a conflict, and the replicas have ended no transaction of it since."""
        self._commits_at_cursor = 0
        """The fact `commits` of the step that has opened a cursor, or 0."""
        self._retries_with_turn = False
        self._writing_forms: list[int] = []
        """The forms of the first queries of the session's recent transactions that went on to write."""
        self._rolled_back: asyncio.Event | None = None
        self._left_by_rollback: dict[str, Any] = {}
        """The facts that apply if the transaction is not replayed."""

    @property
    def timeouts(self) -> Timeouts:
        """The timeouts of the next step."""
        return self.known.timeouts or self.state.timeouts

    @property
    def may_be_member(self) -> bool:
        """Whether it may be open in the rounds."""
        return self.known.phase is Phase.IN_ROUND

    @property
    def situation(self) -> Situation:
        """For `choose_way`."""
        transcript, holder = self.transcript, self.shared.turn.holder
        return Situation(
            self.state.reports_tables,
            self.is_concurrent,
            self.status,
            has_turn=holder is self,
            is_turn_free=holder is None,
            was_exclusive=transcript.sharing == requests.EXCLUSIVE,
            skips_queries=transcript.skips_queries,
            is_staged=transcript.is_staged,
            transcript_bytes=transcript.size,
            reservation_count=len(transcript.reservations),
        )

    @property
    def is_over(self) -> bool:
        """Whether only a rollback can follow. PostgreSQL has then released the transaction's locks."""
        return self.status == ABORTED and not self.known.has_savepoints

    @property
    def has_turn(self) -> bool:
        """Whether no other transaction can write."""
        return self.shared.turn.holder is self

    @property
    def has_locks(self) -> bool:
        return self.known.has_locks

    @property
    def has_lost_locks(self) -> bool:
        return self.known.phase is Phase.LOST and self.known.has_locks

    @property
    def is_executing(self) -> bool:
        return self.idle_since_s is None or self.status == requests.COPYING

    @property
    def idle_s(self) -> float:
        return self.shared.now_s() - (math.inf if self.idle_since_s is None else self.idle_since_s)

    # ── the transcript ──

    def begin_step(self, data: bytes | bytearray) -> None:
        """Append a step."""
        self.seen_locks = self.shared.locks.version
        self.transcript.begin_step(self.state.context(), data)

    def renew_step(self, data: bytes | bytearray) -> bool:
        """Give the last step the present time and advisory locks, if that is still possible. Raises `SqlError`."""
        if self.status == requests.COPYING:
            return False
        if self.transcript.has_staged_step(self.state.context()):
            return True  # A new time is not worth staging it again.
        if not self.transcript.drop_step(was_sent=False):
            if self.seen_locks != self.shared.locks.version:  # It could take a lock that another session has.
                raise CONFLICT()
            return False
        self.begin_step(data)
        return True

    async def request(self, action: bytes, *, has_turn: bool = False, reorders: bool = False) -> Request:
        """Return the request that executes the last step."""
        assert not has_turn or self.has_turn, "T2: one transaction has the turn"
        transcript, state = self.transcript, self.state
        session = state.encode(transcript.reservations) if transcript.reservations else state.encoded
        return await transcript.request(action, session, has_turn=has_turn, reorders=reorders)

    def record(self, step: Step, reply: Reply) -> None:
        """Take the reply to a step that leaves the transaction open."""
        writes = self.transcript.writes
        self.known.record(step, reply, has_written=writes)
        if self.known.cursors_at is None or not (self.known.has_cursors or step.needs_unnamed_portal):
            self._commits_at_cursor = reply.facts.get("commits", 0)
        may_have_notified = "is_stateful" in reply.facts and reply.facts.get("has_read", False) and step.has_query
        self.known.note_unchecked(
            step,
            self._commit_count,
            has_portal=step.leaves_rows(reply) and (writes or self.pin is not None),
            has_unchecked_writes=(writes or may_have_notified) and not self.state.checks_writes,
        )
        self.note_progress()

    @property
    def _commit_count(self) -> int:
        return (self.pin or self.shared.pins).commit_count

    @property
    def fears_commits(self) -> bool:
        """Whether any commit may make its replay fail, even one that changes none of its rows (T3)."""
        known = self.known
        is_unchecked = known.cursors_at is not None or known.unchecked_writes_at is not None
        return self.transcript.has_begun and (self.transcript.writes or is_unchecked)

    def check_replay(self, step: Step, *, only_ends: bool) -> None:
        """Call this before a step on a pin or with the turn. Raises `SqlError` if it could change unchecked rows."""
        known = self.known
        is_left_to_replicas = self._commits_at_cursor and known.unchecked_writes_at is None  # They count only writes.
        if not (is_left_to_replicas or known.can_replay(step, self._commit_count, only_ends=only_ends)):
            raise CONFLICT()

    def note_conflict(self, step: Step, *, only_ends: bool) -> None:
        """If a member could not be replayed after a commit, its retry keeps the turn from the start."""
        if not self.known.can_replay(step, self._commit_count, only_ends=only_ends):
            self._retries_with_turn = self.transcript.round_bytes > 0

    def expected_commits(self, step: Step, *, only_ends: bool) -> int:
        """Return `Request.commits`. Only the replicas know of the commits of commands and of other proxies."""
        if not self._commits_at_cursor:
            return 0
        allows_commit = self.known.can_replay(step, self._commit_count + 1, only_ends=only_ends)
        return 0 if allows_commit else self._commits_at_cursor

    def drop_queries(self) -> bool:
        """If it has only read at READ COMMITTED, drop its plain queries and any unanswered step (T3)."""
        old = self.transcript
        if old.essential is None:
            return False
        self.unpin()
        self.known.drop_queries(was_exclusive=old.sharing == requests.EXCLUSIVE)
        self.restart(bytes(old.essential), b"" if old.is_staged else old.key)
        return True

    def restart(self, steps: bytes = b"", key: bytes = b"") -> None:
        """Replace the transcript. A replica drops the reader that it has kept under the same key."""
        self.transcript.close(after=self._rolled_back)
        self.transcript = self._new_transcript(steps, key)
        self.transcript.has_begun = bool(steps)

    def _new_transcript(self, steps: bytes, key: bytes) -> Transcript:
        transcript = Transcript(self.shared.cell, steps, key)
        transcript.sharing = requests.BESIDE_READERS
        return transcript

    # ── giving way ──

    def maybe_give_way(self) -> None:
        if not (self.pin and self.known.has_locks) and self._has_hindered_too_long():
            self.give_way()

    def maybe_pass_turn(self) -> None:
        """See `Holder`. A reader has the turn only to spare itself a conflict if it writes later."""
        if self.can_pass_turn:
            self.shared.turn.release(self)

    @property
    def can_pass_turn(self) -> bool:
        """Whether it gives the turn up as soon as it is slow."""
        return self._is_reader and not self.keeps_turn and (self.known.has_locks or not self.is_patient)

    @property
    def _is_reader(self) -> bool:
        """The holder of a table lock may have the turn without a pin."""
        known = self.known
        return known.phase is Phase.ON_PIN or (known.phase is Phase.UNPLACED and known.has_table_locks)

    @property
    def is_patient(self) -> bool:
        """Whether it waits for the turn and keeps it like a writer, although it has only read (C9)."""
        keeps_until_idle = self.shared.readers_keep_turn or self.shared.idle_s <= self.shared.limits.patience_s
        expects_conflict = self._form in self._writing_forms and (self.is_retry or not self.known.has_table_locks)
        return (keeps_until_idle and not self.is_concurrent) or expects_conflict

    def note_query(self, step: Step) -> None:
        """The transaction reads, and may write later."""
        self._form = self._form or next((statement.form for statement in step.executed if statement.form), 1)

    def note_write(self) -> None:
        """Expect the session's next transaction with the same first query to write too, such as a retry."""
        if self._retries_with_turn:
            self._retries_with_turn = False
            self.known.require(Need.TURN)
        if self._form:
            self._writing_forms = [*self._writing_forms, self._form][-self.shared.limits.writing_forms_max :]
            self._form = 0

    def maybe_unpin(self, *, is_awaited: bool) -> None:
        """See `Reader`. Give up the pin if the transaction is idle, and is awaited or can do without it."""
        known = self.known
        moves_on = self.transcript.essential is not None and not (
            known.has_cursors or known.has_locks or known.has_table_locks
        )
        is_guarded = known.has_table_locks and not (known.has_locks or known.has_cursors or self.is_patient)
        if is_awaited and is_guarded and self.idle_s >= self.shared.limits.patience_s:
            self.step_aside()  # The transaction that waits may be the one for which it has taken its lock.
        elif (is_awaited or moves_on) and self._has_hindered_too_long():
            self.give_way()
            self.unpin()

    def maybe_lose_tables(self) -> None:
        """See `Owner`. An idle reader loses its locks and must fail, or its next query could find a table changed."""
        known = self.known
        if self.idle_s >= self.shared.idle_s and not (known.has_locks or known.has_table_locks or self.awaited_lock):
            self.step_aside()
            known.lose()
            self.shared.tables.release(self.process_id)

    def _has_hindered_too_long(self) -> bool:
        """Count the time for which the idle transaction hinders others, and return whether it must give way.

        One with explicit locks never gives way (T4). After a longer limit, this method instead makes it step aside,
        cancels its waiting step, or ends its session.
        """
        known, idle_s, limit_s = self.known, self.idle_s, self.shared.idle_s
        if idle_s < self.shared.limits.check_s / 2:
            return False
        self._hindered_s += self.shared.limits.check_s
        if not known.has_locks:
            counted_s = idle_s if self.transcript.essential is None else max(idle_s, self._hindered_s)
            if counted_s >= limit_s or self.is_over:
                self._hindered_s = limit_s
                return True
        elif self._hindered_s < (limit_s := self.shared.limits.locked_idle_factor * limit_s):
            pass
        elif self._is_reader and known.has_table_locks:  # The proxy keeps its locks.
            self.step_aside()
        elif self.awaited_lock:
            self.cancel_step(ASSUMED_DEADLOCK())
        else:
            text = f"terminating connection: it is idle with a lock, and has kept others waiting for {limit_s:g} s"
            self._end_session(SqlError("25P03", text))
        return False

    def is_abandoned(self, waited_s: float) -> bool:
        """Whether a waiting step must end before others lose their places or sessions for a client that has left (C14).

        A shorter wait goes on, because PostgreSQL also executes a statement whose client does not await the result.
        """
        return waited_s > self.shared.idle_s / 2 and self.has_client_left()

    def note_progress(self) -> None:
        """The client has sent or read data, so it has not abandoned its locks."""
        if self.known.has_locks:
            self._hindered_s = 0

    def give_way(self) -> None:
        """Let others write. A replay then checks the results on which the transaction still depends."""
        assert not self.known.has_locks, "T4: a transaction with explicit locks never gives way"
        self.release()
        if self.is_concurrent or not self.known.has_table_locks:
            self.drop_queries()

    def step_aside(self) -> None:
        """Give up its place and its pin. A replay then checks all its results."""
        self.release()
        self.unpin()

    def lose_place(self, *, has_lost_values: bool) -> None:
        self.known.displace()
        if has_lost_values:
            self.known.lose()

    async def take_pin(self) -> None:
        """Keep the latest state for the next steps, unless it has a pin."""
        if self.pin is None:
            self.pin = await self.shared.pins.enter(self)
            self.known.enter_pin(has_written=self.transcript.writes)

    def unpin(self) -> None:
        """Let the next step see the latest state."""
        if self.pin is not None:
            self.shared.pins.leave(self)
            self.pin, self.pinned_bytes = None, requests.NEVER
        if not self.transcript.writes:
            self.known.leave_pin()

    async def save_session(self) -> None:
        """Call this before `unpin`. PREPARE must outlast a conflict, after which no replay could reach it."""
        if self.pin and self.known.has_changed_session and (self.pin.is_passed or not self.has_turn):
            self.release()
            await self.await_rollback()

    def release(self, *, keeps_locks: bool = False) -> None:
        """Leave the rounds or pass the turn on. The cell first keeps sequence values and PREPARE statements (T5)."""
        transcript, turn = self.transcript, self.shared.turn
        was_member = self.may_be_member
        if keeps_locks:
            self.known.leave_rounds()
        else:
            self.known.displace()
        if was_member:
            self._roll_back(self.shared.rounds.leave(self, transcript.key, keeps_locks=keeps_locks), None)
            return
        leaves_traces = transcript.writes or self.known.has_changed_session
        if not leaves_traces or (rollback := transcript.take_rollback()) is None:
            turn.release(self)
            return
        (request, start, end), holder = rollback, Rollback()
        request = request._replace(session=self.state.encode(transcript.reservations, reserves=transcript.writes))
        # A writer's rollback is ordered, and keeps the turn until it is done. A reader's needs no turn.
        if request.action == requests.COMMIT:
            assert self.has_turn, "T5: a transaction keeps the turn until its values are reserved"
            turn.holder = holder
        else:
            turn.release(self)
            request = request._replace(has_turn=False, sharing=requests.BESIDE_READERS, pinned_bytes=0)
            if self.pin or not self.known.is_strict:
                request = request._replace(pin=self.pin.name if self.pin else requests.LATEST)
            else:
                request = request._replace(action=requests.PROBE)

        async def send() -> Reply:
            reply, _ = await self.shared.pins.execute(request)
            if reply.status == requests.NEEDS_TURN:  # It has an advisory lock, which only a pin admits.
                reply, _ = await self.shared.pins.execute(transcript.without_queries(request)._replace(pin=Pin().name))
            if drawn := reply.facts.get("drawn"):
                transcript.reservations.append((start, end, drawn))
            return reply

        self._roll_back(send(), holder)

    def _roll_back(self, sent: Awaitable[Reply], holder: Rollback | None) -> None:
        """Await a rollback in the background, and then release the turn if `holder` has it.

        If the rollback fails to save a PREPARE or DEALLOCATE, only a transaction that goes on can repeat it. If the
        transaction has ended, so does the session.
        """
        known, done = self.known, asyncio.Event()
        self._rolled_back = done

        async def finish() -> None:
            try:
                reply = await sent
                if reply.facts.get("is_lost"):
                    known.lose()
                if reply.status == IDLE:
                    self._left_by_rollback = reply.facts
                    known.note_saved(reply)
            except SqlError as error:
                if error.code != "40001":  # The transaction itself gets that error.
                    self._end_session(error)
            finally:
                if known.has_prepared and known is not self.known:
                    self._end_session(_LOST_STATEMENTS())
                done.set()
                if holder is not None:
                    self.shared.turn.release(holder)

        self.shared.cell.in_background(finish())

    async def await_rollback(self) -> None:
        """Wait for a pending rollback, and take over what it has saved of the session. Call this before a step."""
        if self._rolled_back is not None:
            await self._rolled_back.wait()
            if not self.transcript.has_begun:
                self.state.record(self._left_by_rollback)
                self._rolled_back, self._left_by_rollback = None, {}

    # ── its end ──

    def release_locks(self) -> None:
        """Release the locks of the proxy that end with the transaction."""
        self.known.release_locks()
        self.shared.locks.release(self.process_id, of_transaction=True)
        self.shared.tables.release(self.process_id)

    def note_end(self) -> None:
        """The replicas have ended the transaction. `end` must follow."""
        self.transcript.forget_answered()
        self.known.end_membership()
        self.is_retry = False
        self._rolled_back, self._left_by_rollback = None, {}

    def end(self) -> None:
        """Roll back whatever is open, and prepare for the next transaction."""
        if self._form in self._writing_forms:
            self._writing_forms = [form for form in self._writing_forms if form != self._form]
        self.release_locks()
        self.release()
        if self.known.has_prepared and (self._rolled_back is None or self._rolled_back.is_set()):
            self._roll_back(asyncio.sleep(0, Reply(requests.STALE)), None)  # Nothing is left that could save it.
        self.unpin()
        self.restart()
        self.status, self.known = IDLE, Known()
        self._form, self._hindered_s = 0, 0.0


async def run_apart(transaction: Transaction, data: bytes, action: bytes = READ) -> Reply:
    """Execute messages that have no effect, outside the transaction."""
    cell, state = transaction.shared.cell, transaction.state
    transcript = Transcript(cell)
    transcript.begin_step(state.context(), data)
    try:
        reply, _ = await cell.execute(await transcript.request(action, state.encoded, has_turn=False, reorders=False))
    finally:
        transcript.close()
    if reply.status != IDLE and action == READ:
        raise SqlError("54000", "too many statements are described at once")
    return reply
