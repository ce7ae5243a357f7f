"""The gateway's shell between a listener and the proxy's pool of client ids, in front of a scripted cell."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol import outside_messages as m
from images.services.gateway import GatewaySettings
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.requests import Outcome, Submission
from replica_manager.proxy.gateway.metrics import GatewayMetrics
from replica_manager.proxy.gateway.sender import Sender
from replica_manager.proxy.gateway.shell import Gateway
from replica_manager.proxy.http.port import OnDecided, ProxyPort

WRITE = b"POST /a HTTP/1.1\r\nHost: site\r\n\r\n"


def reply_of(status: m.Status) -> bytes:
    return http.canonical_reply(status.reply(), b"POST", 0, 1 << 20)


class Cell:
    """A `RequestSender` that answers polls itself, and leaves all other requests to the test."""

    def __init__(self) -> None:
        self.opened = self.polls = 0
        self.requests: asyncio.Queue[tuple[ClientId, bytes, OnDecided]] = asyncio.Queue()

    def open_client(self, on_opened: Callable[[ClientId | None], None]) -> None:
        self.opened += 1
        asyncio.get_running_loop().call_soon(on_opened, ClientId(b"%d" % self.opened))

    def submit(self, client: ClientId, payload: bytes, on_decided: OnDecided) -> None:
        message = m.decode_message(payload, lambda *_: True)
        if message is not None and message.kind == m.LIST:
            self.polls += 1
            listed = reply_of(m.Status(m.LISTED, body=m.pack(m.Listing())))
            asyncio.get_running_loop().call_soon(on_decided, Outcome.ANSWERED, listed)
        else:
            self.requests.put_nowait((client, payload, on_decided))

    def retire(self, client: ClientId) -> None:
        pass

    async def decide(self, outcome: Outcome, reply: bytes = b"") -> tuple[ClientId, bytes]:
        client, payload, on_decided = await self.requests.get()
        on_decided(outcome, reply)
        return client, payload


class Connection:
    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self.replies: asyncio.Queue[tuple[Outcome, bytes]] = asyncio.Queue()

    def send(self, payload: bytes) -> None:
        self._gateway.submit(self, Submission(ClientId(b"any"), 1, payload))

    def client_opened(self, token: int, client: ClientId | None) -> None:
        raise AssertionError("it has not asked for an id")

    def replied(self, client: ClientId, number: int, outcome: Outcome, reply: bytes) -> None:
        self.replies.put_nowait((outcome, reply))


def run(scenario: Callable[[Cell, Gateway], Awaitable[None]]) -> None:
    async def main() -> None:
        cell, settings, metrics = Cell(), GatewaySettings(name="site", signing_key=bytes(32)), GatewayMetrics()
        sender, port = Sender(settings, metrics, is_durable=True), ProxyPort(cell, asyncio.get_running_loop().call_soon)
        gateway = Gateway(settings, sender, metrics, port, lambda kind, line: None)
        with sender.running():
            async with asyncio.timeout(10):
                while not metrics.registry.get_sample_value("spare_gateway_up"):
                    await asyncio.sleep(0)
                await scenario(cell, gateway)
        gateway.close()
        assert (gateway.open_count, cell.requests.qsize()) == (0, 0)

    asyncio.run(main())


@pytest.mark.slow
def test_polls_and_connections_reuse_one_client_id() -> None:
    async def scenario(cell: Cell, gateway: Gateway) -> None:
        for _ in range(3):
            (connection := Connection(gateway)).send(WRITE)
            await cell.decide(Outcome.ANSWERED, b"reply")
            assert await connection.replies.get() == (Outcome.ANSWERED, b"reply")
            gateway.forget(connection)
        while cell.polls < 2:
            await asyncio.sleep(0.05)
        assert (cell.opened, sum(gateway.counts.values())) == (1, 3)

    run(scenario)


def test_a_connection_keeps_its_id_until_the_cell_evicts_it() -> None:
    async def scenario(cell: Cell, gateway: Gateway) -> None:
        connection, other = Connection(gateway), Connection(gateway)
        connection.send(WRITE)
        first, _ = await cell.decide(Outcome.UNDECIDED)
        other.send(WRITE)
        assert (await cell.decide(Outcome.VOID))[0] != first
        connection.send(WRITE)
        assert (await cell.decide(Outcome.UNKNOWN_CLIENT))[0] == first
        assert (await cell.decide(Outcome.ANSWERED, b"reply"))[0] != first
        assert [(await connection.replies.get())[0] for _ in range(2)] == [Outcome.UNDECIDED, Outcome.ANSWERED]

    run(scenario)


def test_a_parked_request_is_completed_after_its_client_has_gone() -> None:
    async def scenario(cell: Cell, gateway: Gateway) -> None:
        (connection := Connection(gateway)).send(WRITE)
        gateway.forget(connection)
        await cell.decide(Outcome.ANSWERED, reply_of(m.Status(m.PARKED, "a1")))
        claimed = m.Claimed(m.LOOKUP, m.pack(m.Call("GET", "https://unlisted.test/")))
        await cell.decide(Outcome.ANSWERED, reply_of(m.Status(m.CLAIMED, "a1", 0, m.pack(claimed))))
        _, payload = await cell.decide(Outcome.ANSWERED, reply_of(m.Status(m.ENDED, body=b"reply")))
        answer = m.unpack(m.Answer, m.decode_message(payload, lambda *_: True).answer)
        assert (answer.status, b"no rule" in answer.body, connection.replies.qsize()) == (503, True, 0)

    run(scenario)


def test_clients_cannot_reach_the_reserved_path() -> None:
    async def scenario(cell: Cell, gateway: Gateway) -> None:
        connection = Connection(gateway)
        for start in (m.MESSAGE_START, b"GET /.spare/outside?a HTTP/1.1\r\n"):
            connection.send(start + b"Host: site\r\n\r\n")
            gateway.send(start + b"Host: site\r\n\r\n", lambda *decided: connection.replies.put_nowait(decided))
        assert {(await connection.replies.get())[1][:12] for _ in range(4)} == {b"HTTP/1.1 403"}

    run(scenario)
