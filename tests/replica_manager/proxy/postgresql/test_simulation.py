"""Real sessions, rounds, pins and the turn against a model of the cell, in simulated time.

Clients pause, cancel and disconnect at random. Each commit must take effect as its client was told, no lock may have
two holders, every wait must end, and the proxy must fall quiet afterwards.
"""

import asyncio
import random
import selectors
from contextlib import closing, contextmanager, suppress
from functools import partial

import pytest

from exec_wrapper.protocol.sql import wire
from exec_wrapper.protocol.sql.requests import IDLE
from exec_wrapper.protocol.sql.rounds import split_round
from replica_manager.protocol.requests import Outcome
from replica_manager.proxy.postgresql.database import Database
from replica_manager.proxy.postgresql.limits import DEFAULT_LIMITS
from replica_manager.proxy.postgresql.session import Session
from replica_manager.proxy.postgresql.steps import Steps
from tests.replica_manager.proxy.postgresql.model_cell import ROWS, TICK_S, ModelCell
from tests.tiers import long, release

pytestmark = pytest.mark.plain
IDLE_S, END_S = 2, 2000
ADVISORY, STRICT = "SELECT pg_advisory_xact_lock(1)", "BEGIN ISOLATION LEVEL SERIALIZABLE"
UPDATE, QUERY, LOCK = "UPDATE {row} {element}", "TABLE {row}", "TABLE {row} FOR UPDATE"


class _Loop(asyncio.SelectorEventLoop):
    """Advances its clock instead of waiting, and stops when nothing is scheduled."""

    def __init__(self) -> None:
        self._now_s, self._busy_count, selector = 1.0, 0, selectors.SelectSelector()
        selector.select = self._advance
        super().__init__(selector)

    def time(self) -> float:
        return self._now_s

    def _advance(self, timeout_s: float | None) -> list:
        self._now_s, self._busy_count = self._now_s + (timeout_s or 0), 0 if timeout_s else self._busy_count + 1
        if timeout_s is None or self._now_s > END_S or self._busy_count > 1000:
            self.stop()
        return []


class _Simulation:
    def __init__(self, seed: int) -> None:
        chance = self._chance = random.Random(seed)
        self._fault_rate, self._cancel_rate = chance.choice([0, 0, 0.02, 0.15]), chance.choice([0, 0.4])
        self._texts = [
            UPDATE,
            UPDATE,
            QUERY,
            *chance.sample([LOCK, ADVISORY, "TRUNCATE x", f"SAVEPOINT s; {UPDATE}"], 3),
        ]
        self._roles, self._cell = chance.choice([[1]] * 5 + [[0, 1]]), ModelCell(chance, self._fault_rate)
        self._shared = Database(self._cell, b"key", IDLE_S, concurrent_writers=seed % 3 > 0)._shared
        self._confirmed, self._unknown = set(), set()

    async def run(self) -> None:
        await asyncio.gather(*map(self._serve, range(1, 7)))
        await asyncio.sleep(60)
        self._cell.fault_rate = self._cancel_rate = 0
        if self._fault_rate:  # The next commit repeats a release of pins that has failed.
            self._confirmed.add("last")
            await self._ask(Session(self._shared, 1, {}, 1), "UPDATE a last")
            await asyncio.sleep(60)
        stored = [element for row in self._cell.rows.values() for element in row]
        assert len(stored) == len(set(stored))
        assert set(stored) - self._unknown == self._confirmed
        assert not self._shared.turn.holder
        assert not self._shared.pins.users()
        assert not self._shared.locks.view(0)["others"]
        assert not self._cell.pins
        assert not self._cell.open

    async def _serve(self, process_id: int) -> None:
        for _ in range(3):
            await asyncio.create_task(
                self._use(Session(self._shared, process_id, {}, self._chance.choice(self._roles)))
            )

    async def _use(self, session: Session) -> None:
        with closing(session), suppress(wire.SqlError):
            async with session.until_ended():
                while await self._transact(session) and self._chance.random() < 0.6:
                    await self._ask(session, "ROLLBACK")

    async def _transact(self, session: Session) -> bool:
        """Return False to disconnect."""
        chance, written, seen, saved = self._chance, {}, {}, None
        begin = chance.choice(["", "BEGIN", "BEGIN", "BEGIN", STRICT, STRICT + " READ ONLY"])
        texts = chance.choices([QUERY] if "ONLY" in begin else self._texts, k=chance.randint(1, 4))
        for text in [begin, *texts, "COMMIT"] if begin else [UPDATE]:
            row, element = chance.choice(ROWS), f"e{chance.getrandbits(48)}"
            await asyncio.sleep(chance.choice([0] * 20 + [TICK_S] * 10 + [0.5, 0.5, 1.5 * IDLE_S]))
            if chance.random() < 0.04:
                return chance.random() < 0.5
            before, written = written, written | ({element: row} if UPDATE in text else {})
            try:
                result = await self._ask(session, text.format(row=row, element=element))
            except wire.SqlError as error:
                self._unknown.update(written if error.code == "08007" else ())
                raise
            if isinstance(result, wire.SqlError):
                is_disturbed = self._cell.may_differ or "TRUNCATE x" in self._texts or 0 in self._roles
                assert is_disturbed or "ONLY" not in begin or result.code != "40001", "C8: a reader keeps its state"
                if not session.transaction.known.has_savepoints or await self._ask(session, "ROLLBACK TO s"):
                    return True
                written, seen = saved
            elif text == ADVISORY:
                assert not self._shared.locks.holders("1x", session.identity[0])
            elif text == LOCK or (text == QUERY and STRICT in begin):
                assert seen.get(row, int(result)) == int(result)
                seen = seen | {row: int(result)}
            elif "SAVEPOINT" in text:
                saved = before, seen
        assert session.status == IDLE
        self._confirmed.update(written)
        assert all(self._cell.rows[row][seen[row]] in written for row in seen.keys() & written.values()), (
            "a lost update"
        )
        return True

    async def _ask(self, session: Session, text: str) -> bytes | wire.SqlError:
        loop, chance = asyncio.get_running_loop(), self._chance
        if "ROLLBACK" not in text and chance.random() < self._cancel_rate:
            hops = [loop.call_soon] * chance.randrange(4)
            loop.call_later(chance.choice([0, 0, 1, 2, 4, 50]) * TICK_S, *hops, session.cancel)
        return await ask(session, text)


async def ask(session: Session, *texts: str) -> bytes | wire.SqlError:
    """Return the result of the last statement."""
    for text in texts:
        reply, output = await session.run(next(Steps().feed(b"Q", text.encode() + b"\0")))
    data = b"".join(output)
    return wire.decode_error(data[wire.HEAD.size :]) if "failed_at" in reply.facts else data


@pytest.fixture
def simulate(monkeypatch):
    """Runs a coroutine, and then the proxy until it has nothing scheduled."""
    monkeypatch.setattr(DEFAULT_LIMITS, "writers_max", 3)
    errors = []

    def run(scenario) -> None:
        with closing(_Loop()) as loop:
            task = loop.create_task(scenario)
            loop.set_exception_handler(lambda _, context: errors.append(context))
            loop.run_forever()
            assert not errors
            assert task.done(), "a session waits forever, or the proxy spins"
            task.result()
            assert loop.time() < END_S, "the proxy does not fall quiet"

    return run


@contextmanager
def two_sessions():
    shared = Database(cell := ModelCell(random.Random(1), 0), b"key", IDLE_S, concurrent_writers=True)._shared
    with closing(Session(shared, 1, {}, 1)) as first, closing(Session(shared, 2, {}, 1)) as second:
        yield cell, first, second


@pytest.mark.parametrize("seeds", [range(12), long(range(12, 200)), release(range(200, 3000))], ids=str)
@pytest.mark.slow
def test_sessions_keep_their_promises_through_faults_and_cancellations(simulate, seeds):
    async def scenario(seed):
        print("seed", seed)
        await _Simulation(seed).run()

    for seed in seeds:
        simulate(scenario(seed))


@pytest.mark.parametrize("iterations", range(3))
def test_a_canceled_write_commits_only_if_its_client_is_told_so(simulate, iterations):
    async def scenario():
        with two_sessions() as (cell, session, _):
            call_soon = asyncio.get_running_loop().call_soon
            call_soon(*[call_soon] * iterations, session.cancel)
            error = await ask(session, "UPDATE a one")
            await asyncio.sleep(1)
            assert cell.rows["a"] == (() if error else ("one",))

    simulate(scenario())


def test_a_probe_and_a_round_never_get_the_same_advisory_lock(simulate):
    async def scenario(ticks):
        with two_sessions() as (_, member, waiter):
            await ask(member, "BEGIN", "UPDATE a one")
            await asyncio.sleep(1)
            tasks = [asyncio.create_task(ask(waiter, STRICT, ADVISORY))]
            await asyncio.sleep(ticks * TICK_S)
            tasks.append(asyncio.create_task(ask(member, ADVISORY)))
            await asyncio.wait(tasks, timeout=1)
            assert [one.cancel() for one in tasks].count(False) == 1
            await asyncio.wait(tasks)

    for ticks in range(20):
        simulate(scenario(ticks))


def test_a_write_fails_during_an_outage_and_a_reader_keeps_its_state(simulate):
    async def scenario():
        with two_sessions() as (cell, reader, writer):
            cell.fault_rate, cell.faults = 1, [Outcome.UNDECIDED]
            for _ in range(2):  # The second round is ordered, so its outcome is unknown.
                assert (await ask(writer, "BEGIN", "UPDATE a one")).code == "57P03"
                await ask(writer, "ROLLBACK")
            cell.fault_rate = 0
            await ask(reader, STRICT + " READ ONLY", "TABLE a")
            cell.fault_rate = 1
            assert (await ask(writer, "UPDATE a one")).code == "57P03"
            cell.fault_rate = 0
            assert (await ask(writer, "UPDATE a one", "TABLE a"), await ask(reader, "TABLE a")) == (b"1", b"0")

    simulate(scenario())


def test_a_statement_shares_a_round_with_a_commit_only_if_it_was_quick_the_last_time(simulate, monkeypatch):
    async def scenario():
        with two_sessions() as (cell, holder, waiter):
            run_round, loop, is_ordered = cell._run_round, asyncio.get_running_loop(), []

            def observe(request):
                if any(b"suspect" in step.data for step in split_round(request)[1]):
                    is_ordered[-1] |= request.must_be_ordered
                return run_round(request)

            monkeypatch.setattr(cell, "_run_round", observe)
            for delay_s in (TICK_S, TICK_S, 1, TICK_S):
                monkeypatch.setattr(cell, "_later", partial(loop.call_later, delay_s))
                is_ordered.append(False)
                await ask(holder, "BEGIN", "UPDATE a one")
                waiting = asyncio.create_task(ask(waiter, "BEGIN", "UPDATE a suspect", "COMMIT"))
                await asyncio.sleep(5)
                await ask(holder, "COMMIT")
                await waiting
            assert (is_ordered, cell.rows["a"]) == ([False, True, False, False], ("one", "suspect") * 4)

    simulate(scenario())


def test_a_statement_that_runs_again_is_no_longer_shown_as_waiting(simulate, monkeypatch):
    async def scenario():
        with two_sessions() as (cell, holder, waiter):
            await ask(holder, "BEGIN", "UPDATE a one")
            waiting = asyncio.create_task(ask(waiter, "BEGIN", "UPDATE a two"))
            await asyncio.sleep(1)
            assert waiter.transaction.awaited_lock == "transactionid"
            monkeypatch.setattr(cell, "_later", partial(asyncio.get_running_loop().call_later, 1))
            await ask(holder, "COMMIT")
            await asyncio.sleep(1)
            assert (waiting.done(), waiter.transaction.awaited_lock) == (False, "")
            await waiting

    simulate(scenario())
