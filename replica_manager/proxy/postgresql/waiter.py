"""Lets a step wait for the turn, the rounds, readers or a lock, and says for whom it waits (T7, T8, C10).

A step that does not get the turn soon is *probed*: the replicas run it read-only until it uses a table. That shows
which timeouts limit its wait, or that it needs no turn at all.
"""

import asyncio
import math
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from exec_wrapper.protocol.sql import requests
from exec_wrapper.protocol.sql.kinds import ToServer
from exec_wrapper.protocol.sql.requests import ABORTED, IDLE, IN_BLOCK, PROBE, Reply
from exec_wrapper.protocol.sql.tables import is_table_lock
from exec_wrapper.protocol.sql.wire import SqlError, message
from replica_manager.proxy.postgresql.deadlocks import Awaited, Edges, Remedy
from replica_manager.proxy.postgresql.phases import Phase
from replica_manager.proxy.postgresql.round_queue import Entry
from replica_manager.proxy.postgresql.steps import Step
from replica_manager.proxy.postgresql.table_locks import wait_event
from replica_manager.proxy.postgresql.transaction import Transaction, run_apart
from replica_manager.proxy.postgresql.waiting import DEADLOCK, AdvisoryLocks, Wait

NO_CLIENT = 0
"""The process id of a session in which the proxy cleans up."""
_MAY_LIMIT_WAIT = re.compile(rb"timeout|nowait", re.IGNORECASE)
"""Only a hint, which saves time."""
_Blockers = Callable[[], tuple[Awaited, Sequence[object]]]


class Waiter:
    """The waits of one step. Each raises `SqlError` when a limit has passed, or the step is a deadlock's victim."""

    def __init__(self, transaction: Transaction, step: Step, *, only_ends: bool) -> None:
        self._own, self._step, self._shared = transaction, step, transaction.shared
        self._turn, self._limits = self._shared.turn, self._shared.limits
        is_limited = not only_ends and (transaction.status != ABORTED or len(step.executed) > 1)
        now_s, is_abandoned = self._shared.now_s, transaction.is_abandoned
        self.wait = Wait(transaction.timeouts, self._limits, now_s, is_limited=is_limited, is_abandoned=is_abandoned)
        self.entry: Entry | None = None
        """While the rounds have the step."""
        self._blockers: _Blockers | None = None

    # ── the wait-for graph ──

    def _waiting(self, blockers: _Blockers) -> Waiter:
        """Return a context manager that puts the step into the wait-for graph. A generator would slow every round."""
        self._blockers = blockers
        return self

    def __enter__(self) -> None:
        self._shared.waits.add(self._own, self)

    def __exit__(self, *_: object) -> None:
        self._shared.waits.remove(self._own)
        self._blockers = None

    def edges(self) -> Edges | None:
        """See `Waiting`."""
        if self._blockers is None or self.wait.interruption:
            return None
        own, waited_s = self._own, self._shared.now_s() - self.wait.started_s
        can_give_way = (own.may_be_member or own.pin is not None) and not own.has_locks
        return Edges(*self._blockers(), waited_s, can_give_way)

    def apply(self, remedy: Remedy) -> None:
        """See `Waiting`."""
        if remedy is Remedy.FAIL:
            self.wait.interruption = DEADLOCK()
        elif self.entry is not None:
            self._shared.rounds.displace(self.entry)
        else:
            self._own.step_aside()

    def _holders_of(self, lock: str) -> list[object]:
        """Return the waiting transactions that hold a lock.

        At revision 1, only a round names the lock. Without a name, all holders of advisory locks count, but only if
        they all wait for one.
        """
        shared, process_id = self._shared, self._own.process_id
        locks = shared.tables if is_table_lock(lock) else shared.locks
        holders = locks.holders(lock, process_id) if lock else locks.all_holders() - {process_id}
        found = [other for other in shared.waits.transactions if other.process_id in holders]
        is_certain = lock or sum(other.awaited_lock == "advisory" for other in found) == len(holders)
        return [*found] if is_certain else []

    def _holders_of_turn(self, *, is_for_round: bool) -> Sequence[object]:
        holder, rounds = self._turn.holder, self._shared.rounds
        if holder is rounds:
            return rounds.writers if rounds.is_draining or not is_for_round else []
        passes_it_on = isinstance(holder, Transaction) and holder.can_pass_turn
        return [] if holder is self._own or passes_it_on else [holder]

    def _blockers_in_rounds(self) -> tuple[Awaited, Sequence[object]]:
        entry = self.entry
        assert entry is not None
        if entry.is_decided:
            return Awaited.ROW, []
        if entry.awaited and not entry.is_due:
            return Awaited.LOCK, self._holders_of(entry.awaited)
        return self._shared.rounds.blockers(entry)

    # ── the turn and the rounds ──

    async def await_round(self, entry: Entry) -> Reply:
        """Return the answer of the rounds."""
        rounds = self._shared.rounds
        try:
            given = rounds.admit(entry)
            if not given.done() and (reply := await self._await(given, is_for_round=True)):
                return reply
            self.entry = entry
            with self._waiting(self._blockers_in_rounds):
                return await rounds.submit(entry)
        finally:
            self.entry = None
            rounds.withdraw(entry)

    async def await_turn(self, may_pass: Callable[[], bool] | None = None) -> Reply | None:
        """Wait for the turn, or until `may_pass`. Return the step's reply if it needs no turn after all (T8)."""
        given = self._turn.take(self._own)
        if not given.done():
            return await self._await(given, may_pass)
        if self._own.seen_locks != self._shared.locks.version:
            self._own.renew_step(self._step.data)
        return None

    async def _await(
        self, given: asyncio.Future[None], may_pass: Callable[[], bool] | None = None, *, is_for_round: bool = False
    ) -> Reply | None:
        """Wait until `given` is done or `may_pass` returns True. Return the step's reply if a probe has answered it."""
        own, turn, wait = self._own, self._turn, self.wait
        is_probed = False
        own.awaited_lock = "transactionid"

        def is_over() -> bool:
            return given.done() or bool(may_pass and may_pass())

        def blockers() -> tuple[Awaited, Sequence[object]]:
            is_stuck = is_probed and not is_over() and (may_pass is None or turn.is_slow)
            return Awaited.PLACE, self._holders_of_turn(is_for_round=is_for_round) if is_stuck else []

        try:
            with self._waiting(blockers):
                while not is_over():
                    await asyncio.wait([given], timeout=self._limits.check_s)
                    if is_over():
                        break
                    if not is_probed and self._is_probe_due():
                        if (reply := await self._probe_in_time(may_stage=not is_for_round)) is not None:
                            return reply
                        is_probed = True
                    if not given.done() and (error := wait.error(turn.held_s)):
                        raise error
        finally:
            given.cancel()
            own.awaited_lock = ""
        own.renew_step(self._step.data)
        return None

    # ── readers and locks ──

    async def await_readers(self, limit_s: float) -> bool:
        """Return whether the readers of this moment have ended within the limit."""
        own, pins, started_s = self._own, self._shared.pins, self._shared.now_s()
        is_probed = False
        awaited = pins.users()
        own.awaited_lock = "relation"
        with self._waiting(lambda: (Awaited.PLACE, pins.readers_among(awaited) if limit_s == math.inf else [])):
            while awaited and own.known.phase is not Phase.LOST:
                if (waited_s := self._shared.now_s() - started_s) > limit_s:
                    return False
                if self._limits.patience_s < waited_s < limit_s < math.inf and self._has_queued_reader(awaited):
                    return False
                if waited_s > self._limits.check_s and not is_probed:
                    is_probed = True
                    await self._probe_apart()
                if waited_s > self._limits.check_s and (error := self.wait.error(waited_s)):
                    raise error
                await pins.await_change(is_urgent=True)
                if not (awaited := awaited & pins.users()):
                    own.renew_step(self._step.data)
        own.awaited_lock = ""
        return True

    def _has_queued_reader(self, awaited: set[object]) -> bool:
        """Return whether an awaited reader itself waits for the turn. It cannot end while this step keeps that."""
        readers = self._shared.pins.readers_among(awaited)
        waiting = self._shared.waits.transactions
        return any(other.awaited_lock == "transactionid" and other in readers for other in waiting)

    async def await_unlock(self, lock: str) -> None:
        """Wait until a lock of the proxy is free. Without its name, wait until any advisory lock changes."""
        own, locks, version = self._own, self._shared.locks, self._own.seen_locks
        if is_table_lock(lock):
            await self._await_table(lock)
            return
        with self._pausing(lock):
            while version == locks.version or (lock and locks.holders(lock, own.process_id)):
                await self._await_change(locks)

    async def _await_table(self, lock: str) -> None:
        tables, process_id = self._shared.tables, self._own.process_id
        tables.wanted[process_id] = lock
        with self._pausing(lock):
            while tables.holders(lock, process_id):
                await self._await_change(tables)
                tables.urge(lock, process_id)

    async def await_earlier_waiters(self, lock: str) -> None:
        """Yield to earlier waiters, or readers could starve a schema change. With its limit, this cannot deadlock."""
        tables, end_s = self._shared.tables, self._shared.now_s() + self._limits.deadlock_s
        with self._pausing(lock):
            while tables.would_overtake(lock, self._own.process_id) and self._shared.now_s() < end_s:
                await self._await_change(tables)

    async def _await_change(self, locks: AdvisoryLocks) -> None:
        if error := self.wait.error(math.inf):
            raise error
        await locks.change_after(locks.version, self._limits.check_s)

    @contextmanager
    def _pausing(self, lock: str) -> Iterator[None]:
        """Let others run while the step waits for a lock."""
        own = self._own
        if own.status == requests.COPYING or not own.transcript.drop_step():
            raise SqlError("55P03", "COPY or a large statement cannot wait for a lock here; take the lock before it")
        if own.has_locks:
            pass
        elif not is_table_lock(lock):
            own.give_way()
        elif own.known.has_snapshot or own.known.has_cursors:
            own.release()
        else:
            own.step_aside()
        own.idle_since_s, own.awaited_lock = self._shared.now_s(), wait_event(lock)
        try:
            with self._waiting(lambda: (Awaited.LOCK, self._holders_of(lock))):
                yield
        finally:
            own.idle_since_s, own.awaited_lock = None, ""
            own.begin_step(self._step.data)

    # ── probes ──

    def _is_probe_due(self) -> bool:
        held_s = self._turn.held_s
        return held_s > self._limits.patience_s or bool(
            self.wait.error(held_s) or _MAY_LIMIT_WAIT.search(self._step.data)
        )

    async def _probe_in_time(self, *, may_stage: bool) -> Reply | None:
        limit = asyncio.create_task(self._limit_probe())
        try:
            return await self._probe(may_stage=may_stage)
        finally:
            limit.cancel()

    async def _limit_probe(self) -> None:
        """Cancel the step when its wait times out. Its probe may be queued behind the statement that it waits for."""
        while True:
            await asyncio.sleep(self._limits.grace_s)
            if self._is_turn_in_use and (error := self.wait.error(self._turn.held_s)):
                self._own.cancel_step(error)

    @property
    def _is_turn_in_use(self) -> bool:
        holder = self._turn.holder
        return holder is not None and holder is not self._own and holder.is_executing

    async def _probe_apart(self) -> None:
        """Probe the step outside its transaction, only to learn the limits of its wait."""
        if len(self._step.data) <= self._limits.step_bytes and self._own.status != requests.COPYING:
            reply = await run_apart(self._own, message(ToServer.QUERY, b"BEGIN\0") + self._step.data, PROBE)
            self.wait.record(reply, is_complete=False)

    async def _probe(self, *, may_stage: bool) -> Reply | None:
        """Execute a step until it uses a table, and note its limits there. Return its reply if it uses none."""
        own, step = self._own, self._step
        if len(step.data) > self._limits.step_bytes or not own.renew_step(step.data):
            return None
        has_other_state = (
            own.pin or own.known.cursors_at is not None or (own.transcript.writes and own.transcript.has_begun)
        )
        may_stage &= own.transcript.size <= self._limits.copy_bytes_max  # The step will need another context.
        if has_other_state or (own.transcript.needs_staging and not may_stage):
            await self._probe_apart()
            return None
        reply, _ = await self._shared.cell.execute(await own.request(PROBE))
        if reply.status not in (IDLE, IN_BLOCK):
            self.wait.record(reply)
            return reply if reply.status == requests.LOCKED else None
        if (own.seen_locks != self._shared.locks.version or self._is_turn_in_use) and takes_lock(reply):
            return None
        is_valid = "timeouts" in reply.facts and "pages" not in reply.facts and not own.transcript.writes
        return reply if is_valid and not any(statement.may_write for statement in step.executed) else None


def takes_lock(reply: Reply) -> bool:
    """Return whether a step has taken an advisory lock."""
    return any("unlock" not in call for call in reply.facts.get("locks", ()))
