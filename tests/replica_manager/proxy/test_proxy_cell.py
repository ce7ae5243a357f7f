"""`spare proxy` in front of a real cell: a server is killed, and no HTTP client notices."""

import asyncio
import os
import signal
from collections import Counter
from collections.abc import Iterator

import pytest

from replica_manager.client.failover_client import FailoverClient
from replica_manager.client.framed_client import FramedClient
from replica_manager.protocol.addresses import Address
from replica_manager.protocol.requests import Outcome
from tests.replica_manager.proxy.web_cell import (
    Proxy,
    WebCell,
    browse,
    restarted_server,
    spare_proxy,
    web_cell,
)
from tests.tiers import long
from tests.waiting import eventually

pytestmark = pytest.mark.slow

BROWSERS = 20


@pytest.fixture
def cell() -> Iterator[WebCell]:
    with web_cell(rest="[timeouts]\ncrash_ms = 2000") as running:
        yield running


@pytest.fixture
def proxy(cell: WebCell) -> Iterator[Proxy]:
    with spare_proxy(cell.file, "--deadline-s", "30") as running:
        yield running


@pytest.fixture(scope="module")
def shared_cell() -> Iterator[WebCell]:
    """For the tests that harm no server."""
    with web_cell() as running:
        yield running


class Crowd:
    """Many browsers that send tokens all the time; half of them connect again for each."""

    def __init__(self, address: Address) -> None:
        """Talk to `address`."""
        self._address = address
        self.sent: list[bytes] = []
        self.failures: list[object] = []
        self.answered = 0
        self.is_over = False

    async def run(self) -> None:
        """Go on until `is_over`."""
        await asyncio.gather(*(self._browse(name) for name in range(BROWSERS)))

    async def _browse(self, name: int) -> None:
        number = 0
        while not self.is_over:
            async with browse(self._address) as browser:
                for _ in range(1 if name % 2 else 50):
                    number += 1
                    await self._send(browser.ask, b"b%d-%d" % (name, number))
                    if self.is_over:
                        break

    async def _send(self, ask: object, token: bytes) -> None:
        self.sent.append(token)
        try:
            status, body = await ask(b"POST", b"/" + token)  # type: ignore[operator]
            if status != 200 or not body.startswith(token + b" is token "):
                self.failures.append((token, status, body))
        except (OSError, EOFError, TimeoutError) as error:
            self.failures.append((token, repr(error)))
        self.answered += 1

    async def answer_more(self, count: int) -> None:
        """Wait until so many more are answered."""
        wanted = self.answered + count
        await eventually(lambda: self.answered >= wanted, "further replies")


async def tokens_of(address: Address) -> list[bytes]:
    async with browse(address) as browser:
        status, body = await browser.ask(b"GET", b"/")
        assert status == 200
        return body.split(b"\n")


async def kill_under_load(cell: WebCell, proxy: Proxy, victim: int, number: signal.Signals) -> Crowd:
    """Stop a server in the middle of many requests; return the crowd when it is served again."""
    crowd = Crowd(proxy.address)
    running = asyncio.create_task(crowd.run())
    await crowd.answer_more(300)
    os.kill(cell.manager_pid(victim), number)
    await crowd.answer_more(300)
    crowd.is_over = True
    await running
    assert crowd.failures == []
    return crowd


@pytest.mark.parametrize("victim", [0, long(1)])
def test_a_server_that_is_killed_under_load_is_noticed_by_no_client_and_nothing_is_executed_twice(
    cell: WebCell, proxy: Proxy, victim: int
) -> None:
    """Every token is there, once; the requests of that moment only take as long as the cell needs to continue."""

    async def scenario() -> None:
        crowd = await kill_under_load(cell, proxy, victim, signal.SIGKILL)
        counts = Counter(await tokens_of(proxy.address))
        assert counts == Counter(crowd.sent)
        assert set(counts.values()) == {1}

    asyncio.run(scenario())
    assert f"server {victim}: lost" in proxy.lines
    assert proxy.end() == 0
    assert "requests answered;" in proxy.lines.splitlines()[-1]
    assert "unavailable" not in proxy.lines


@pytest.mark.long
def test_both_servers_are_killed_in_turn_and_no_client_notices(cell: WebCell, proxy: Proxy) -> None:
    """As in a roll-out: the first one is back in the cell before the second one dies."""

    async def scenario() -> None:
        first = await kill_under_load(cell, proxy, 0, signal.SIGKILL)
        await eventually(lambda: cell.ask(1).get("f_prime") == 0, "server 0 has left")
        with restarted_server(cell, 0):
            await eventually(cell.serves, "server 0 is back")
            second = await kill_under_load(cell, proxy, 1, signal.SIGKILL)
            assert Counter(await tokens_of(proxy.address)) == Counter(first.sent) + Counter(second.sent)

    asyncio.run(scenario())


@pytest.mark.long
def test_a_server_that_is_frozen_under_load_is_noticed_by_no_client(cell: WebCell, proxy: Proxy) -> None:
    """Its sockets stay open: only its silence tells."""

    async def scenario() -> None:
        frozen = cell.manager_pid(0)
        try:
            crowd = await kill_under_load(cell, proxy, 0, signal.SIGSTOP)
        finally:
            os.kill(frozen, signal.SIGKILL)
        assert Counter(await tokens_of(proxy.address)) == Counter(crowd.sent)

    asyncio.run(scenario())


@pytest.mark.long
def test_a_cell_that_has_forgotten_all_ids_of_an_idle_proxy_serves_it_on() -> None:
    """Other clients have pushed them out, and the proxy's clients notice nothing."""

    async def burst(address: Address, name: bytes) -> None:
        async def one(number: int) -> None:
            async with browse(address) as browser:
                assert (await browser.ask(b"POST", b"/%s%d" % (name, number)))[0] == 200

        await asyncio.gather(*(one(number) for number in range(5)))

    async def scenario(proxy: Proxy, cell: WebCell) -> None:
        async with browse(proxy.address) as patient:
            assert (await patient.ask(b"POST", b"/first"))[0] == 200
            await burst(proxy.address, b"before")
            async with FailoverClient([cell.framed_address(0)]) as others:
                for _ in range(20):
                    await others.open_session()
            assert (await patient.ask(b"POST", b"/last"))[0] == 200
            await burst(proxy.address, b"after")
            tokens = await tokens_of(proxy.address)
        assert len(tokens) == len(set(tokens)) == 12

    with web_cell(clients_max=10) as cell, spare_proxy(cell.file) as proxy:
        asyncio.run(scenario(proxy, cell))


@pytest.mark.long
def test_a_cell_that_does_not_answer_gives_503_and_504_by_what_is_known(cell: WebCell) -> None:
    """Sent and silent is unknown; never sent is surely not executed."""

    async def scenario(proxy: Proxy) -> None:
        pids = [cell.manager_pid(server) for server in (0, 1)]
        async with browse(proxy.address) as browser:
            assert (await browser.ask(b"POST", b"/before"))[0] == 200
            for pid in pids:
                os.kill(pid, signal.SIGSTOP)
            status, body = await browser.ask(b"POST", b"/frozen")
            assert (status, b"may have been executed" in body) == (504, True)
            for pid in pids:
                os.kill(pid, signal.SIGKILL)
            await eventually(lambda: all(f"server {server}: lost" in proxy.lines for server in cell.servers))
            status, body = await browser.ask(b"POST", b"/dead")
            assert (status, b"not executed" in body) == (503, True)

    with spare_proxy(cell.file, "--deadline-s", "3") as proxy:
        asyncio.run(scenario(proxy))
        assert proxy.end() == 0
        assert "1 undecided" in proxy.lines


@pytest.mark.long
def test_the_client_library_survives_the_death_of_a_server(cell: WebCell) -> None:
    """It uses the framed protocol without a proxy, and every outcome that it got stays true."""

    async def scenario() -> None:
        async with FailoverClient([cell.framed_address(server) for server in (0, 1)]) as client:
            session = await client.open_session()
            for number in range(200):
                if number == 100:
                    os.kill(cell.manager_pid(1), signal.SIGKILL)
                outcome, reply = await session.request(post(b"t%d" % number))
                assert (outcome, reply.endswith(b"t%d is token %d" % (number, number + 1))) == (Outcome.ANSWERED, True)

    asyncio.run(scenario())


def test_both_paths_order_the_same_bytes(shared_cell: WebCell) -> None:
    """A page is the same from the proxy and from each server; what is no HTTP request is ordered by none."""

    async def scenario() -> None:
        earlier = [token for token in await tokens_of(shared_cell.http_address(0)) if token]
        async with browse(proxy.address) as browser:
            assert (await browser.ask(b"POST", b"/one"))[0] == 200
        pages = [
            await tokens_of(address)
            for address in (proxy.address, shared_cell.http_address(0), shared_cell.http_address(1))
        ]
        assert pages == [[*earlier, b"one"]] * 3
        connection = await FramedClient.connect(*shared_cell.framed_address(1))
        me = await connection.open_client()
        two = post(b"two")
        assert (await connection.request(me, 1, two + two))[0] is Outcome.MALFORMED
        assert (await connection.request(me, 1, two))[0] is Outcome.ANSWERED
        assert await tokens_of(proxy.address) == [*earlier, b"one", b"two"]
        connection.close()

    with spare_proxy(shared_cell.file) as proxy:
        asyncio.run(scenario())


def test_connections_in_a_row_share_one_client_id(shared_cell: WebCell) -> None:
    """An id is an entry of the agreed order; a client without keep-alive must not double that."""

    async def scenario() -> None:
        earlier = [token for token in await tokens_of(shared_cell.http_address(0)) if token]
        for number in range(30):
            async with browse(proxy.address) as browser:
                status, _ = await browser.ask(b"POST", b"/t%d" % number, b"Connection: close\r\n")
                assert status == 200
        assert len(await tokens_of(proxy.address)) == len(earlier) + 30

    with spare_proxy(shared_cell.file) as proxy:
        asyncio.run(scenario())
        assert proxy.end(signal.SIGINT) == 0
    assert "31 requests answered" in proxy.lines
    assert int(proxy.lines.rsplit(" client ids", 1)[0].rsplit(" ", 1)[1]) <= 3


def post(token: bytes) -> bytes:
    return b"POST /%s HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\n\r\n" % token
