"""Interleavings that random seeds would rarely reach, or that the rules do not judge."""

import asyncio
import random
from contextlib import closing, contextmanager

import pytest

from exec_wrapper.protocol.sql import wire
from exec_wrapper.protocol.sql.kinds import ToClient
from exec_wrapper.protocol.sql.rounds import split_round
from replica_manager.protocol.requests import Outcome
from replica_manager.proxy.postgresql import routing
from replica_manager.proxy.postgresql.database import Database
from replica_manager.proxy.postgresql.limits import Limits
from replica_manager.proxy.postgresql.session import Session
from replica_manager.proxy.postgresql.steps import Steps
from tests.agreement.pbft.removed_rules import edit
from tests.simulation.sql.model_cell import TICK_S, ModelCell, Replicas
from tests.simulation.sql.statements import Statement
from tests.simulation.sql.world import simulate

pytestmark = pytest.mark.plain
ADVISORY, STRICT = "SELECT pg_advisory_xact_lock(1)", "BEGIN ISOLATION LEVEL SERIALIZABLE"
FIRST, SECOND, QUERY = (
    Statement(kind, n, "a", "a0").text for n, kind in enumerate(["append", "append_returning", "read"], 1)
)
OUTAGE = Replicas(outages=(Outcome.UNDECIDED,), outage_rate=1)


async def ask(session: Session, *texts: str) -> bytes | wire.SqlError | None:
    """Return the last value of the last statement, or its error."""
    for text in texts:
        _, output = await session.run(next(Steps().feed(b"Q", text.encode() + b"\0")))
    messages = dict(wire.read_messages(output))
    if ToClient.ERROR in messages:
        return wire.decode_error(messages[ToClient.ERROR])
    return wire.values(messages[ToClient.DATA_ROW])[-1] if ToClient.DATA_ROW in messages else None


@contextmanager
def two_sessions(**limits):
    cell = ModelCell(random.Random(1), Replicas())
    shared = Database(cell, b"key", 2, concurrent_writers=True, limits=Limits(**limits))._shared
    with closing(Session(shared, 1, {}, 1, 2)) as first, closing(Session(shared, 2, {}, 1, 2)) as second:
        yield cell, first, second


@pytest.mark.parametrize("iterations", range(3))
def test_a_canceled_write_commits_only_if_its_client_is_told_so(iterations):
    async def scenario():
        with two_sessions() as (cell, session, _):
            call_soon = asyncio.get_running_loop().call_soon
            call_soon(*[call_soon] * iterations, session.cancel)
            error = await ask(session, FIRST)
            await asyncio.sleep(1)
            assert cell.state["a0"] == (() if error else (1,))

    simulate(scenario())


def test_a_probe_and_a_round_never_get_the_same_advisory_lock():
    async def scenario(ticks):
        with two_sessions() as (_, member, waiter):
            await ask(member, "BEGIN", FIRST)
            await asyncio.sleep(1)
            tasks = [asyncio.create_task(ask(waiter, STRICT, ADVISORY))]
            await asyncio.sleep(ticks * TICK_S)
            tasks.append(asyncio.create_task(ask(member, ADVISORY)))
            await asyncio.wait(tasks, timeout=1)
            assert [one.cancel() for one in tasks].count(False) == 1
            await asyncio.wait(tasks)

    for ticks in range(20):
        simulate(scenario(ticks))


@pytest.mark.parametrize("key", [1, 2])
def test_a_round_that_its_second_advisory_lock_has_undone_is_not_repeated(key):
    async def scenario():
        with two_sessions() as (cell, first, second):
            await ask(first, "BEGIN", FIRST)
            await ask(second, "BEGIN", Statement("append", 4, "b", "b0").text)
            lock = Statement("set_and_advisory", key=key).text
            errors = await asyncio.gather(ask(first, ADVISORY, "COMMIT"), ask(second, lock, "COMMIT"))
            assert (errors, cell.state["a0"], cell.state["b0"]) == ([None, None], (1,), (4,))
            assert "undone round" in cell.events

    simulate(scenario())


def test_a_write_fails_during_an_outage_and_a_reader_keeps_its_state():
    async def scenario():
        with two_sessions() as (cell, reader, writer):
            cell.replicas = OUTAGE
            for _ in range(2):  # The second round is ordered, so its outcome is unknown.
                assert (await ask(writer, "BEGIN", FIRST)).code == "57P03"
                await ask(writer, "ROLLBACK")
            cell.replicas = Replicas()
            await ask(reader, STRICT + " READ ONLY", QUERY)
            cell.replicas = OUTAGE
            assert (await ask(writer, FIRST)).code == "57P03"
            cell.replicas = Replicas()
            assert (await ask(writer, FIRST, QUERY), await ask(reader, QUERY)) == (b"1", b"")

    simulate(scenario())


def test_a_statement_shares_a_round_with_a_commit_only_if_it_was_quick_the_last_time(monkeypatch):
    async def scenario():
        with two_sessions() as (cell, holder, waiter):
            run_round, is_ordered = cell._run_round, []

            def observe(request):
                if any(SECOND.encode() in step.data for step in split_round(request)[1]):
                    is_ordered[-1] |= request.must_be_ordered
                return run_round(request)

            monkeypatch.setattr(cell, "_run_round", observe)
            for delay_s in (TICK_S, TICK_S, 1, TICK_S):
                cell.delays_s = [delay_s]
                is_ordered.append(False)
                await ask(holder, "BEGIN", FIRST)
                waiting = asyncio.create_task(ask(waiter, "BEGIN", SECOND, "COMMIT"))
                await asyncio.sleep(5)
                await ask(holder, "COMMIT")
                await waiting
            assert (is_ordered, cell.state["a0"]) == ([False, True, False, False], (1, 2) * 4)

    simulate(scenario())


def test_a_statement_that_runs_again_is_no_longer_shown_as_waiting():
    async def scenario():
        with two_sessions() as (cell, holder, waiter):
            await ask(holder, "BEGIN", FIRST)
            waiting = asyncio.create_task(ask(waiter, "BEGIN", SECOND))
            await asyncio.sleep(1)
            assert waiter.transaction.awaited_lock == "transactionid"
            cell.delays_s = [1]
            await ask(holder, "COMMIT")
            await asyncio.sleep(1)
            assert (waiting.done(), waiter.transaction.awaited_lock) == (False, "")
            await waiting

    simulate(scenario())


@pytest.mark.parametrize("mode", ["SHARE", "SHARE ROW EXCLUSIVE", "EXCLUSIVE", "ACCESS EXCLUSIVE"])
@pytest.mark.parametrize("then", [SECOND, QUERY])
@pytest.mark.parametrize("is_passed", [False, True])
def test_the_holder_of_a_table_lock_fails_only_if_another_proxy_changes_what_it_has_read(mode, then, is_passed):
    async def scenario():
        with two_sessions() as (cell, holder, other):
            lock = Statement("lock_table", 4, "a", mode=mode).text
            await ask(holder, "BEGIN", lock, QUERY, Statement("read", 5, "b", "b0").text)
            assert not await ask(other, Statement("append", 6, "b", "b0").text)
            if is_passed:
                with closing(Session(Database(cell, b"key", 2)._shared, 1, {}, 1, 2)) as foreign:
                    assert not await ask(foreign, FIRST)
            assert getattr(await ask(holder, then), "code", "") == "40001" * is_passed

    simulate(scenario())


@pytest.mark.parametrize("has_fault", [False, True], ids=["correct", "limit-freezes-snapshot"])
def test_a_reader_that_cannot_drop_its_queries_still_sees_later_commits(monkeypatch, has_fault):
    if has_fault:
        edit(routing._way_to_read, "Way.BRIEF_PIN if", "Way.PIN if")(monkeypatch)

    async def scenario():
        with two_sessions(essential_bytes_max=1, part_bytes=1000) as (_, reader, writer):
            await ask(reader, "BEGIN", *[Statement("lock_timeout", key=500).text] * 2)
            for _ in range(2):  # No replay can skip a staged query, so the second needs a pin.
                await ask(reader, Statement("read", 4, "b", "b0").text + "; SELECT k, v FROM b ORDER BY k" * 40)
            assert not await ask(writer, FIRST)
            assert await ask(reader, QUERY) == (b"" if has_fault else b"1")

    simulate(scenario())


@pytest.mark.parametrize("ticks", range(8))
def test_a_cancellation_on_the_way_from_the_rounds_to_the_turn_costs_no_lock(ticks):
    async def scenario():
        with two_sessions() as (_, session, _):
            await ask(session, "BEGIN", Statement("lock_row", 4, "a", "a0", mode="UPDATE").text)
            asyncio.get_running_loop().call_later(ticks * TICK_S, session.cancel)
            error = await ask(session, Statement("truncate", 5).text)
            assert not error or error.code == "57014"

    simulate(scenario())
