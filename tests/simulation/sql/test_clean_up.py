"""What follows the end of a session hinders no other session (C14)."""

import asyncio
import random

import pytest

from replica_manager.proxy.postgresql.database import Database
from tests.simulation.sql.model_cell import TICK_S, ModelCell, Replicas
from tests.simulation.sql.statements import Statement
from tests.simulation.sql.world import Connection, simulate

pytestmark = pytest.mark.plain
IDLE_S, SLOW_S = 10, 0.3
TEMPORARY = Statement("temporary", 1).text
LOCK, APPEND, READ, CURSOR = (
    Statement(kind, 2, "a", "a0", "UPDATE").text for kind in ("lock_row", "append", "read", "cursor")
)
OTHER_ROW, OTHER_QUERY = Statement("append", 3, "b", "b0").text, Statement("read", 4, "b", "b0").text
REPORT = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY"


async def connections(count: int, *, is_concurrent: bool = True) -> tuple:
    cell = ModelCell(random.Random(1), Replicas())
    cell.delays_s = [TICK_S]
    database = Database(cell, b"key", IDLE_S, is_concurrent)
    return cell, *[await Connection.open(database) for _ in range(count)]


async def run(connection: Connection, *texts: str) -> None:
    for text in texts:
        answer = await connection.ask(text)
        assert not answer.error, (text, answer)


async def slowest_s(connection: Connection, text: str, duration_s: float, pause_s: float = 0.2) -> float:
    now_s, times_s = asyncio.get_running_loop().time, []
    end_s = now_s() + duration_s
    while (started_s := now_s()) < end_s:
        await run(connection, text)
        times_s.append(now_s() - started_s)
        await asyncio.sleep(pause_s)
    return max(times_s)


@pytest.mark.parametrize(
    ("held", "is_concurrent", "other"),
    [
        (("BEGIN", LOCK), True, OTHER_ROW),
        (("BEGIN", APPEND), True, OTHER_ROW),
        (("BEGIN", LOCK), False, OTHER_QUERY),
        (("BEGIN", CURSOR, APPEND), False, OTHER_QUERY),
        ((REPORT, READ), True, OTHER_ROW),
        ((REPORT, READ), False, OTHER_ROW),
    ],
)
def test_the_clean_up_waits_for_an_idle_transaction_and_lets_others_pass(held, is_concurrent, other):
    async def scenario():
        cell, leaver, holder, bystander = await connections(3, is_concurrent=is_concurrent)
        await run(leaver, TEMPORARY)
        await run(holder, *held)
        leaver.close()
        assert await slowest_s(bystander, other, 8 * IDLE_S, pause_s=1) < SLOW_S
        assert cell.schemas
        await run(holder, READ, "COMMIT")
        await asyncio.sleep(IDLE_S)
        assert not cell.schemas

    simulate(scenario())


@pytest.mark.parametrize("is_concurrent", [False, True])
@pytest.mark.parametrize(
    "texts", [[TEMPORARY], [APPEND], ["BEGIN", Statement("deferred", 5).text], ["BEGIN", OTHER_ROW, TEMPORARY]]
)
def test_the_waiting_statement_of_a_client_that_has_left_hinders_nobody(texts, is_concurrent):
    async def scenario():
        cell, leaver, holder, bystander = await connections(3, is_concurrent=is_concurrent)
        await run(holder, "BEGIN", LOCK)
        waiting = asyncio.create_task(run(leaver, *texts))
        await asyncio.sleep(1)
        assert waiting.cancel()
        leaver.close()
        await asyncio.sleep(IDLE_S / 2)
        assert await slowest_s(bystander, OTHER_ROW if is_concurrent else OTHER_QUERY, 8 * IDLE_S, pause_s=1) < SLOW_S
        await run(holder, "COMMIT")
        await asyncio.sleep(IDLE_S)
        assert (cell.state["a0"], cell.state["schemas"], cell.state["deferred"]) == ((), (), ())

    simulate(scenario())


def test_a_write_that_waits_briefly_takes_effect_although_its_client_has_left():
    async def scenario():
        cell, leaver, holder = await connections(2)
        await run(holder, "BEGIN", LOCK)
        waiting = asyncio.create_task(run(leaver, APPEND))
        await asyncio.sleep(TICK_S)
        leaver.close()
        await asyncio.sleep(IDLE_S / 4)
        await run(holder, "COMMIT")
        await asyncio.sleep(1)
        assert (waiting.cancel(), cell.state["a0"]) == (True, (2,))

    simulate(scenario())


def test_the_clean_up_causes_no_conflict_for_a_transaction_that_has_given_way():
    async def scenario():
        cell, leaver, holder, waiter = await connections(3, is_concurrent=False)
        await run(leaver, TEMPORARY)
        await run(holder, Statement("session_advisory", key=1).text)
        await run(waiter, "BEGIN", APPEND, CURSOR)
        waiting = asyncio.create_task(run(waiter, Statement("advisory", key=1).text, "FETCH c2", "COMMIT"))
        await asyncio.sleep(1)
        leaver.close()
        await asyncio.sleep(IDLE_S)
        holder.close()
        await waiting
        await asyncio.sleep(IDLE_S)
        assert not cell.schemas

    simulate(scenario())


def test_a_slow_clean_up_fails_no_statement_with_nowait():
    async def scenario():
        cell, leaver, other = await connections(2)
        await run(leaver, TEMPORARY)
        cell.replicas = Replicas(latency_s=5)
        leaver.close()
        await asyncio.sleep(4 * TICK_S)
        cell.replicas = Replicas()
        await run(other, Statement("lock_row_nowait", 2, "a", "a0", "UPDATE").text)
        assert not cell.schemas

    simulate(scenario())


@pytest.mark.parametrize("is_concurrent", [False, True])
def test_schemas_do_not_pile_up_under_load(is_concurrent):
    async def work(connection, *texts):
        while not connection.is_closing():
            for text in texts:
                await run(connection, text)
                await asyncio.sleep(0.1)

    async def scenario():
        cell = ModelCell(random.Random(1), Replicas())
        database = Database(cell, b"key", IDLE_S, is_concurrent)
        loads = [("BEGIN", APPEND, "COMMIT"), ("BEGIN", OTHER_ROW, "COMMIT"), *[(REPORT, READ, READ, "COMMIT")] * 2]
        workers = [await Connection.open(database) for _ in loads]
        tasks = [asyncio.create_task(work(worker, *texts)) for worker, texts in zip(workers, loads, strict=True)]
        counts = []
        for number in range(1, 31):
            await run(leaver := await Connection.open(database), Statement("temporary", number).text)
            leaver.close()
            counts.append(len(cell.schemas))
            await asyncio.sleep(0.05 * (number % 5))
        assert all(task.cancel() for task in tasks)
        for worker in workers:
            worker.close()
        assert max(counts) < 8

    simulate(scenario())


def test_the_clean_up_finds_a_gap_among_queries_that_overlap():
    async def scenario():
        cell, leaver, *readers = await connections(4)
        cell.delays_s = [TICK_S, 2 * TICK_S, 3 * TICK_S]
        await run(leaver, TEMPORARY)
        asyncio.get_running_loop().call_later(1, leaver.close)
        reading = asyncio.gather(*(slowest_s(one, READ, 5, pause_s=0) for one in readers))
        await asyncio.sleep(4)
        assert not cell.schemas
        await reading

    simulate(scenario())
