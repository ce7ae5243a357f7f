"""Clients that run random transactions at the same time. They pause, time out, cancel and leave."""

import asyncio
import itertools
import math
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext
from typing import NamedTuple, Protocol

from tests.simulation.sql import statements as sql
from tests.simulation.sql.record import ABORTED, ENDED, IDLE, IN_BLOCK, LEFT, NO_ANSWER, Answer, Record, Session
from tests.simulation.sql.rules import Violation
from tests.simulation.sql.statements import READ_COMMITTED, Statement

TOPICS = {
    "copies": ["copy"] * 3,
    "payloads": ["notify"] * 3,
    "cursors": ["cursor"] * 2,
    "unordered cursors": ["unordered_cursor"] * 3,
    "sequences": ["draw"] * 2,
    "row locks": ["lock_row"] * 3 + ["lock_row_nowait"],
    "table locks": ["lock_table"] * 2,
    "advisory locks": ["advisory"] * 3 + ["set_and_advisory", "shared_advisory", "try_advisory", "session_advisory"],
    "exceptions": ["caught_advisory", "try_advisory"] * 2,
    "the turn": ["analyze", "deferred"],
    "truncation": ["era"] * 5 + ["truncate"],
    "savepoints": ["savepoint"] * 3 + ["rollback_to", "error"],
    "timeouts": ["timeout", "lock_timeout", "idle_timeout", "slow"],
    "levels": ["level"],
    "deferrable": ["level"],
    "cancellations": [],
    "disconnects": [],
    "migrations": [],
    "temporary tables": ["temporary"] * 2,
}
"""The statements that each topic adds."""
_ALWAYS = ["read", "scan", *sql.APPENDS]
_MODES = [
    *[READ_COMMITTED, "REPEATABLE READ", "SERIALIZABLE", "SERIALIZABLE"] * 2,
    *(f"{level} READ ONLY" for level in (READ_COMMITTED, "REPEATABLE READ", "SERIALIZABLE")),
]
_DEFERRABLE = ["SERIALIZABLE", "SERIALIZABLE READ ONLY DEFERRABLE"] * 3
_EXPOSED = (*sql.CURSORS, *sql.ROW_LOCKS, "era", "caught_advisory")
_ONLY_IN_BLOCKS = (*sql.CURSORS, "lock_table", "savepoint", "rollback_to", "lock_timeout", "idle_timeout")


class Connection(Protocol):
    async def ask(self, text: str) -> Answer: ...

    def fatal(self) -> str:
        """Return the SQLSTATE with which the server has ended an idle session, if it has."""

    def payloads(self) -> list[str]:
        """Return those of all notifications."""

    def cancel(self) -> None: ...

    def close(self) -> None: ...


class Plan(NamedTuple):
    topics: list[str]
    client_count: int
    transaction_count: int
    """For each client."""
    pauses_s: list[float]
    """One of them precedes each statement."""
    interruptions_s: list[float]
    """After one of these times, a client may cancel its statement or leave."""
    patience_s: float
    """If no client sends anything for this long, the server hangs."""
    absence_s: float = 0
    """A transaction that hinders others may not stay idle for this long."""
    is_exclusive: bool = False
    """The server admits one session at a time, so no client asks for a second."""


def draw_topics(chance: random.Random) -> list[str]:
    """A few topics at a time make it likely that related statements meet."""
    topics = chance.sample(sorted(TOPICS.keys() - {"temporary tables"}), chance.choice([2, 3, 4, 6]))
    return sorted({*topics, *(one for one in ("levels", "the turn", "row locks") if chance.random() < 0.25)})


class Workload:
    def __init__(
        self, plan: Plan, chance: random.Random, record: Record, connect: Callable[[], Awaitable[Connection]]
    ) -> None:
        self._plan, self._chance, self._record, self._connect = plan, chance, record, connect
        self._kinds = _ALWAYS + [kind for topic in plan.topics for kind in TOPICS[topic]]
        self._modes = (
            [READ_COMMITTED] + _MODES * ("levels" in plan.topics) + _DEFERRABLE * ("deferrable" in plan.topics)
        )
        self._numbers = itertools.count(1)
        self._connections: dict[Session, Connection] = {}

    async def run(self, end_faults: Callable[[], Awaitable[None]]) -> None:
        """Fill the record. Raises `Violation` if the server hangs."""
        task, calls, count = asyncio.create_task(self._run(end_faults)), self._record.calls, -1
        while count < len(calls) and not task.done():
            count = len(calls)
            await asyncio.wait([task], timeout=self._plan.patience_s)
        if task.cancel():
            raise Violation(4, f"statements hang: {[one for one in calls if one.answered_s == math.inf]}")
        task.result()

    async def _run(self, end_faults: Callable[[], Awaitable[None]]) -> None:
        record = self._record
        async with nullcontext() if self._plan.is_exclusive else self._session() as listener:
            is_listening = "payloads" in self._plan.topics and not (await self._ask(listener, "listen")).error
            if "temporary tables" in self._plan.topics:
                await self._outlast_session()
            await asyncio.gather(*(self._serve() for _ in range(self._plan.client_count)))
            await end_faults()
            async with self._session() as auditor:
                await self._ask(auditor, "version")
                for table in sql.ROWS:
                    record.values |= dict((await self._ask(auditor, "scan", table=table)).rows)
                record.copies = (await self._ask(auditor, "copies")).rows
            if is_listening and not (await self._ask(listener, "level")).error:
                record.payloads = [one.split(":") for one in self._connections[listener].payloads()]

    @asynccontextmanager
    async def _session(self) -> AsyncIterator[Session]:
        connection = await self._connect()
        self._connections[session := Session(self._record)] = connection
        try:
            yield session
        finally:
            if session.status != ENDED:
                session.end(LEFT)
            self._connections.pop(session).close()

    def _happens(self, topic: str, probability: float) -> bool:
        return topic in self._plan.topics and self._chance.random() < probability

    async def _serve(self) -> None:
        count = self._plan.transaction_count
        while count:
            async with self._session() as session:
                while count and session.status == IDLE and not session.locking:
                    count -= 1
                    await (self._migrate if self._happens("migrations", 0.2) else self._transact)(session)
                    if session.locking and session.status == IDLE and self._chance.random() < 0.5:
                        await self._transact(session)
                    if session.locking and session.status == IDLE and (await self._ask(session, "unlock")).error:
                        break

    async def _transact(self, session: Session) -> None:
        """The transaction stays open if its client is to leave."""
        chance = self._chance
        if chance.random() < 0.3:
            await self._step(session)
            return
        await self._ask(session, "begin", mode=chance.choice(self._modes))
        for _ in range(chance.randint(1, 6)):
            if session.status == ABORTED and session.transaction.kept:
                await self._pause(session)
                await self._ask(session, "rollback_to")
            if session.status != IN_BLOCK:
                break
            await self._step(session)
        await self._pause(session)
        has_failed = session.status == ABORTED and not (session.transaction.kept or session.locking)
        if has_failed and chance.random() < 0.3 and not self._plan.is_exclusive:
            async with self._session() as second:  # An application logs the failure before it rolls back.
                await self._ask(second, "version")
        held = [
            one.statement for one in session.transaction.kept if any(lock.is_explicit for lock in one.statement.locks)
        ]
        if held and session.status == IN_BLOCK and chance.random() < 0.4 and not self._plan.is_exclusive:
            await self._contend(chance.choice(held))
        if not self._happens("disconnects", 0.2):
            await self._ask(session, chance.choice(["commit"] * 5 + ["rollback"]), may_interrupt=True)

    async def _contend(self, held: Statement) -> None:
        """Ask for a lock on a second connection. Otherwise its loss would rarely be noticed."""
        async with self._session() as rival:
            await self._ask(rival, "begin", mode=READ_COMMITTED)
            if not (await self._ask(rival, "lock_timeout", key=150)).error:
                mode = "ACCESS EXCLUSIVE" if held.kind == "lock_table" else "UPDATE"
                await self._ask(rival, held.kind, table=held.table, row=held.row, mode=mode, key=held.key)

    async def _outlast_session(self) -> None:
        """Stay idle in a transaction, while the only other client leaves a temporary table behind."""
        async with self._session() as holder:
            async with self._session() as leaver:
                await self._ask(leaver, "temporary")
                await self._ask(holder, "begin", mode=self._chance.choice(self._modes[:3]))
                kind = self._chance.choice(["lock_row", "lock_row", "append", "cursor", "read"])
                await self._ask(holder, kind, table="a", row="a0", mode="UPDATE")
            await asyncio.sleep(self._plan.absence_s)
            if holder.status == IN_BLOCK:
                await self._ask(holder, "append", table="a", row="a0")
            await self._ask(holder, "commit")

    async def _migrate(self, holder: Session) -> None:
        """Hold a table lock while a second connection does what that lock permits."""
        await self._ask(holder, "begin", mode=READ_COMMITTED)
        mode = self._chance.choice(["SHARE UPDATE EXCLUSIVE", *list(sql.TABLE_MODES)[:4]])
        if not (await self._ask(holder, "lock_table", table="versions", mode=mode)).error:
            async with self._session() as second:
                await self._ask(second, self._chance.choice(["migrate", "version"]))
        await self._ask(holder, "commit")

    async def _pause(self, session: Session) -> None:
        """A client pauses longer while it has what a replay could lose."""
        is_exposed = session.status != IDLE and any(one.kind in _EXPOSED for one in session.transaction.kept)
        await asyncio.sleep(max(self._chance.choices(self._plan.pauses_s, k=5 if is_exposed else 1)))

    async def _step(self, session: Session) -> None:
        await self._pause(session)
        choose, own, excluded, cursors = self._chance.choice, session.transaction, _ONLY_IN_BLOCKS, []
        if session.status == IN_BLOCK:
            excluded = (*sql.WRITES, "lock_table", "set_and_advisory") if "ONLY" in own.mode else ()
            excluded += ("rollback_to",) * all(one.kind != "savepoint" for one in own.kept)
            cursors = [one.statement.n for one in own.kept if one.kind in sql.CURSORS]
        kinds = [one for one in self._kinds if one not in excluded]
        kind, table = choose(kinds + ["fetch"] * (len(kinds) if cursors else 0)), choose("aab")
        key = choose(cursors if kind == "fetch" else [901, 902] if kind.endswith("advisory") else [50, 150, 400])
        mode = choose(list(sql.TABLE_MODES) if kind == "lock_table" else ["UPDATE", *sql.ROW_MODES])
        await self._ask(session, kind, may_interrupt=True, table=table, row=choose(sql.ROWS[table]), mode=mode, key=key)

    async def _ask(self, session: Session, kind: str, *, may_interrupt: bool = False, **fields) -> Answer:
        self._note_ended_sessions()
        answer, connection = NO_ANSWER, self._connections[session]
        if session.status == ENDED:
            return answer
        call = session.send(Statement(kind, next(self._numbers), **fields))
        asking, leaves = connection.ask(call.statement.text), may_interrupt and self._happens("disconnects", 0.03)
        if leaves or (may_interrupt and self._happens("cancellations", 0.25)):
            asking = asyncio.ensure_future(asking)
            await asyncio.wait([asking], timeout=self._chance.choice(self._plan.interruptions_s))
            if leaves and asking.cancel():
                await asyncio.wait([asking])
                session.receive(call, answer)
                connection.close()
                return answer
            if not asking.done():
                self._record.log("   ", session.name, "cancels")
                call.is_canceled = True
                connection.cancel()
        answer = await asking
        self._note_ended_sessions()
        session.receive(call, answer)
        return answer

    def _note_ended_sessions(self) -> None:
        """The holder of a lock counts as told once its connection has the error."""
        for session, connection in self._connections.items():
            calls = session.transaction.calls
            is_idle = session.status != ENDED and (not calls or calls[-1].answered_s < math.inf)
            if is_idle and (fatal := connection.fatal()):
                session.end(fatal)
