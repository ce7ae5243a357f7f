"""A scripted server of the framed protocol on a real socket: correct, silent, or hostile."""

import asyncio
from collections.abc import Awaitable, Callable

from replica_manager.protocol.addresses import Address
from replica_manager.protocol.framed_messages import (
    IS_RUNNING,
    ClientOpened,
    FrameSplitter,
    ListServers,
    OpenClient,
    Reply,
    Request,
    ServerList,
    ToServer,
    decode_to_server,
    encode,
)
from replica_manager.protocol.identifiers import CLIENT_ID_BYTES
from replica_manager.protocol.requests import Outcome
from replica_manager.system.event_loop import close_server

FRAME_BYTES_MAX = 1 << 20
Behaviour = Callable[["Peer", ToServer], Awaitable[None]]


class Peer:
    """One connection of a client."""

    def __init__(self, writer: asyncio.StreamWriter) -> None:
        """Answer through `writer`."""
        self.writer = writer

    def send(self, data: bytes) -> None:
        """Send anything."""
        self.writer.write(data)

    def hang_up(self) -> None:
        """End the connection."""
        self.writer.close()


class FalseServer:
    """Listens on loopback; `behaviour` gets every message except the questions `ListServers` and `IS_RUNNING`."""

    def __init__(self, behaviour: Behaviour) -> None:
        """Behave like this."""
        self.behaviour = behaviour
        self.connections = 0
        self.questions = 0
        self.listed: dict[int, Address] | None = None
        """The reply to `ListServers`. With None the connection is closed, as release 0.1.0 does."""
        self.ignores_questions = False
        """Whether `ListServers` gets no reply and the connection stays open, as with a lost host."""
        self.taken: list[ToServer] = []
        self._tasks: set[asyncio.Task[None]] = set()

    async def open(self) -> Address:
        """Listen; return where."""
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        return Address(*self._server.sockets[0].getsockname()[:2])

    async def close(self) -> None:
        """Listen no more; end all connections."""
        await close_server(self._server)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        self.connections += 1
        splitter, peer = FrameSplitter(FRAME_BYTES_MAX), Peer(writer)
        try:
            while data := await reader.read(65536):
                for body in splitter.feed(data):
                    message = decode_to_server(body)
                    if isinstance(message, ListServers):
                        self.questions += 1
                        if self.ignores_questions:
                            continue
                        if self.listed is None:
                            return
                        peer.send(encode(ServerList(self.listed)))
                        continue
                    if isinstance(message, Request) and message.client == IS_RUNNING:
                        continue  # A client asks this about any request whose reply is late.
                    self.taken.append(message)
                    await self.behaviour(peer, message)
        except ConnectionError:
            pass  # the client hung up, which is what it should do
        finally:
            self._tasks.discard(task)
            writer.close()


class Honest:
    """Issues ids, executes each request once, answers with its number of bytes as an HTTP page."""

    def __init__(self) -> None:
        """Execute nothing yet."""
        self.executed: list[tuple[bytes, int]] = []
        self._issued = 0

    async def __call__(self, peer: Peer, message: ToServer) -> None:
        """Answer."""
        if isinstance(message, OpenClient):
            self._issued += 1
            peer.send(encode(ClientOpened(message.token, self._issued.to_bytes(CLIENT_ID_BYTES))))
            return
        if (message.client, message.number) not in self.executed:
            self.executed.append((message.client, message.number))
        body = b"%d bytes" % len(message.payload)
        page = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(body) + body
        peer.send(encode(Reply(message.client, message.number, Outcome.ANSWERED, page)))


async def never(_peer: Peer, _message: ToServer) -> None:
    """Read and say nothing."""
