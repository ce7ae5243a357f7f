"""Sends concurrent requests to the cell, each under a client id that no other request is using."""

import asyncio
from collections.abc import Callable

from replica_manager.intake.port import IntakePort
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.requests import Outcome, Submission

MarkFor = Callable[[bool], bytes]
"""Returns the mark of a checked request, given whether it only reads; empty if the request needs a signature."""
_REFUSED = b"HTTP/1.1 4"
"""Begins the reply of an image that does not accept a mark. No reply to an SQL or NFS request does."""


def no_mark(is_read: bool) -> bytes:
    """The `MarkFor` of a proxy that always signs."""
    return b""


class ClientPool:
    """Reuses client ids, because opening one costs a log entry. The caller limits the number of requests."""

    def __init__(self, port: IntakePort, mark_for: MarkFor = no_mark) -> None:
        self._port, self._mark_for, self._loop = port, mark_for, asyncio.get_running_loop()
        self._idle: list[_Client] = []

    def send(self, payload: bytes) -> asyncio.Future[tuple[Outcome, bytes]]:
        """Submit a request once. The result is its outcome and its reply."""
        answer: asyncio.Future[tuple[Outcome, bytes]] = self._loop.create_future()
        client = self._idle.pop() if self._idle else _Client(self._port, self._idle)
        client.send(payload, answer)
        return answer

    async def send_checked(self, encode: Callable[[], bytes], *, is_read: bool) -> tuple[Outcome, bytes] | None:
        """Like `send`, for a request without signatures. Return None if it has had no effect, and must be signed."""
        if not (mark := self._mark_for(is_read)):
            return None
        outcome, reply = answer = await self.send(mark + encode())
        return None if outcome is Outcome.MALFORMED or reply[: len(_REFUSED)] == _REFUSED else answer


class _Client:
    """One client id of the cell, which has one request at a time."""

    def __init__(self, port: IntakePort, idle: list[_Client]) -> None:
        self._port, self._idle = port, idle
        self._id: ClientId | None = None
        self._number = 0

    def send(self, payload: bytes, answer: asyncio.Future[tuple[Outcome, bytes]]) -> None:
        self._payload, self._answer = payload, answer
        if self._id is None:
            self._port.open_client(self, 0)
        else:
            self.client_opened(0, self._id)

    def client_opened(self, token: int, client: ClientId | None) -> None:
        self._id, self._number = client, self._number + 1
        if client is None:
            self.replied(ClientId(b""), 0, Outcome.UNAVAILABLE, b"")
        else:
            self._port.submit(self, Submission(client, self._number, self._payload))

    def replied(self, client: ClientId, number: int, outcome: Outcome, reply: bytes) -> None:
        if outcome is Outcome.UNKNOWN_CLIENT:
            self._id = None
        self._payload = b""
        self._idle.append(self)
        if not self._answer.done():
            self._answer.set_result((outcome, reply))
