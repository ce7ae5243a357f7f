"""The client listener that the SPARE and PySyncObj members share, so that both pay the same cost for it.

All replies that become ready in one iteration of the event loop are sent in one write.
"""

import asyncio
import json
from collections.abc import Callable
from typing import Any, Protocol, cast

from benchmarks.replicated_logs.member_protocol import REFUSED, STATUS, MessageReader, encode

Acknowledge = Callable[[bool], None]


class LogMember(Protocol):
    """The interface through which the listener uses a member of a replicated log."""

    def append(self, payload: bytes, acknowledge: Acknowledge) -> None:
        """Propose `payload`. Later, call `acknowledge` in the event loop: with true if it was agreed, else with
        false.
        """
        ...

    def status(self) -> dict[str, Any]:
        """Return `is_leader`, and `counters` with the totals since the member started."""
        ...


class ClientConnection(asyncio.Protocol):
    """The member's side of one client connection."""

    def __init__(self, member: LogMember) -> None:
        self._member = member
        self._reader = MessageReader()
        self._replies: list[bytes] = []
        self._loop = asyncio.get_running_loop()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport does not subclass asyncio's.

    def data_received(self, data: bytes) -> None:
        """Answer status requests, and pass all other requests to the member."""
        for number, body in self._reader.feed(data):
            if number == STATUS:
                self._reply(encode(STATUS, json.dumps(self._member.status()).encode()))
            else:
                self._member.append(body, self._acknowledger(number))

    def _acknowledger(self, number: int) -> Acknowledge:
        return lambda is_agreed: self._reply(encode(number, b"" if is_agreed else REFUSED))

    def _reply(self, reply: bytes) -> None:
        if not self._replies:
            self._loop.call_soon(self._flush)
        self._replies.append(reply)

    def _flush(self) -> None:
        replies, self._replies = self._replies, []
        if not self._transport.is_closing():
            self._transport.write(b"".join(replies))


async def serve(member: LogMember, port: int) -> asyncio.Server:
    """Listen for clients on `port` of the loopback interface."""
    return await asyncio.get_running_loop().create_server(lambda: ClientConnection(member), "127.0.0.1", port)
