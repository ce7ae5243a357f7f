"""A proxy that is asked to stop delivers the outstanding replies, and exits in any case."""

import asyncio
import socket

import pytest

from replica_manager.protocol.framed_messages import TAKES_STREAMS, ClientOpened, OpenClient, Reply, ToServer, encode
from replica_manager.protocol.identifiers import CLIENT_ID_BYTES
from replica_manager.protocol.requests import Outcome
from replica_manager.proxy import listeners as front
from replica_manager.proxy.server import FailoverProxy, ProxySettings
from replica_manager.system import event_loop
from tests.replica_manager.client.false_server import FalseServer, Peer

TIMEOUT_S = 60.0
GET = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"
PAGE_BYTES = 20_000_000
"""Far more than the system's own buffers take."""
PAGE = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % PAGE_BYTES + bytes(PAGE_BYTES)


class SlowCell:
    """Executes a request at once, and answers it when it is told to."""

    def __init__(self) -> None:
        """Execute nothing yet."""
        self.is_executing, self.may_answer = asyncio.Event(), asyncio.Event()

    async def __call__(self, peer: Peer, message: ToServer) -> None:
        """Answer."""
        if isinstance(message, OpenClient):
            peer.send(encode(ClientOpened(message.token, message.token.to_bytes(CLIENT_ID_BYTES))))
            return
        if message == TAKES_STREAMS:
            peer.send(encode(Reply(message.client, 0, Outcome.MALFORMED, b"")))
            return
        self.is_executing.set()
        await self.may_answer.wait()
        peer.send(encode(Reply(message.client, message.number, Outcome.ANSWERED, PAGE)))


async def stop_under_way(*, is_answered: bool) -> bytes:
    """Stop a proxy in the middle of a request; return what its client reads until the connection ends."""
    cell = SlowCell()
    server, listening, is_listening = FalseServer(cell), socket.socket(), asyncio.Event()
    listening.bind(("127.0.0.1", 0))

    def tell(line: str) -> None:
        if line.startswith("listening"):
            is_listening.set()

    proxy = FailoverProxy(ProxySettings([await server.open()], 10_000), tell)
    assert not proxy.listener.connections
    async with asyncio.timeout(TIMEOUT_S):
        serving = asyncio.create_task(proxy.serve(listening))
        await is_listening.wait()
        address = listening.getsockname()
        (idle, idle_writer), (reader, writer) = [await asyncio.open_connection(*address) for _ in range(2)]
        writer.write(GET)
        await cell.is_executing.wait()
        assert proxy.listener.connections
        proxy.stop()
        assert await idle.read() == b""
        if is_answered:
            cell.may_answer.set()
        reply = await reader.read()
        await serving
        for one in (idle_writer, writer):
            one.close()
        await server.close()
    return reply


def test_a_proxy_that_stops_gives_the_whole_reply_to_a_request_in_progress() -> None:
    """If the request were executed and its client cut off, the client could not know whether to retry."""
    assert event_loop.run(stop_under_way(is_answered=True)) == PAGE


def test_a_proxy_that_stops_does_not_wait_forever(monkeypatch: pytest.MonkeyPatch) -> None:
    """The cell may stand still."""
    monkeypatch.setattr(front, "DRAIN_S", 0.1)
    assert event_loop.run(stop_under_way(is_answered=False)) == b""
