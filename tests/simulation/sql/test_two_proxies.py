"""The clients of two proxies use the same lock and the same channel (C12)."""

import asyncio
import itertools
import random

import pytest

from exec_wrapper.protocol.sql import owners
from replica_manager.proxy.postgresql.database import Database
from replica_manager.proxy.postgresql.ownership import Ownership
from tests.simulation.sql.model_cell import TICK_S, ModelCell, Replicas
from tests.simulation.sql.statements import Statement
from tests.simulation.sql.world import Connection, simulate

pytestmark = pytest.mark.plain
READ, NOTIFY = (Statement(kind, 1, "a", "a0").text for kind in ("read", "notify"))
LOCKINGS = [
    (["SELECT pg_advisory_lock(1)"], "SELECT pg_advisory_unlock_all()"),
    (["BEGIN", "SELECT pg_advisory_xact_lock(1)"], "COMMIT"),
    (["BEGIN", "LOCK TABLE a IN SHARE UPDATE EXCLUSIVE MODE"], "COMMIT"),
]


async def contend(seed: int) -> None:
    cell, numbers = ModelCell(chance := random.Random(seed), Replicas()), itertools.count(1)
    proxies = [Database(cell, b"key", 2, concurrent_writers=bool(seed % 2)) for _ in range(2)]
    (lock, unlock), seen = LOCKINGS[seed % len(LOCKINGS)], {}

    async def transact(proxy: Database, texts: list[str]) -> list:
        connection, answers = await Connection.open(proxy), []
        for text in texts:
            await asyncio.sleep(chance.choice([0, 0, 1, 5, 20]) * TICK_S)
            if connection.fatal() or (answer := await connection.ask(text)).error:
                break
            answers.append(answer)
        connection.close()
        assert not connection.fatal() or lock[-1] in texts, "a session without locks has ended"
        return answers

    async def work(proxy: Database) -> None:
        for _ in range(3):
            append = Statement("append", n := next(numbers), "a", "a0").text
            seen[n] = (await transact(proxy, [*lock, READ, append, unlock]))[len(lock) :]
            assert len(await transact(proxy, [Statement("append", n, "b", "b0").text, READ])) == 2

    await asyncio.gather(*map(work, proxies * 2))
    await work(proxies[0])
    written = cell.state["a0"]
    assert len(written) >= 3
    for at, n in enumerate(written):
        assert len(seen[n][0].rows[0][1].split()) == at, "a write has come between a holder's read and its write"


@pytest.mark.parametrize("seeds", [range(12), pytest.param(range(12, 200), marks=pytest.mark.long)])
def test_no_two_holders_of_a_lock_both_write(seeds):
    for seed in seeds:
        simulate(contend(seed))


@pytest.mark.parametrize("rule", [(owners, "lost_subjects"), (Ownership, "check_commit")])
def test_two_holders_write_without_either_check(monkeypatch, rule):
    monkeypatch.setattr(*rule, lambda *_: None)
    with pytest.raises(AssertionError, match="has come between"):
        test_no_two_holders_of_a_lock_both_write(range(100))


@pytest.mark.parametrize("ticks", range(8))
def test_a_listener_ends_if_another_proxy_notifies_after_it_has_begun(ticks):
    async def scenario():
        cell = ModelCell(random.Random(ticks), Replicas())
        listener, sender = [await Connection.open(Database(cell, b"key", 2)) for _ in range(2)]
        early = asyncio.create_task(sender.ask(NOTIFY))
        await asyncio.sleep(ticks * TICK_S)
        answers = await listener.ask("LISTEN seen"), await early, await sender.ask(NOTIFY)
        await asyncio.sleep(2)
        assert ([one.error for one in answers], listener.fatal()) == ([""] * 3, "57P01")
        sender.close()

    simulate(scenario())
