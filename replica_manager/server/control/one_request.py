"""Lets a server act as a client of its own cell."""

import asyncio

from replica_manager.intake.port import IntakePort
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.requests import Outcome

OPEN_TIMEOUT_S = 30.0


class OneRequest:
    """A `ReplySink` for one client registration and one request."""

    def __init__(self) -> None:
        """Create the futures in the running event loop."""
        loop = asyncio.get_running_loop()
        self.opened: asyncio.Future[ClientId | None] = loop.create_future()
        self.answered: asyncio.Future[tuple[Outcome, bytes]] = loop.create_future()

    def client_opened(self, token: int, client: ClientId | None) -> None:
        if not self.opened.done():
            self.opened.set_result(client)

    def replied(self, client: ClientId, number: int, outcome: Outcome, reply: bytes) -> None:
        if not self.answered.done():
            self.answered.set_result((outcome, reply))


async def open_client(port: IntakePort) -> ClientId | None:
    """Return a new client id, or None if the cell issues none in time."""
    sink = OneRequest()
    port.open_client(sink, 0)
    await asyncio.wait([sink.opened], timeout=OPEN_TIMEOUT_S)
    return sink.opened.result() if sink.opened.done() else None
