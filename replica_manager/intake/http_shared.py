"""What the connections of one HTTP listener share."""

from collections import deque
from collections.abc import Callable
from typing import Protocol

from replica_manager.intake.forwarding import Origin
from replica_manager.intake.front_door import ClientListener, Connection, FrontDoor
from replica_manager.intake.port import IntakePort
from replica_manager.intake.stream_visits import StreamVisits
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.requests import Outcome

IDLE_CLIENTS_MAX = 1024
"""The limit on ids that are kept for reuse after a burst of connections."""


class RequestObserver(Protocol):
    """Is told of each request of a listener, for an access log and metrics."""

    def on_begun(self, request: bytes) -> None:
        """It is the turn of a complete request. `on_ended` follows, with the same object."""

    def on_tagged(self, request: bytes, tagged: bytes) -> None:
        """Another object takes the place of a request that has begun."""

    def on_ended(self, origin: Origin, request: bytes | None, reply: bytes | None, outcome: Outcome | None) -> None:
        """A request is over, or the first piece of its streamed reply has come.

        `request` is None if it was refused before it was complete, `reply` if the client has gone, and `outcome` if the
        cell has not given one.
        """


class HttpShared[ConnectionT: Connection](ClientListener[ConnectionT]):
    """The part of a listener that its connections use."""

    is_finishing = False
    """Whether the listener is shutting down and accepts no more requests."""

    def __init__(
        self,
        port: IntakePort,
        request_bytes_max: int,
        connections_max: int,
        on_rejected: Callable[[str], None],
        now_ms: Callable[[], float],
        door: FrontDoor | None = None,
        *,
        reuses_clients: bool = False,
    ) -> None:
        """See `ClientListener`. `reuses_clients` is for a port that does not tie an id to its connection."""
        super().__init__(port, request_bytes_max, connections_max, on_rejected, now_ms, door)
        self.observer: RequestObserver | None = None
        self.visits: StreamVisits | None = None
        """Without them, no request becomes a stream."""
        self.is_submitting = False
        """Whether a connection is within a call to the port, which may reply to any connection."""
        self.idle_clients: deque[tuple[ClientId, int]] = deque(maxlen=IDLE_CLIENTS_MAX if reuses_clients else 0)
        """Unused ids with their last request numbers. The newest is taken first, because the cell evicts it last."""
