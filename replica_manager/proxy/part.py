"""The interface between the proxy's process and its parts. `listeners.PARTS` lists the parts."""

import asyncio
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, Protocol

from replica_manager.intake.front_door import FrontDoor
from replica_manager.intake.http_shared import RequestObserver
from replica_manager.intake.port import IntakePort
from replica_manager.protocol.requests import Outcome
from replica_manager.proxy.client_pool import MarkFor, no_mark


class CountingPort(IntakePort, Protocol):
    """An `IntakePort` that counts its requests."""

    counts: dict[Outcome, int]
    """The number of finished requests, by outcome."""

    @property
    def open_count(self) -> int:
        """The number of pending requests."""


class Listener(Protocol):
    """The connections of one listening socket."""

    def connection(self) -> asyncio.BaseProtocol:
        """Return the protocol for a new connection."""

    def sweep(self) -> None:
        """Abort the connections that have timed out."""

    def close(self) -> None:
        """Abort all connections."""


class Endpoint(NamedTuple):
    """Where a part accepts clients."""

    listener: Listener
    listening: socket.socket
    clients: str
    """Completes the log line "listening for ... on ADDRESS"."""


@dataclass(frozen=True, slots=True)
class Context:
    """What the process gives to a part."""

    port: CountingPort
    """Leads straight to the cell."""
    entrance: CountingPort
    """Leads to the cell through the earlier parts that intercept requests."""
    door: FrontDoor
    request_bytes_max: int
    connections_max: int
    """For this part alone."""
    observer: RequestObserver | None
    log: Callable[[str, str], None]
    """Takes a kind, by which it limits the rate, and a line."""
    fail: Callable[[str], None]
    """Ends the process with this reason."""
    mark_for: MarkFor = no_mark
    """For a part whose requests go to `port`, and that has the front key."""
    cell_id: Callable[[], bytes] = bytes
    """With untrusted hosts, returns the id of the cell that gets the requests now."""
    cell_run: Callable[[], int] = int
    """With untrusted hosts, returns a number that rises before the first reply of servers that have all restarted."""

    def on_rejected(self, reason: str) -> None:
        """Log that a client was refused."""
        self.log("rejected", f"a client was refused: {reason}")


class Part:
    """One job of a proxy, in any mode. A subclass takes its settings and a `Context`, and overrides what it needs.

    The process calls `confine` before the first connection. To stop, it calls `finish`, waits for a limited time until
    no part `is_busy`, and calls `close`. After a failure, it calls only `close`.
    """

    endpoint: Endpoint | None = None
    """The process listens there, and sweeps and closes the listener."""
    entrance: CountingPort | None = None
    """Set by a part that intercepts the requests of later parts."""
    drops_privileges = False
    """Whether files may be unreadable after `confine`."""
    has_short_connections = False
    """Whether an open connection shows that the load balancer still uses this proxy; see `--drain-s`."""

    @property
    def connection_count(self) -> int:
        """The connections that `/metrics` and `/healthz` report."""
        return 0

    @property
    def is_busy(self) -> bool:
        """Whether closing now would interrupt work."""
        return False

    @property
    def problem(self) -> str:
        """Why `/healthz` must fail although the cell can be reached; usually empty."""
        return ""

    async def work(self) -> None:
        """Runs while the proxy serves, until it is cancelled. An exception ends the process."""

    def confine(self, reread: Sequence[Path]) -> None:
        """Restrict the process. It would read the files in `reread` again if they changed."""

    def on_rolled_back(self) -> None:
        """Forget what earlier replies have shown: a standby that may lack it has taken over."""

    def finish(self) -> None:
        """Complete the work that has begun, and take no more."""

    def close(self) -> None:
        """Stop at once."""
