"""Executes a step in the way that `routing` chooses.

A reader sees the latest state, or the one that its *pin* names. A writer runs in a *round* with other writers, or has
the *turn*, the sole right to write. An *exclusive* writer also waits for all readers on pins. See
docs/internals/rules/postgresql-concurrency.md.
"""

import asyncio
import math
import os
from collections.abc import Awaitable, Callable
from contextlib import nullcontext

from exec_wrapper.protocol.sql import extras, requests, rounds
from exec_wrapper.protocol.sql.requests import ABORTED, COMMIT, IDLE, READ, TRY, Reply, Request
from exec_wrapper.protocol.sql.spool import Spool
from exec_wrapper.protocol.sql.tables import (
    ACCESS_SHARE,
    BY_NAME,
    CHECK,
    SHARE,
    TableView,
    conflicting,
    is_table_lock,
    lock_by_name,
    mode_of,
    table_of,
)
from exec_wrapper.protocol.sql.wire import CONFLICT, HEAD, SqlError, decode_error
from replica_manager.proxy.postgresql.cell import Disagreement
from replica_manager.proxy.postgresql.phases import Need, Phase
from replica_manager.proxy.postgresql.round_queue import Entry
from replica_manager.proxy.postgresql.routing import (
    Demand,
    Way,
    choose_way,
    depends_on_state,
    record_refusal,
    table_duty,
)
from replica_manager.proxy.postgresql.steps import Step
from replica_manager.proxy.postgresql.transaction import Transaction
from replica_manager.proxy.postgresql.waiter import Waiter, takes_lock

_AGAIN = Reply(requests.POSTPONED), None
"""A result without effect, after which `Route._run` chooses a way again."""
Result = tuple[Reply, Spool | None]
FindInput = Callable[[bytes], Awaitable[bytes]]


class Route:
    """The execution of one step, which is the last of its transaction's transcript."""

    def __init__(self, transaction: Transaction, step: Step, find_input: FindInput | None, *, only_ends: bool) -> None:
        self._own, self._step, self._find_input = transaction, step, find_input
        self._shared, self._turn, self._known = transaction.shared, transaction.shared.turn, transaction.known
        self._limits = self._shared.limits
        self._waiter = Waiter(transaction, step, only_ends=only_ends)
        self._wait = self._waiter.wait
        has_written = transaction.transcript.writes
        self._demand = Demand(
            step,
            self._known,
            self._turn.locked,
            reports_tables=transaction.state.reports_tables,
            has_written=has_written,
            only_ends=only_ends,
        )
        self._is_committing = self._has_queued = False

    @property
    def is_committing(self) -> bool:
        """Whether the cell has a request that may commit."""
        entry = self._waiter.entry
        return self._is_committing or bool(entry and entry.may_commit and entry.is_decided)

    def interrupt(self, error: SqlError) -> bool:
        """Have the replicas cancel the step. Return False if the caller must await a round, or the turn after it."""
        entry, cell = self._waiter.entry, self._shared.cell
        attempt = entry.sent.attempt if entry and entry.sent else self._own.transcript.attempt
        cell.in_background(cell.ask(Request(requests.CANCEL, attempt=attempt)))
        self._wait.interruption = error
        return not (entry and entry.is_decided) and self._known.phase is not Phase.LEAVING_ROUNDS

    def forbid_retry(self, error: SqlError) -> None:
        """Fail the step if the request that may commit it turns out to be blocked or refused."""
        self._wait.interruption = error

    async def run(self) -> Result:
        """Return the step's reply. Raises `SqlError` if it has none."""
        need = self._known.need
        try:
            return await self._run()
        except SqlError, asyncio.CancelledError:
            transcript = self._own.transcript
            was_exclusive = transcript.sharing == requests.EXCLUSIVE
            self._known.withdraw_need(need, has_written=transcript.writes, was_exclusive=was_exclusive)
            raise
        finally:
            self._shared.tables.wanted.pop(self._own.process_id, None)

    async def _run(self) -> Result:
        """Choose a way and follow it, until the replicas execute the step. Each refusal refines the next choice."""
        own, demand = self._own, self._demand
        if not demand.writes and own.status != IDLE:
            self._maybe_drop_queries()
        while True:
            if (way := choose_way(demand, self._known, own.situation, self._limits)) is Way.STOP_READING:
                await self._stop_reading()
                continue
            try:
                reply, output = await self._follow(way)
            except Disagreement:
                if demand.reorders:
                    raise
                (reply, output), demand.reorders = _AGAIN, True
            except SqlError as error:
                if error.code == "40001":
                    own.note_conflict(self._step, only_ends=demand.only_ends)
                if error.code != "40001" or not self._drop_outdated_reads():
                    raise
                reply, output = _AGAIN
            finally:
                own.keeps_turn, own.awaited_lock = False, ""
            self._is_committing = False
            if "tables" in reply.facts and not await self._may_take_tables(reply):
                reply, output = _AGAIN
            if reply.status in rounds.EXECUTED or reply.status in (requests.UNSYNCED, requests.COPYING):
                if self._wait.interruption:  # It came too late, and the replicas must not apply it to a later step.
                    own.transcript.attempt = os.urandom(8)
                self._check_locks(reply)
                return reply, output
            if self._wait.interruption:
                raise self._wait.interruption
            own.transcript.attempt = os.urandom(8)
            record_refusal(demand, self._known, way, reply.status)
            if reply.status in extras.INPUTS:
                await self._add_input(reply.status)
            elif reply.status == requests.LOCKED and self._is_locked_by_name(reply.facts.get("awaited", "")):
                demand.needs_turn = True
            elif reply.status == requests.LOCKED:
                self._wait.record(reply)
                self._check_awaited(awaited := reply.facts.get("awaited", ""))
                await self._waiter.await_unlock(awaited)

    def _check_locks(self, reply: Reply) -> None:
        """Raise a conflict if the step has taken an advisory lock that another session has got meanwhile.

        The data of COPY cannot get a new list of advisory locks after its transaction has given way.
        """
        own, locks = self._own, self._shared.locks
        if "locks" in reply.facts and reply.status != IDLE and own.seen_locks != locks.version:
            taken = (call.partition(" ")[2] for call in reply.facts["locks"] if "unlock" not in call)
            if any(locks.holders(lock, own.process_id) for lock in taken):
                raise CONFLICT()

    def _follow(self, way: Way) -> Awaitable[Result]:
        match way:
            case Way.ALONE:
                return self._read_alone()
            case Way.ROUND:
                return self._run_in_round()
            case Way.TURN | Way.EXCLUSIVE:
                return self._run_with_turn(is_exclusive=way is Way.EXCLUSIVE)
            case Way.LATEST | Way.BRIEF_PIN:
                return self._read_latest(needs_pin=way is Way.BRIEF_PIN)
            case Way.PIN:
                return self._read_on_pin()
            case Way.LEAVE_ROUNDS:
                return self._leave_rounds()
        assert way is Way.FAIL, "each way has its method"
        raise CONFLICT()

    async def _add_input(self, kind: bytes) -> None:
        """Prepare to repeat a step with an input that it lacks (T13)."""
        inputs = self._own.state.inputs
        if self._find_input is not None and kind not in inputs:
            inputs[kind] = await self._find_input(kind)
            if self._own.renew_step(self._step.data):
                return
        raise SqlError("0A000", "COPY FROM or a large statement cannot read sessions, channels or sizes")

    async def _request(self, action: bytes, *, has_turn: bool = False) -> Request:
        request = await self._own.request(action, has_turn=has_turn, reorders=self._demand.reorders and has_turn)
        commits = self._own.expected_commits(self._step, only_ends=self._demand.only_ends)
        return request._replace(commits=commits) if commits else request

    # ── table locks (C11) ──

    def _show_tables(self, way: Way) -> None:
        """Put the table locks of others into the step's context. If it is too late for that, a conflict may follow."""
        own, state = self._own, self._own.state
        duty, mode_min = table_duty(way, self._demand, reports_tables=state.reports_tables)
        others = self._shared.tables.of_others(own.process_id, mode_min)
        if (
            self._turn.locked
            and way in (Way.ALONE, Way.LATEST)
            and state.reports_tables
            and not self._demand.sees_sessions
        ):
            others += tuple(sorted(map(lock_by_name, self._turn.locked)))
        if (duty, others) != (shown := state.tables):
            state.tables = TableView(duty, others)
            if not own.renew_step(self._step.data):
                state.tables = shown
                unseen = set(others).difference(shown.others)
                is_unreported = duty not in (CHECK, shown.duty)  # The proxy could not hold its locks.
                if is_unreported or any(self._demand.lock_mode or mode_of(lock) > ACCESS_SHARE for lock in unseen):
                    raise CONFLICT()

    async def _may_take_tables(self, reply: Reply) -> bool:
        """Return whether the proxy can hold the table locks that a read has reported. If not, the read is repeated.

        Others may have taken or requested locks while it was running. It waits once for those that have requested one.
        """
        tables, process_id = self._shared.tables, self._own.process_id
        for lock in tables.lacked_by(process_id, reply.facts["tables"]):
            if tables.holders(lock, process_id):
                return False
            if not self._has_queued and tables.would_overtake(lock, process_id):
                self._has_queued = True
                await self._waiter.await_earlier_waiters(lock)
                return False
        return True

    def _is_locked_by_name(self, lock: str) -> bool:
        """Whether a read has reached a table of `Turn.locked` that its text does not name, as through a view."""
        return not self._demand.needs_turn and f"{table_of(lock)}:{BY_NAME}" in self._own.state.tables.others

    def _check_awaited(self, lock: str) -> None:
        """Raise a conflict if the step has met a table lock that its own context does not list.

        Only a replayed step, with its old list, can have met it. That step has then used other tables than before.
        """
        if is_table_lock(lock) and set(conflicting(lock)).isdisjoint(self._own.state.tables.others):
            raise CONFLICT()

    def _drop_outdated_reads(self) -> bool:
        """After a conflict, let a table lock's holder read on at READ COMMITTED (C11). Return whether it may."""
        own, known = self._own, self._known
        if not known.has_table_locks or known.has_outdated_reads or self._demand.writes or not own.drop_queries():
            return False
        known.note_outdated_reads()
        own.begin_step(self._step.data)
        return True

    # ── reading ──

    @property
    def _reads_latest(self) -> bool:
        """Whether each statement sees what is committed when it starts."""
        own = self._own
        return own.is_concurrent and not self._known.is_strict and own.status != requests.UNSYNCED

    def _maybe_drop_queries(self) -> None:
        own = self._own
        is_unused = own.pin is not None and own.pin.is_passed and not (self._known.has_read or self._known.has_locks)
        is_long = own.transcript.step_offset > self._limits.tail_bytes or not own.transcript.skips_queries
        if is_unused or (self._reads_latest and is_long):
            self._drop_queries()

    def _drop_queries(self) -> None:
        if self._own.transcript.has_begun and self._own.drop_queries():
            self._own.begin_step(self._step.data)

    async def _read_latest(self, *, needs_pin: bool) -> Result:
        """Read the latest state. With `needs_pin`, do so on a pin that ends with the step."""
        own = self._own
        if needs_pin:
            self._drop_queries()
            own.unpin()
            result = await self._read_on_pin()
            if not result[0].facts.get("is_strict"):
                if self._demand.lock_mode < SHARE:  # With such a lock, it will probably write next.
                    self._turn.release(own)
                own.unpin()
        else:
            self._show_tables(Way.LATEST)
            tables, epoch = self._shared.tables, self._shared.tables.epoch
            result = await self._query((await self._request(READ))._replace(pin=requests.LATEST))
            # An exclusive commit during the read could not respect the table locks that the read reports afterwards.
            is_overtaken = epoch is None or epoch != tables.epoch
            if is_overtaken and tables.lacked_by(own.process_id, result[0].facts.get("tables", ())):
                return Reply(requests.NEEDS_TURN), None
        return (Reply(requests.WRITES), None) if depends_on_state(self._demand, self._known, result[0]) else result

    async def _read_alone(self) -> Result:
        self._show_tables(Way.ALONE)
        statements = self._step.executed
        return await self._query(await self._request(READ), statements[0].form if len(statements) == 1 else 0)

    async def _query(self, request: Request, form: int = 0) -> Result:
        cell, batches, pins = self._shared.cell, self._shared.batches, self._shared.pins
        if not request.sharing:
            reply, output = await (batches.execute(request, form) if form else cell.execute(request))
        else:
            if not batches.is_quick(form):
                await pins.await_gap()
            with pins.query():
                reply, output = await (batches.execute(request, form) if form else cell.execute(request))
        return reply, output

    async def _read_on_pin(self) -> Result:
        """Read on the transaction's pin, and first take one if it has none or needs a newer one."""
        own, known, demand = self._own, self._known, self._demand
        # A passing step, such as SET, has a pin only while it runs.
        is_passing = own.pin is None and demand.takes_no_snapshot
        if demand.takes_locks and not known.is_strict and not own.has_turn:
            own.note_write()
        has_old_pin = own.pin is not None and (own.pin.is_passed or not own.has_turn)
        if has_old_pin and (
            (demand.takes_locks and not known.is_strict) or (demand.lock_mode and not known.has_snapshot)
        ):
            await own.save_session()
            own.unpin()  # What follows the lock must see what its last holder has written.
        if demand.excludes_writers or own.pin is None:
            if reply := await self._take_pin(is_passing=is_passing):
                return reply, None
            is_passing |= self._turn.is_exclusive and not own.has_turn
        assert own.pin is not None
        own.check_replay(self._step, only_ends=self._demand.only_ends)
        self._show_tables(Way.PIN)
        if own.pin.is_stored:
            own.pinned_bytes = min(own.pinned_bytes, own.transcript.step_offset)
        request = (await self._request(READ))._replace(pin=own.pin.name, pinned_bytes=own.pinned_bytes)
        reply, output = await self._shared.cell.execute(request)
        if is_passing or (
            demand.lock_mode
            and not (known.has_read or known.has_snapshot or self._step.has_query or reply.facts.get("has_read"))
        ):
            own.unpin()  # It has not yet taken a snapshot.
        is_locked = reply.status == requests.LOCKED and not is_table_lock(reply.facts.get("awaited", ""))
        if not self._demand.takes_locks and (is_locked or takes_lock(reply)):
            self._demand.takes_locks = True
            return _AGAIN
        return reply, output

    async def _take_pin(self, *, is_passing: bool) -> Reply | None:
        """Take a pin. Return the step's reply if a probe has answered it during the wait.

        A transaction that may write later also takes the turn, unless it would wait for a slow one (C9).
        """
        own, turn, known = self._own, self._turn, self._known
        may_write = not (
            is_passing or self._demand.may_end or self._reads_latest or (known.is_read_only and known.is_strict)
        )
        if may_write:
            own.note_query(self._step)
        passes_all = is_passing or self._demand.sees_sessions
        insists = (
            self._demand.excludes_writers
            or self._demand.needs_turn
            or (may_write and own.is_patient and not passes_all)
        )

        def may_pass() -> bool:
            """Return whether the step may stop waiting for the turn, and read without it."""
            return not insists and (passes_all or not turn.is_exclusive) and (turn.is_slow or not may_write)

        own.keeps_turn, had_turn = self._demand.excludes_writers, own.has_turn
        while True:
            if (may_write or not may_pass()) and (reply := await self._waiter.await_turn(may_pass)):
                return reply
            await own.take_pin()
            if own.has_turn or passes_all or not turn.is_exclusive:
                break
            own.unpin()
        if not (may_write or self._demand.excludes_writers or had_turn):
            turn.release(own)
        return None

    # ── writing ──

    async def _stop_reading(self) -> None:
        """Prepare the step to write: give up the pin, and note if the transaction needs more than a round."""
        own, known, demand = self._own, self._known, self._demand
        # Only a command or another proxy can have written since the lock, and a replay of the queries shows that.
        drops_queries = self._reads_latest and not (known.has_table_locks and own.has_turn)
        if drops_queries and own.transcript.essential is not None and not own.transcript.writes:
            self._drop_queries()
        elif own.transcript.has_begun and not own.transcript.writes:
            known.require(Need.TURN)
        if not own.transcript.writes:
            own.note_write()
            await own.save_session()
            own.unpin()
        if demand.reorders or any(statement.is_exclusive for statement in self._step.executed):
            known.require(Need.ALL)
        demand.writes |= not demand.reorders
        demand.has_stopped_reading = True

    @property
    def _rolls_back(self) -> bool:
        return self._demand.only_ends and (
            self._own.status == ABORTED or self._step.executed[0].head[0] in (b"rollback", b"abort")
        )

    async def _run_in_round(self) -> Result:
        """Queue the step for a round, and wait for its reply."""
        own, step, transcript = self._own, self._step, self._own.transcript
        is_next = transcript.step_offset == transcript.round_bytes
        may_commit, session = (
            self._demand.may_end and not self._rolls_back,
            b"" if own.may_be_member else own.state.encoded,
        )
        # The fields `may_commit`, `only_commits` and `is_bare` of `RoundStep`.
        flags = may_commit, may_commit and self._demand.only_ends and is_next, step.is_bare or not is_next

        def build() -> rounds.RoundStep:
            if entry.blocked_since_s < math.inf or own.seen_locks != self._shared.locks.version:
                own.renew_step(step.data)
            self._show_tables(Way.ROUND)
            self._known.join_round()
            return rounds.RoundStep(
                transcript.key, os.urandom(8), *flags, entry.names_holders, b"", session, transcript.for_round()
            )

        entry = self._new_entry()
        entry.build, entry.size, entry.may_commit = (
            build,
            transcript.size - transcript.round_bytes + len(session),
            may_commit,
        )
        entry.work = hash(frozenset(statement.work for statement in step.executed))
        entry.ends = self._demand.only_ends or not self._demand.has_block
        try:
            reply = await self._waiter.await_round(entry)
        finally:
            if not self._shared.rounds.may_have(entry):
                self._known.end_membership()
        transcript.writes |= own.may_be_member
        if reply.status == requests.FAILED:
            raise self._wait.interruption or decode_error(reply.output[HEAD.size :])
        if reply.status == requests.STALE:
            await self._lose_place()
        elif reply.status == IDLE and self._rolls_back and not reply.output:
            self._known.end_membership()
            raise CONFLICT()  # The replicas have lost the transaction, so the proxy answers its ROLLBACK.
        return reply, None

    async def _leave_rounds(self) -> Result:
        """Keep the transaction's locks until it is the only member, and then take the turn before anyone else (C6)."""
        own = self._own
        self._known.require(Need.TURN)
        if self._known.need is Need.ALL:
            await self._waiter.await_readers(math.inf)
        own.awaited_lock = "transactionid"
        if (
            not own.may_be_member
            or (await self._waiter.await_round(self._new_entry())).status == requests.STALE
            or not own.may_be_member
        ):
            await self._lose_place()
            return _AGAIN
        given = self._turn.take(own, is_first=True)
        own.release(keeps_locks=True)
        try:
            await given
            await own.await_rollback()
        finally:
            if own.has_turn and self._known.phase is Phase.LEAVING_ROUNDS:
                self._known.use_turn(has_turn=True, is_exclusive=False)
            else:
                self._known.displace()
        return _AGAIN

    async def _lose_place(self) -> None:
        self._own.release()
        self._known.require(Need.TURN)
        await self._own.await_rollback()

    def _new_entry(self) -> Entry:
        return Entry(self._own, self._own.transcript.key, asyncio.get_running_loop().create_future(), wait=self._wait)

    async def _run_with_turn(self, *, is_exclusive: bool) -> Result:
        """Wait for the turn and execute the step. An exclusive step also waits for the readers."""
        own, turn, known = self._own, self._turn, self._known
        assert own.has_turn or not known.has_locks, "T4: explicit locks keep the turn"
        known.require(Need.TURN)
        own.keeps_turn = True
        patience_s = self._limits.patience_s
        while True:
            if reply := await self._waiter.await_turn():
                return reply, None
            if turn.is_exclusive or not is_exclusive:
                break
            turn.is_exclusive = True
            try:
                has_waited = await self._waiter.await_readers(math.inf if known.has_locks else patience_s)
            except BaseException:
                turn.is_exclusive = False
                raise
            if has_waited:
                break
            # A reader is slow. Wait for it without the turn, so that others can work, and then try again (C6).
            own.release()
            await self._waiter.await_readers(math.inf)
            await own.await_rollback()
            patience_s *= 2  # So that new readers cannot starve this step.
        own.check_replay(self._step, only_ends=self._demand.only_ends)
        known.use_turn(has_turn=own.has_turn, is_exclusive=turn.is_exclusive)
        if turn.is_exclusive:
            own.transcript.sharing = requests.EXCLUSIVE
        locked = turn.locked
        turn.locked = locked.union(*(statement.locked for statement in self._step.executed))
        if self._demand.writes and not own.transcript.writes:
            own.transcript.writes, own.transcript.attempt = True, os.urandom(8)
        action = READ if not self._demand.writes else COMMIT if self._demand.may_end else TRY
        self._show_tables(Way.EXCLUSIVE if turn.is_exclusive else Way.TURN)
        with self._shared.tables.exclusive_commit() if turn.is_exclusive and action == COMMIT else nullcontext():
            request = await self._request(action, has_turn=True)
            self._is_committing = action == COMMIT
            result = await self._shared.pins.execute(request, may_commit=self._is_committing and not self._rolls_back)
        if result[0].status == requests.LOCKED:  # The readers that it waits for must be able to finish.
            turn.locked = locked
        return result
