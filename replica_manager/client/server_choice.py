"""Chooses the server for each attempt: the client stays with one server until that server fails it. No I/O.

The client stays connected to all servers, so that a failover needs no new connection. It reconnects with randomized
exponential back-off, so that the clients of a crashed server do not all return at once.
"""

import random
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum

from replica_manager.client.failover_values import Action, Connect, FailoverSettings, HangUp, Noted


class Line(Enum):
    """State of the connection to a server."""

    DOWN = 0
    CONNECTING = 1
    UP = 2


@dataclass(slots=True)
class _Server:
    """The client's view of one server."""

    due_ms: float
    """In `DOWN`, when to reconnect. In `CONNECTING`, when the attempt times out."""
    line: Line = Line.DOWN
    failures: int = 0
    """The number of consecutive connections that failed or closed before any message arrived."""
    asked_ms: float | None = None
    """When the oldest request since the server's last message was sent; `None` if there is none."""
    blamed_ms: float = float("-inf")
    """When the server last refused a request, timed out or lost its connection."""


class ServerChoice:
    """Tracks one client's connections to a cell's servers, and which server it prefers."""

    def __init__(self, count: int, settings: FailoverSettings, generator: random.Random, now_ms: float) -> None:
        """Start with `count` disconnected servers. The preferred one is random, which spreads clients across
        servers.
        """
        self._settings = settings
        self._generator = generator
        self._servers = [_Server(now_ms) for _ in range(count)]
        self._preferred = generator.randrange(count)

    # -- choosing ----------------------------------------------------------------------------------------------

    @property
    def preferred(self) -> int:
        """The server that receives all requests until it fails one."""
        return self._preferred

    def pick(self, avoid: int | None = None) -> int | None:
        """Return a connected server, preferably not `avoid`, or `None` if no server is connected."""
        up = [number for number, server in enumerate(self._servers) if server.line is Line.UP]
        if self._preferred in up and self._preferred != avoid:
            return self._preferred
        others = [number for number in up if number != avoid] or up
        if not others:
            return None
        # Choose the server whose last failure is oldest. Break ties in round-robin order from the preferred server.
        count = len(self._servers)
        return min(others, key=lambda one: (self._servers[one].blamed_ms, (one - self._preferred) % count))

    def settle(self) -> Iterator[Action]:
        """Switch to a connected server if the preferred one is not connected."""
        if self._servers[self._preferred].line is not Line.UP and (other := self.pick()) is not None:
            yield from self._move(other)

    def blame(self, number: int, now_ms: float) -> Iterator[Action]:
        """Record that server `number` failed a request, and prefer another server if one is connected."""
        self._servers[number].blamed_ms = now_ms
        if number == self._preferred and (other := self.pick(avoid=number)) not in (None, number):
            assert other is not None
            yield from self._move(other)

    def _move(self, other: int) -> Iterator[Action]:
        former, self._preferred = self._preferred, other
        yield Noted("moved", other, f"instead of server {former}")

    def is_up(self, number: int) -> bool:
        """Return whether a server is connected."""
        return self._servers[number].line is Line.UP

    def is_connecting(self, number: int) -> bool:
        """Return whether a connection to a server is being opened."""
        return self._servers[number].line is Line.CONNECTING

    # -- connection events -------------------------------------------------------------------------------------

    def note_connected(self, number: int) -> Iterator[Action]:
        """Record that the connection has opened."""
        server = self._servers[number]
        server.line, server.asked_ms = Line.UP, None
        yield Noted("connected", number, "")
        yield from self.settle()

    def note_asked(self, number: int, now_ms: float) -> None:
        """Record that a message was sent to which the server must respond."""
        server = self._servers[number]
        server.asked_ms = now_ms if server.asked_ms is None else server.asked_ms

    def note_heard(self, number: int) -> None:
        """Record that the server has sent a valid message."""
        server = self._servers[number]
        server.asked_ms, server.failures = None, 0

    def is_silent(self, number: int, now_ms: float) -> bool:
        """Return whether the server has owed a response for `hangup_ms`, so that the connection may be dead."""
        asked_ms = self._servers[number].asked_ms
        return asked_ms is not None and now_ms - asked_ms >= self._settings.hangup_ms

    def note_lost(self, number: int, now_ms: float) -> Iterator[Action]:
        """Record that the connection has closed or could not be opened, and schedule a reconnection."""
        server = self._servers[number]
        server.line, server.blamed_ms = Line.DOWN, now_ms
        server.due_ms = now_ms + self.pause_ms(server.failures)
        server.failures += 1
        yield from self.settle()

    def pause_ms(self, failures: int) -> float:
        """Return a random back-off delay that doubles with each failure, up to `backoff_ms_max`."""
        longest = min(self._settings.backoff_ms_max, self._settings.backoff_ms << min(failures, 20))
        return self._generator.uniform(longest / 2, longest)

    # -- time --------------------------------------------------------------------------------------------------

    @property
    def due_ms(self) -> float:
        """When `on_timer` must be called next."""
        return min((one.due_ms for one in self._servers if one.line is not Line.UP), default=float("inf"))

    def on_timer(self, now_ms: float) -> Iterator[Action]:
        """Start the connections that are due, and abort those that have timed out."""
        for number, server in enumerate(self._servers):
            if server.line is Line.UP or server.due_ms > now_ms:
                continue
            if server.line is Line.CONNECTING:
                yield HangUp(number)
                yield Noted(
                    "unreachable", number, f"the connection attempt timed out after {self._settings.connect_ms} ms"
                )
                yield from self.note_lost(number, now_ms)
            else:
                server.line, server.due_ms = Line.CONNECTING, now_ms + self._settings.connect_ms
                yield Connect(number)
