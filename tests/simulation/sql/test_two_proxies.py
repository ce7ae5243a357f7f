"""The clients of two proxies use the same lock and the same channel (C12)."""

import asyncio
import itertools
import random

import pytest

from exec_wrapper.protocol.sql import owners
from exec_wrapper.protocol.sql.wire import SqlError
from replica_manager.proxy.postgresql.database import Database
from replica_manager.proxy.postgresql.limits import DEFAULT_LIMITS, Limits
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
    limits = Limits(handover_checks=0)  # The data must be safe however slow the former owner is.
    proxies = [Database(cell, b"key", 2, concurrent_writers=bool(seed % 2), limits=limits) for _ in range(2)]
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


async def hold_in_turns(seed: int) -> None:
    cell, holders = ModelCell(chance := random.Random(seed), Replicas()), []
    cell.delays_s = [TICK_S]
    proxies = [Database(cell, b"key", 60, concurrent_writers=bool(seed % 2)) for _ in range(2)]

    async def hold(proxy: Database, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        connection = await Connection.open(proxy)
        for text in LOCKINGS[seed % len(LOCKINGS)][0]:
            if (await connection.ask(text)).error or connection.fatal():
                return
        assert all(one.fatal() for one in holders), "two clients hold one lock"
        holders.append(connection)

    await asyncio.gather(*(hold(proxy, chance.uniform(0, 4)) for proxy in proxies))
    survivor = next(index for index, one in enumerate(proxies) if one._cell.ownership.terms[owners.LOCKS])
    await hold(proxies[1 - survivor], chance.uniform(0, 2))
    assert not holders[-1].fatal()
    holders[-1].close()


def test_a_holder_has_ended_before_another_proxy_grants_its_lock():
    for seed in range(24):
        simulate(hold_in_turns(seed))


def test_a_session_that_is_ended_does_not_begin_the_wait_anew():
    async def scenario():
        cell, lock = ModelCell(random.Random(1), Replicas()), LOCKINGS[0][0][0]
        cell.delays_s = [TICK_S]
        former, proxy = (Database(cell, b"key", 60) for _ in range(2))
        await (await Connection.open(former)).ask(lock)
        first = asyncio.create_task((await Connection.open(proxy)).ask(lock))
        await asyncio.sleep(2)
        next(iter(proxy._clients.values())).end(SqlError("25P03", "idle"))
        await first
        later = await Connection.open(proxy)
        assert not (await asyncio.wait_for(later.ask(lock), 2)).error
        assert not later.fatal()
        later.close()

    simulate(scenario())


def test_two_clients_hold_one_lock_if_a_new_owner_does_not_wait(monkeypatch):
    monkeypatch.setattr(DEFAULT_LIMITS, "handover_checks", 0)
    with pytest.raises(AssertionError, match="two clients hold"):
        test_a_holder_has_ended_before_another_proxy_grants_its_lock()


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
