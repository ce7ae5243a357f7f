"""Listens for clients that speak the framed protocol."""

import asyncio
from collections.abc import Callable, Sequence
from typing import cast

from replica_manager.intake.arrival import Arrival, HeldBytes
from replica_manager.intake.forwarding import IpAddress
from replica_manager.intake.front_door import FrontDoor, peer_of
from replica_manager.intake.paced_writer import PacedWriter
from replica_manager.intake.port import IntakePort
from replica_manager.intake.unread_replies import STUCK, Backlog, UnreadReplies
from replica_manager.protocol.framed_messages import (
    HEADER_BYTES_MAX,
    ClientOpened,
    FramedError,
    FrameSplitter,
    OpenClient,
    Reply,
    ToClient,
    decode_to_server,
    frame_parts,
)
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.requests import Outcome, Submission

SILENT_MS_MAX = 300_000
"""After so long a connection that has never said anything is ended if its place is needed.  Not before: clients keep
one to every server, and talk to another one only when theirs has died."""


MESSAGES_PER_TURN = 256
"""Of one connection; behind these everything else has its turn first.  A read has room for 36,000 of the smallest."""


class FramedConnection(asyncio.Protocol):
    """One client connection; a `ReplySink`."""

    def __init__(self, listener: "FramedListener") -> None:
        """Serve a connection of `listener`."""
        self._listener = listener
        self._splitter = FrameSplitter(listener.request_bytes_max + HEADER_BYTES_MAX, listener.door.new_buffer)
        self._port = listener.port
        self._arrival = Arrival(listener.held)
        self._transport: asyncio.Transport | None = None
        self._out: list[bytes] = []
        self._postponed: Sequence[bytes] = ()
        """Messages that wait for the next turn; until then nothing is read."""
        self._backlog = Backlog()
        self._began_ms = listener.now_ms()
        self._has_spoken = False

    # -- asyncio.Protocol --------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin."""
        if not self._listener.admit(self):
            cast(asyncio.Transport, transport).abort()
            return
        # Not isinstance: uvloop's transports do not inherit from asyncio's.
        self._transport = cast(asyncio.Transport, transport)
        self._writer = PacedWriter(self._transport)
        self._port = self._listener.port_for(peer_of(transport))

    def pause_writing(self) -> None:
        """The client is behind."""
        self._writer.pause()

    def resume_writing(self) -> None:
        """The client has caught up."""
        self._writer.resume()

    def connection_lost(self, exc: Exception | None) -> None:
        """End."""
        self._arrival.end()
        if self._transport is not None:
            self._transport = None
            self._writer.discard()
            self._listener.release(self)

    def data_received(self, data: bytes) -> None:
        """Order every complete request."""
        if self._transport is None:
            return
        error: FramedError | None = None
        try:
            bodies: Sequence[bytes] = self._splitter.feed(data)
        except FramedError as raised:
            error, bodies = raised, raised.bodies
        if not self._take_some(bodies):
            return
        if error is not None:
            self.reject(str(error))
        else:
            self._note_arrival(is_new=bool(bodies))

    def _take_some(self, bodies: Sequence[bytes]) -> bool:
        """Handle as many messages as one turn allows; return whether the connection goes on."""
        assert self._transport is not None
        try:
            for body in bodies[:MESSAGES_PER_TURN]:
                self._take(body)
        except FramedError as error:
            self.reject(str(error))
            return False
        if len(bodies) > MESSAGES_PER_TURN:
            self._postponed = bodies[MESSAGES_PER_TURN:]
            self._transport.pause_reading()
            asyncio.get_running_loop().call_soon(self._go_on)
        return True

    def _go_on(self) -> None:
        """The next turn has come."""
        if self._transport is None:
            return
        postponed, self._postponed = self._postponed, ()
        if self._take_some(postponed) and not self._postponed:
            self._transport.resume_reading()

    def _note_arrival(self, *, is_new: bool) -> None:
        pending_bytes = self._splitter.pending_bytes
        self._arrival.note(is_partial=pending_bytes > 0, is_new=is_new, now_ms=self._listener.now_ms())
        if not self._arrival.hold(pending_bytes, self._splitter.spooled_bytes):
            self.reject(self._listener.held.excess)

    def _take(self, body: bytes) -> None:
        message = decode_to_server(body)
        self._has_spoken = True
        if isinstance(message, OpenClient):
            self._port.open_client(self, message.token)
        else:
            self._port.submit(self, Submission(ClientId(bytes(message.client)), message.number, message.payload))

    def reject(self, reason: str) -> None:
        """End a connection that breaks the protocol."""
        if self._transport is not None:
            self._listener.on_rejected(reason)
            self._transport.abort()

    def sweep(self, now_ms: float, *, is_place_needed: bool) -> None:
        """End the connection if a request takes too long to come, or replies too long to be read, or for its place."""
        self._backlog.look(self.unread_bytes, 0, now_ms)
        if self._backlog.is_stuck(now_ms):
            self.reject(STUCK)
        elif self._arrival.is_late(now_ms):
            self.reject("a request was not completed in time")
        elif is_place_needed and not self._has_spoken and now_ms - self._began_ms > SILENT_MS_MAX:
            self.reject("it has never said anything, and its place is needed")

    @property
    def unread_bytes(self) -> int:
        """Replies that the client has not taken."""
        return 0 if self._transport is None else self._writer.unsent_bytes

    @property
    def spooled_bytes(self) -> int:
        """What of them is in files."""
        return 0 if self._transport is None else self._writer.spooled_bytes

    def close(self) -> None:
        """The server stops."""
        if self._transport is not None:
            self._transport.abort()

    # -- ReplySink ---------------------------------------------------------------------------------------------

    def client_opened(self, token: int, client: ClientId | None) -> None:
        """Send the id."""
        self._send(ClientOpened(token, client or b""))

    def replied(self, client: ClientId, number: int, outcome: Outcome, reply: bytes) -> None:
        """Send the reply."""
        self._send(Reply(client, number, outcome, reply))

    def _send(self, message: ToClient) -> None:
        if self._transport is None:
            return
        if not self._out:
            self._listener.flush_soon(self)
        self._out += frame_parts(message)

    def flush(self, now_ms: float) -> None:
        """Write what was to be sent in this turn of the event loop."""
        if self._transport is not None:
            self._writer.write_all(self._out)
            self._backlog.look(self.unread_bytes, sum(map(len, self._out)), now_ms)
            self._listener.unread.note(self)
        self._out.clear()


class FramedListener:
    """Accepts connections on given sockets."""

    def __init__(
        self,
        port: IntakePort,
        request_bytes_max: int,
        connections_max: int,
        on_rejected: Callable[[str], None],
        now_ms: Callable[[], float],
        door: FrontDoor | None = None,
    ) -> None:
        """Make a listener.

        Args:
            port: where requests go.
            request_bytes_max: bytes of one request's payload.
            connections_max: connections at a time; more are refused.
            on_rejected: hears why a connection was ended.
            now_ms: monotonic clock.
            door: how clients are received.
        """
        self.port = port
        self.port_for: Callable[[IpAddress | None], IntakePort] = lambda _peer: self.port
        """Where the requests of a connection from an address go; its owner may set it."""
        self.request_bytes_max = request_bytes_max
        self.on_rejected = on_rejected
        self.now_ms = now_ms
        self.door = door or FrontDoor()
        self.held = HeldBytes(spooled_bytes_max=self.door.spool_bytes_max)
        self.unread = UnreadReplies(spooled_bytes_max=self.door.spool_bytes_max)
        self._connections_max = connections_max
        self.connections: set[FramedConnection] = set()
        self._unflushed: list[FramedConnection] = []

    def connection(self) -> FramedConnection:
        """Return a protocol for a new connection: the factory for `loop.create_server`."""
        return FramedConnection(self)

    def admit(self, connection: FramedConnection) -> bool:
        """Whether one more connection is served."""
        if len(self.connections) >= self._connections_max:
            self.on_rejected(f"more than {self._connections_max} connections")
            return False
        self.connections.add(connection)
        return True

    def release(self, connection: FramedConnection) -> None:
        """A connection ended."""
        self.connections.discard(connection)
        self.unread.forget(connection)
        self.port.forget(connection)

    def flush_soon(self, connection: FramedConnection) -> None:
        """Have a connection write after this turn of the event loop; one callback serves all that have replies."""
        if not self._unflushed:
            asyncio.get_running_loop().call_soon(self._flush)
        self._unflushed.append(connection)

    def _flush(self) -> None:
        unflushed, self._unflushed = self._unflushed, []
        now_ms = self.now_ms()
        for connection in unflushed:
            connection.flush(now_ms)

    def sweep(self) -> None:
        """End connections that wait for their client too long; call every few seconds."""
        now_ms, is_full = self.now_ms(), len(self.connections) >= self._connections_max
        for connection in list(self.connections):
            connection.sweep(now_ms, is_place_needed=is_full)

    def close(self) -> None:
        """End every connection."""
        for connection in list(self.connections):
            connection.close()
