"""Listening sockets that stay open while a server restarts within its process: new clients wait in the backlog."""

import asyncio
import socket
from collections.abc import Callable

from replica_manager.protocol.addresses import Address

KEPT_S = 10.0
"""A restart that takes longer refuses clients, like a server that is down."""


class KeptSockets:
    """The sockets of one process."""

    def __init__(self) -> None:
        """Nothing listens."""
        self._sockets: dict[Address, socket.socket] = {}
        self._closing: asyncio.TimerHandle | None = None

    def take(self, address: Address, listen: Callable[[Address], socket.socket]) -> socket.socket:
        """Return a copy of the socket at `address`, for the caller to close; `listen` opens one if there is none."""
        self._cancel()
        if address not in self._sockets:
            self._sockets[address] = listen(address)
        return self._sockets[address].dup()

    def close_soon(self) -> None:
        """Close all unless one is taken again in time."""
        self._cancel()
        self._closing = asyncio.get_running_loop().call_later(KEPT_S, self.close)

    def close(self) -> None:
        """Close all."""
        self._cancel()
        while self._sockets:
            self._sockets.popitem()[1].close()

    def _cancel(self) -> None:
        if self._closing is not None:
            self._closing.cancel()
            self._closing = None


PUBLISH_VARIABLE = "SPARE_PUBLISH_FD"
"""Tells the process which of its file descriptors is the published listening socket."""
