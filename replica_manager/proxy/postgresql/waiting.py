"""What the sessions of a proxy wait for: the turn to run a transaction, and advisory locks.

Transactions are serializable without the turn, because a domain checks all results of a transaction against the state
on which it commits. The turn spares them their conflicts, and stands for their locks on tables and rows.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Hashable, Iterable
from contextlib import suppress
from functools import partial
from typing import Protocol

from exec_wrapper.protocol.sql.requests import BLOCKED, LOCKED, Reply, Timeouts
from exec_wrapper.protocol.sql.statements import name_of
from exec_wrapper.protocol.sql.wire import STATEMENT_TIMEOUT, TRANSACTION_TIMEOUT, SqlError
from replica_manager.proxy.postgresql.deadlocks import Edges, Remedy, break_cycle
from replica_manager.proxy.postgresql.limits import Limits

SAVEPOINT_COMMANDS = (b"savepoint", b"release", b"rollback")
DEADLOCK = partial(SqlError, "40P01", "deadlock detected")
ASSUMED_DEADLOCK = partial(
    SqlError, "40P01", "deadlock assumed: others wait for this transaction; take the awaited lock before all others"
)
"""The holder of that lock may be waiting for another connection of its own program, which no graph shows."""
_ABANDONED = partial(SqlError, "57014", "canceling statement because its client has closed the connection")
_NAME_BYTES_MAX = 63


class Holder(Protocol):
    """A session, or the rounds."""

    @property
    def idle_s(self) -> float:
        """For how long it has been waiting for a client."""

    @property
    def is_wanted(self) -> bool:
        """False if it is in the queue, but no longer needs the turn."""

    @property
    def is_executing(self) -> bool:
        """Whether a step of it may be taking advisory locks."""

    def maybe_give_way(self) -> None:
        """Called every `Limits.check_s` while another session waits."""

    def maybe_pass_turn(self) -> None:
        """Called if it is slow, and another session wants the turn."""


class Rollback:
    """Holds the turn while the cell rolls back the transaction that has had it."""

    is_executing, idle_s, is_wanted = False, 0.0, True

    def maybe_give_way(self) -> None:
        """See `Holder`."""

    maybe_pass_turn = maybe_give_way


class Wait:
    """The limits on the waiting of one step; see docs/internals/rules/postgresql.md, T7."""

    def __init__(
        self,
        timeouts: Timeouts,
        limits: Limits,
        now_s: Callable[[], float],
        *,
        is_limited: bool,
        is_abandoned: Callable[[float], bool] = lambda _waited_s: False,
    ) -> None:
        """`is_limited` is False for COMMIT and ROLLBACK TO: they would not wait for the turn in PostgreSQL."""
        self._is_abandoned = is_abandoned
        self._is_limited, self._has_met_lock = is_limited, False
        self._limits, self._now_s = limits, now_s
        self.interruption: SqlError | None = None
        self.started_s, self._timeouts, self._is_nowait = now_s(), timeouts, False

    def record(self, reply: Reply, *, is_complete: bool = True) -> None:
        """Take the limits at the place where the step waits. An incomplete reply lacks those of earlier steps."""
        found = reply.facts.get("timeouts", self._timeouts)
        pairs = zip(found, self._timeouts, strict=True)
        self._timeouts = Timeouts(*(new if is_complete else old or new for new, old in pairs))
        self._is_nowait = reply.facts.get("is_nowait", False)
        self._has_met_lock = reply.status in (BLOCKED, LOCKED)
        if not self._is_limited:  # A deferred trigger is subject to the other limits.
            self._timeouts = self._timeouts._replace(statement_ms=0)

    def error(self, held_s: float) -> SqlError | None:
        """Return the error of a limit that has passed. The awaited lock has had its holder for `held_s`."""
        if not self.interruption and self._is_abandoned(self._now_s() - self.started_s):
            return _ABANDONED()
        if self.interruption or not (self._is_limited or self._has_met_lock):
            return self.interruption
        waited_ms, statement_ms, lock_ms = 1000 * (self._now_s() - self.started_s), *self._timeouts[:2]
        if 0 < self._timeouts.transaction_ms <= waited_ms:
            return TRANSACTION_TIMEOUT()
        if self._is_nowait and held_s > self._limits.slow_turn_s:
            return SqlError("55P03", "could not obtain lock: another transaction is open")
        if 0 < lock_ms <= min(waited_ms, 1000 * held_s) and not 0 < statement_ms <= lock_ms:
            return SqlError("55P03", "canceling statement due to lock timeout")
        return STATEMENT_TIMEOUT() if 0 < statement_ms <= waited_ms else None


class Waiting(Protocol):
    """A step."""

    def edges(self) -> Edges | None:
        """Return for whom it waits, or None if it is about to fail."""

    def apply(self, remedy: Remedy) -> None:
        """End a cycle."""


class Waits[Transaction: Hashable]:
    """Examines the wait-for graph while any two steps wait (C10)."""

    def __init__(self, limits: Limits) -> None:
        self._limits, self._loop = limits, asyncio.get_running_loop()
        self.transactions: dict[Transaction, Waiting] = {}
        self._is_checking = False

    def add(self, transaction: Transaction, step: Waiting) -> None:
        """`remove` must follow."""
        assert transaction not in self.transactions, "C10: a transaction has one wait at a time"
        self.transactions[transaction] = step
        self._maybe_check_later()

    def remove(self, transaction: Transaction) -> None:
        """Its wait has ended."""
        del self.transactions[transaction]

    def _maybe_check_later(self) -> None:
        if not self._is_checking and len(self.transactions) > 1:
            self._is_checking = True
            self._loop.call_later(self._limits.check_s, self._check)

    def _check(self) -> None:
        self._is_checking = False
        self._maybe_check_later()
        graph = {node: edges for node, step in self.transactions.items() if (edges := step.edges()) and edges.holders}
        while found := break_cycle(graph, self._limits.deadlock_s):
            transaction, remedy = found
            self.transactions[transaction].apply(remedy)
            del graph[transaction]


class Turn:
    """The right to write. One holder has it at a time, and the others get it in the order of their arrival."""

    def __init__(self, is_answering: Callable[[], bool], limits: Limits) -> None:
        """`is_answering` tells a slow transaction from a cell that is handling a fault."""
        self._limits = limits
        self.holder: Holder | None = None
        self.is_exclusive = False
        """No reader may take a pin."""
        self._is_answering, self._hindered_s = is_answering, 0.0
        self.locked: set[bytes] = set()
        """A query with one of these words waits too. Otherwise the domains would roll the holder back to answer it."""
        self._waiting: dict[Holder, asyncio.Future[None]] = {}
        self._loop = asyncio.get_running_loop()
        self._is_checking = False
        self._given_s = 0.0
        self._unhurried: Holder | None = None
        self._follower: dict[Holder, asyncio.Future[None]] = {}
        """The unhurried session. It goes first after an exclusive holder, who has left no readers."""

    @property
    def held_s(self) -> float:
        """For how long one client's transaction has had the turn."""
        is_of_client = self.holder not in (None, self._unhurried) and not isinstance(self.holder, Rollback)
        return self._loop.time() - self._given_s if is_of_client else 0

    @property
    def is_slow(self) -> bool:
        """Whether the holder keeps others waiting for longer than a usual transaction."""
        return self.holder is not None and max(self._hindered_s, self.holder.idle_s) >= self._limits.slow_turn_s

    @property
    def has_waiters(self) -> bool:
        """Whether a client waits for the turn."""
        waiters = (waiter for waiter, given in self._waiting.items() if not given.done())
        return any(waiter.is_wanted and waiter is not self._unhurried for waiter in waiters)

    def take_when_free(self, session: Holder) -> asyncio.Future[None]:
        """Like `take`, for one session at a time. No holder gives way to it, and no lock times out because of it."""
        self._unhurried = session
        self._follower = {session: self.take(session)}
        return self._follower[session]

    def take_after_exclusive(self, session: Holder) -> asyncio.Future[None]:
        """Like `take_when_free`, but without a place in the queue."""
        self._unhurried, self._follower = session, {session: self._loop.create_future()}
        return self._follower[session]

    def take(self, session: Holder, *, is_first: bool = False) -> asyncio.Future[None]:
        """Return a future that is done when the session has the turn. `release` must follow, even if it is canceled."""
        given = self._loop.create_future()
        if session not in (self.holder, self._unhurried):
            self._hurry()
        if self.holder is None:
            assert not self._waiting, "T2: the turn is free only if no session waits for it"
            self.holder, self._given_s = session, self._loop.time()
        if self.holder is session:
            given.set_result(None)
            return given
        self._waiting.pop(session, None)
        self._waiting = {session: given} | self._waiting if is_first else self._waiting
        self._waiting[session] = given
        if not self._is_checking:
            self._is_checking = True
            self._loop.call_later(self._limits.check_s, self._check)
        return given

    def release(self, session: Holder) -> None:
        """Pass the turn on, if the session has it."""
        if self.holder is session:
            if self.is_exclusive:
                self._waiting = self._follower | self._waiting
            self.holder, self.locked, self.is_exclusive, self._hindered_s = None, set(), False, 0
        while self.holder is None and self._waiting:
            following = next(iter(self._waiting))
            if not (given := self._waiting.pop(following)).done():
                self.holder, self._given_s = following, self._loop.time()
                given.set_result(None)

    def _hurry(self) -> None:
        if self.holder is not None and self.is_slow:
            self.holder.maybe_pass_turn()

    def _check(self) -> None:
        self._waiting = {session: given for session, given in self._waiting.items() if not given.done()}
        if self.has_waiters and self.holder is not None:
            if not self.is_slow and self.held_s > self._limits.check_s / 2 and self._is_answering():
                self._hindered_s += self._limits.check_s
            self.holder.maybe_give_way()
            self._hurry()
        self._is_checking = bool(self._waiting)
        if self._is_checking:
            self._loop.call_later(self._limits.check_s, self._check)


class AdvisoryLocks:
    """The locks of all sessions. The functions in `install.sql` decide from `view`, and report their calls."""

    def __init__(self) -> None:
        self.version = 0
        self.on_change: Callable[[], None] = lambda: None
        self._held: dict[tuple[int, bool], Counter[str]] = {}
        """By process id, and by whether the locks end with the transaction."""
        self._savepoints: dict[int, list[tuple[bytes, Counter[str]]]] = {}
        """By process id: the latest savepoints, each with the locks of the transaction that may precede it."""
        self._incomplete: set[int] = set()
        """The sessions whose transactions may have further savepoints before those."""
        self._changed = asyncio.Event()

    def view(self, process_id: int) -> dict[str, object]:
        """Return what a step's context says about the locks: the session's own, and those of others."""
        others = [lock for (holder, _), locks in self._held.items() if holder != process_id for lock in locks]
        return {"own": self._held.get((process_id, False), {}), "others": others, "version": self.version}

    def holders(self, lock: str, waiter: int) -> set[int]:
        """Return the process ids of the sessions that keep another one from taking a lock."""
        conflicting = self._conflicting(lock)
        return {holder for (holder, _), locks in self._held.items() if conflicting & locks.keys()} - {waiter}

    def _conflicting(self, lock: str) -> set[str]:
        """Return the locks that exclude this one. A name ends with `x` for exclusive, or `s` for shared."""
        return {lock[:-1] + "x", lock[:-1] + ("s" if lock.endswith("x") else "x")}

    def all_holders(self) -> set[int]:
        """Return the process ids of the sessions that have any lock."""
        return {holder for (holder, _), locks in self._held.items() if locks}

    def record(self, process_id: int, calls: Iterable[str], heads: Iterable[list[bytes]] = ()) -> None:
        """Carry out a step's calls of lock functions, and its savepoint commands, whose first tokens are in `heads`.

        Their order is unknown. The calls are applied last, so that no ROLLBACK TO in the same step releases their
        locks.
        """
        savepoints, added = self._savepoints.setdefault(process_id, []), Counter[str]()
        # The savepoints of this step share `added`, which gets the transaction's locks at the end.
        for command, *words in heads:
            name = name_of(words[-1])[:_NAME_BYTES_MAX] if words and b"&" not in words else b""
            if command == b"savepoint" and name:
                savepoints.append((name, added))
                continue
            if all(name != known for known, _ in savepoints):
                self._incomplete.add(process_id)
            while savepoints and savepoints[-1][0] != name:
                savepoints.pop()
            if command == b"release":
                del savepoints[-1:]
            elif savepoints and savepoints[-1][1] is not added and (process_id, True) in self._held:
                self._held[process_id, True] &= savepoints[-1][1]
                self._notify()
        for function, _, lock in (call.partition(" ") for call in calls):
            locks = self._held.setdefault((process_id, "xact" in function), Counter())
            locks[lock] += -1 if "unlock" in function else 1
            if locks[lock] <= 0:
                del locks[lock]
            if function == "unlock_all" or not locks:
                del self._held[process_id, "xact" in function]
            self._notify()
        if savepoints and savepoints[-1][1] is added:
            added.update(self._held.get((process_id, True), ()))

    def keep_only(self, process_id: int, locks: list[str]) -> None:
        """Release the other locks of a transaction. A replica has seen them end with a subtransaction."""
        held = self._held.get((process_id, True), Counter())
        for lock in held.keys() - set(locks):
            del held[lock]
            self._notify()

    def forget_savepoints(self, process_id: int) -> None:
        """Keep the locks that a transaction has until it ends."""
        self._savepoints.pop(process_id, None)
        self._incomplete.add(process_id)

    def note_error(self, process_id: int) -> None:
        """Release the locks that a transaction has taken since its last savepoint, if that is known."""
        savepoints = self._savepoints.get(process_id)
        if (process_id, True) in self._held and (savepoints or process_id not in self._incomplete):
            self._held[process_id, True] &= savepoints[-1][1] if savepoints else Counter()
            self._notify()

    def release(self, process_id: int, *, of_transaction: bool) -> None:
        """Release the locks of a transaction, or the other locks of its session."""
        self._savepoints.pop(process_id, None)
        self._incomplete.discard(process_id)
        if self._held.pop((process_id, of_transaction), None):
            self._notify()

    async def change_after(self, version: int, limit_s: float) -> None:
        """Wait until the locks are no longer those of `version`, but at most `limit_s`."""
        if version == self.version:
            with suppress(TimeoutError):
                async with asyncio.timeout(limit_s):
                    await self._changed.wait()

    def _notify(self) -> None:
        self.version += 1
        self.on_change()
        self._changed.set()
        self._changed.clear()
