"""Users of a cell that speaks the framed protocol: each has a client id and sends one request after another."""

import asyncio
import threading
from collections.abc import Coroutine, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from replica_manager.client.framed_client import FramedClient
from replica_manager.deploy.machine.network import namespaces
from replica_manager.protocol.addresses import parse_address
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.requests import Outcome
from tests.vm.vm_cell import OperatedCell
from tests.waiting import TIMEOUT_S

Answer = tuple[Outcome, bytes]


class FramedUsers:
    """An event loop on the clients' network with a connection to every server."""

    def __init__(self, cell: OperatedCell) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(
            target=lambda: namespaces.call_in(cell.clients_namespace, self._loop.run_forever), name="framed-users"
        )
        self._thread.start()
        addresses = {server.id: parse_address(server.public_address) for server in cell.config.server}
        self._connections = {
            server: self.run(FramedClient.connect(address.host, address.port)) for server, address in addresses.items()
        }

    def run[Result](self, work: Coroutine[Any, Any, Result]) -> Result:
        """Run `work` to its end."""
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(TIMEOUT_S)

    def enter(self, server: int) -> User:
        """Return a new user of a server."""
        connection = self._connections[server]
        return User(self, connection, server, self.run(connection.open_client()))

    def start(self, work: Coroutine[Any, Any, Answer]) -> Future[Answer]:
        """Run `work` in the background."""
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    def close(self) -> None:
        """Close the connections. Requests that are still waiting fail."""
        for connection in self._connections.values():
            self._loop.call_soon_threadsafe(connection.close)
        self.run(_let_others_run())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(TIMEOUT_S)
        self._loop.close()


async def _let_others_run() -> None:
    """Return when everything else has ended: connections, and the requests that waited on them."""
    others = asyncio.all_tasks() - {asyncio.current_task()}
    await asyncio.sleep(0)
    await asyncio.gather(*others, return_exceptions=True)


@dataclass
class User:
    """One client id."""

    users: FramedUsers
    connection: FramedClient
    server: int
    client: ClientId
    number: int = 0

    def send(self, payload: bytes) -> Future[Answer]:
        """Send the next request without waiting for its reply."""
        self.number += 1
        return self.users.start(self.connection.request(self.client, self.number, payload))

    def ask(self, payload: bytes) -> bytes:
        """Send the next request and return the reply."""
        outcome, reply = self.send(payload).result(TIMEOUT_S)
        assert outcome is Outcome.ANSWERED
        return reply


@contextmanager
def framed_users(cell: OperatedCell) -> Iterator[FramedUsers]:
    """Yield the users of `cell`."""
    users = FramedUsers(cell)
    try:
        yield users
    finally:
        users.close()
