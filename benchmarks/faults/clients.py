"""Blocking clients for code without an event loop: one connection per server, one request at a time."""

import asyncio
from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import NamedTuple, Self

from benchmarks.harness.cell import MeasuredCell
from benchmarks.harness.environment import now_us
from benchmarks.harness.load.results import RequestFailed
from benchmarks.harness.load.thread import LoadThread, Phases
from replica_manager.client.framed_client import CellUnavailable, ConnectionLost, FramedClient
from replica_manager.protocol.addresses import Address
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.requests import Outcome

TIMEOUT_S = 120.0


class Answer(NamedTuple):
    """A reply and its timing."""

    reply: bytes
    sent_us: int
    """Wall-clock time in microseconds since 1970. On one machine, this is also the clock of the servers' events."""
    replied_us: int

    @property
    def latency_ms(self) -> float:
        """The time from sending the request to receiving the reply."""
        return (self.replied_us - self.sent_us) / 1000


@dataclass(slots=True)
class _Line:
    connection: FramedClient
    client: ClientId
    number: int = 0
    """The number of the latest request."""


class Pending:
    """A request in flight."""

    def __init__(self, future: Future[Answer]) -> None:
        self._future = future

    def result(self, timeout_s: float = TIMEOUT_S) -> Answer:
        """Wait for the reply.

        Raises:
            RequestFailed: no reply arrived in time, or the request failed.
        """
        try:
            return self._future.result(timeout_s)
        except TimeoutError as error:
            raise RequestFailed(f"no reply within {timeout_s:.0f} s") from error


class CellClients:
    """One client for each server, in the clients' network. Use it as a context manager."""

    def __init__(self, cell: MeasuredCell) -> None:
        """Prepare; entering the `with` block opens the connections."""
        self._cell = cell
        self._thread = LoadThread(self._keep_lines, cell.clients_namespace)
        self._lines: dict[int, _Line] = {}

    def __enter__(self) -> Self:
        self._thread.start()
        for server, address in enumerate(self._cell.client_addresses):
            self._lines[server] = self._open(address)
        return self

    def __exit__(self, *_: object) -> None:
        self._thread.stop(TIMEOUT_S)

    def ask(self, server: int, payload: bytes, timeout_s: float = TIMEOUT_S) -> Answer:
        """Send one request and wait for its reply.

        Raises:
            RequestFailed: no reply arrived in time, or the request failed.
        """
        return self.begin(server, payload).result(timeout_s)

    def ask_all(self, server: int, payloads: Sequence[bytes]) -> None:
        """Send requests one after another."""
        for payload in payloads:
            self.ask(server, payload)

    def begin(self, server: int, payload: bytes) -> Pending:
        """Send one request without waiting for its reply."""
        line = self._lines[server]
        line.number += 1
        return Pending(self._thread.submit(_ask(line, line.number, payload)))

    def _open(self, address: Address) -> _Line:
        try:
            return self._thread.call(_open(address))
        except (OSError, ConnectionLost, CellUnavailable) as error:
            raise RequestFailed(f"{address.host}:{address.port} issued no client id: {error or 'no answer'}") from error

    async def _keep_lines(self, phases: Phases) -> None:
        await phases.stopping.wait()
        for line in self._lines.values():
            line.connection.close()
        await asyncio.sleep(0)  # the transports close in the next iteration of the loop


async def _open(address: Address) -> _Line:
    connection = await FramedClient.connect(address.host, address.port)
    try:
        return _Line(connection, await connection.open_client())
    except BaseException:
        connection.close()
        raise


async def _ask(line: _Line, number: int, payload: bytes) -> Answer:
    sent_us = now_us()
    try:
        outcome, reply = await line.connection.request(line.client, number, payload)
    except ConnectionLost as error:
        raise RequestFailed(f"request {number} was not answered: {error}") from error
    replied_us = now_us()
    if outcome is not Outcome.ANSWERED:
        raise RequestFailed(f"request {number} was not answered: {outcome.name.lower()}")
    return Answer(reply, sent_us, replied_us)
