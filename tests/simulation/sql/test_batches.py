"""Queries share requests however slow the cell is, and slow queries do not (C13)."""

import asyncio
import random

import pytest

from exec_wrapper.protocol.sql import requests
from replica_manager.proxy.postgresql.batches import Batches
from replica_manager.proxy.postgresql.database import Database
from tests.agreement.pbft.removed_rules import edit
from tests.simulation.sql.model_cell import TICK_S, ModelCell, Replicas
from tests.simulation.sql.statements import Statement
from tests.simulation.sql.world import Connection, simulate

pytestmark = pytest.mark.plain
QUICK = Statement("read", 1, "a", "a0").text


def sleep(ms: int) -> str:
    return Statement("slow", key=ms).text


class Clients(ModelCell):
    """A cell with eight clients, which records its requests."""

    async def connect(self) -> Clients:
        database, self.requests, self.delays_s = Database(self, b"key", 2), [], [TICK_S, TICK_S, 2 * TICK_S]
        self.connections = [await Connection.open(database) for _ in range(8)]
        return self

    def answer(self, request):
        self.requests.append(request)
        return super().answer(request)

    async def run(self, texts: list[str], count: int) -> list[requests.Request]:
        """Each client repeats one of the texts. Return the requests that this has taken."""

        async def repeat(connection: Connection, text: str) -> None:
            for _ in range(count):
                assert not (await connection.ask(text)).error

        self.requests = []
        await asyncio.gather(*map(repeat, self.connections, texts, strict=False))
        return self.requests

    def close(self) -> None:
        for connection in self.connections:
            connection.close()


def in_cell(latency_s: float, scenario, seed: int = 1) -> None:
    async def run():
        await scenario(cell := await Clients(random.Random(seed), Replicas(latency_s=latency_s)).connect())
        cell.close()

    simulate(run())


def batched(sent: list[requests.Request]) -> bytes:
    return b"".join(request.tail for request in sent if request.action == requests.BATCH)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("latency_s", [0, 0.04, 0.1, 0.2, 0.6])
def test_eight_clients_need_few_requests_at_any_latency(latency_s, seed):
    async def scenario(cell):
        assert len(await cell.run([QUICK] * 8, 50)) <= 0.3 * 8 * 50

    in_cell(latency_s, scenario, seed)


def test_without_pings_a_slow_cell_gets_a_request_for_each_query(monkeypatch):
    edit(Batches._was_quick, "excess_s < self._latency_s", "excess_s < 0")(monkeypatch)

    async def scenario(cell):
        assert len(await cell.run([QUICK] * 8, 50)) >= 8 * 50

    in_cell(0.2, scenario)


@pytest.mark.parametrize(("latency_s", "slow_ms"), [(0, 100), (0.2, 250), (5, 100)])
def test_a_slow_query_joins_no_batch(latency_s, slow_ms):
    async def scenario(cell):
        sent = await cell.run([QUICK] * 5 + [sleep(slow_ms)] * 3, 20)
        assert b"pg_sleep" not in batched(sent)
        assert bool(batched(sent)) == (latency_s < 1)

    in_cell(latency_s, scenario)


def test_a_query_that_has_become_slow_leaves_the_batches_and_can_be_canceled_in_the_replicas():
    async def scenario(cell):
        assert b"pg_sleep" in batched(await cell.run([sleep(1)] * 8, 10))
        await cell.run([sleep(500)] * 8, 1)
        running = [asyncio.create_task(one.ask(sleep(5000))) for one in cell.connections]
        cell.requests = []
        await asyncio.sleep(1)
        cell.connections[0].cancel()
        assert [answer.error for answer in await asyncio.gather(*running)] == ["57014"] + [""] * 7
        assert not batched(cell.requests)
        assert requests.CANCEL in [request.action for request in cell.requests]

    in_cell(0.2, scenario)


@pytest.mark.parametrize("pause_s", [0, 60])
def test_the_latency_of_the_past_excuses_no_slow_query(pause_s):
    async def scenario(cell):
        await cell.run([QUICK] * 8, 10)
        cell.replicas = Replicas()
        await (asyncio.sleep(pause_s) if pause_s else cell.run([QUICK] * 8, 150))
        assert not batched(await cell.run([sleep(300)] * 8, 10))

    in_cell(0.6, scenario)


def test_a_quick_cell_gets_no_pings():
    async def scenario(cell):
        assert requests.VERIFIER not in [request.action for request in await cell.run([QUICK] * 8, 100)]

    in_cell(0, scenario)
