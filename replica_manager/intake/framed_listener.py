"""The listener for clients that use the framed protocol."""

import asyncio
import ssl
from collections.abc import Callable, Sequence
from typing import NamedTuple, cast

from exec_wrapper.protocol.wire import new_tuple
from replica_manager.intake.client_stream import AcceptedTls
from replica_manager.intake.forwarding import IpAddress
from replica_manager.intake.front_door import ClientListener, Connection, FrontDoor, peer_of
from replica_manager.intake.link_admission import HANDSHAKE_MS_MAX, PLAIN_TEXT, STRANGERS_MAX, TLS_START, ProxyLinks
from replica_manager.intake.paced_writer import PacedWriter
from replica_manager.intake.port import IntakePort
from replica_manager.intake.unread_replies import STUCK
from replica_manager.protocol.addresses import Address
from replica_manager.protocol.framed_messages import (
    HEADER_BYTES_MAX,
    IS_RUNNING,
    OPEN_SESSION,
    TAKES_CHECKED,
    WANTS_SEQUENCES,
    Admission,
    Authenticated,
    ClientOpened,
    FramedError,
    FrameSplitter,
    OpenClient,
    Ordered,
    Reply,
    Request,
    ServerList,
    ToClient,
    decode_to_server,
    encode,
    frame_parts,
)
from replica_manager.protocol.identifiers import CLIENT_ID_BYTES, ClientId
from replica_manager.protocol.requests import Outcome, ReplySink, Submission

SILENT_MS_MAX = 300_000
"""A connection that has not sent any message for this long since it opened is closed if the listener is full.

Silent connections are normal: a client connects to every server, but uses another one only when its own has failed.
"""
MESSAGES_PER_TURN = 256
"""How many messages of one connection are handled before yielding to the event loop. One read can hold 36,000."""
_NOT_ORDERED = frozenset((Outcome.UNKNOWN_CLIENT, Outcome.SUPERSEDED, Outcome.TOO_LARGE, Outcome.MALFORMED))
"""With these outcomes, an ordered request with the same number is a different one."""
_OF_SESSIONS = (OPEN_SESSION, TAKES_CHECKED.client)

TakeOfSession = Callable[[Request | Authenticated], None]
"""Handles the messages of one connection's session for checked requests. Raises `FramedError`."""


class FramedConnection(Connection):
    """One client connection; a `ReplySink`."""

    def __init__(self, listener: FramedListener) -> None:
        super().__init__(listener)
        self._listener = listener
        self._splitter = FrameSplitter(listener.request_bytes_max + HEADER_BYTES_MAX, listener.door.new_buffer)
        self._port = listener.port
        self._out: list[bytes] = []
        self._postponed: Sequence[bytes] = ()
        """Messages deferred to the next iteration of the event loop. Reading is paused until they are handled."""
        self._began_ms = listener.now_ms()
        self._has_sent_message = self._was_partial = self._wants_sequences = False
        self._is_known = False
        """Whether the client is known to use plain text, or to be a proxy of the cell."""
        self._tls: AcceptedTls | None = None
        self._take_of_session = None if listener.new_session is None else listener.new_session(self)

    # -- asyncio.Protocol --------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Admit the connection, or abort it if the listener is full."""
        if not self._listener.admit(self):
            cast(asyncio.Transport, transport).abort()
            return
        # Not isinstance: uvloop's transports do not inherit from asyncio's.
        self._transport = cast(asyncio.Transport, transport)
        self._writer = PacedWriter(self._transport)
        self._peer = peer_of(transport)
        self._listener.note_stranger(self)

    def connection_lost(self, exc: Exception | None) -> None:
        """Release the connection's buffers and unregister it."""
        self._arrival.end()
        self._take_of_session = None  # It refers to this connection.
        self._listener.strangers.pop(self, None)
        if self._transport is not None:
            self._transport = None
            self._writer.discard()
            self._listener.release(self)

    def data_received(self, data: bytes) -> None:
        """Submit every complete message. Close the connection on a protocol error."""
        if self._transport is None:
            return
        if (self._tls is not None or not self._is_known) and not (data := self._plaintext(data)):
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
        elif self._was_partial or self._splitter.pending_bytes:
            self._note_arrival(is_new=bool(bodies))

    def _plaintext(self, data: bytes) -> bytes:
        """Return the frames' bytes in `data`. Nothing is returned before the client is known and accepted."""
        assert self._transport is not None
        links = self._listener.links
        if links is None or (self._tls is None and not TLS_START.startswith(data[: len(TLS_START)])):
            if links is not None and links.is_required:
                self.reject(f"{self._peer}: {PLAIN_TEXT}")
                return b""
            self._is_known, self._port = True, self._listener.port_for(self._peer)
            return data
        try:
            self._tls = self._tls or AcceptedTls(links.judge.context())
            data = self._tls.decrypt(data)
        except OSError as error:
            reason = getattr(error, "verify_message", "") or (
                error.reason if isinstance(error, ssl.SSLError) else error
            )
            self.reject(f"{self._peer}: TLS failed: {reason}")
            return b""
        self._transport.write(self._tls.take_output())
        if self._tls.is_open and not self._is_known:
            self._admit_proxy(self._tls, links)
        if self._tls.has_client_ended:
            self._transport.close()
        return data if self._is_known else b""

    def _admit_proxy(self, tls: AcceptedTls, links: ProxyLinks) -> None:
        """After the TLS handshake, send `Admission`, and close the connection if the proxy's key gives no access."""
        assert self._transport is not None
        objection = links.judge.objection(tls.session)
        self._writer = PacedWriter(self._transport, tls.encrypt)
        self._writer.write(encode(Admission(objection)))
        if objection:
            self._listener.on_rejected(f"{self._peer}: {objection}")
            self._transport.close()
        else:
            self._is_known = self._has_sent_message = True
            self._port = links.port
            self._listener.strangers.pop(self, None)

    def _objection_to_link(self, now_ms: float) -> str:
        """Return why the connection must end: its handshake is overdue, or its key has been revoked or has expired."""
        links = self._listener.links
        if links is None or (self._tls is None and not links.is_required):
            return ""
        if self._is_known and self._tls is not None:
            return links.judge.objection(self._tls.session)
        return "the TLS handshake was not completed in time" if now_ms - self._began_ms > HANDSHAKE_MS_MAX else ""

    def _take_some(self, bodies: Sequence[bytes]) -> bool:
        """Handle up to `MESSAGES_PER_TURN` messages and defer the rest. Return False if the connection was rejected."""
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
            asyncio.get_running_loop().call_soon(self._take_postponed)
        return True

    def _take_postponed(self) -> None:
        """Handle the deferred messages, and resume reading once none is left."""
        if self._transport is None:
            return
        postponed, self._postponed = self._postponed, ()
        if self._take_some(postponed) and not self._postponed:
            self._transport.resume_reading()

    def _note_arrival(self, *, is_new: bool) -> None:
        pending_bytes = self._splitter.pending_bytes
        self._was_partial = pending_bytes > 0
        self._arrival.note(is_partial=self._was_partial, is_new=is_new, now_ms=self._listener.now_ms())
        if not self._arrival.hold(pending_bytes, self._splitter.spooled_bytes):
            self.reject(self._listener.held.excess)

    def _take(self, body: bytes) -> None:
        """Handle one message. Requests are numbered from 1, so the number 0 can mark a question to the listener."""
        message = decode_to_server(body)
        self._has_sent_message = True
        if isinstance(message, Request):
            if message.number == 0 and message == WANTS_SEQUENCES:
                self._wants_sequences = True
                return
            if message.number == 0 and message.client == IS_RUNNING:
                client = ClientId(bytes(message.payload[: CLIENT_ID_BYTES + 1]))
                if self._listener.is_running(client):
                    self._send(Reply(IS_RUNNING, 0, Outcome.ANSWERED, client))
                return
            if message.number == 0 and message.client in _OF_SESSIONS and self._take_of_session is not None:
                self._take_of_session(message)
                return
            self._port.submit(self, new_tuple(Submission, (bytes(message.client), message.number, message.payload)))
        elif isinstance(message, Authenticated):
            if self._take_of_session is None:
                raise FramedError("this listener takes no checked requests")
            self._take_of_session(message)
        elif isinstance(message, OpenClient):
            self._port.open_client(self, message.token)
        else:
            self._send(ServerList(self._listener.list_servers()))

    def sweep(self, now_ms: float, *, is_place_needed: bool) -> None:
        """Abort the connection if it leaves replies unread, sends too slowly, or is unused in a full listener."""
        self._backlog.look(self.unread_bytes, 0, now_ms)
        if self._backlog.is_stuck(now_ms):
            self.reject(STUCK)
        elif objection := self._objection_to_link(now_ms):
            self.reject(f"{self._peer}: {objection}")
        elif self._arrival.is_late(now_ms):
            self.reject("a request was not completed in time")
        elif is_place_needed and not self._has_sent_message and now_ms - self._began_ms > SILENT_MS_MAX:
            self.reject("the client has never sent a message, and the connection limit is reached")

    # -- ReplySink ---------------------------------------------------------------------------------------------

    def client_opened(self, token: int, client: ClientId | None) -> None:
        """Send the new client id, which is empty if none could be issued."""
        self._send(ClientOpened(token, client or b""))

    def replied(self, client: ClientId, number: int, outcome: Outcome, reply: bytes) -> None:
        """Send the reply, and before it the request's sequence number if the client wants that and there is one."""
        if self._wants_sequences and outcome not in _NOT_ORDERED:
            last_number, sequence = self._listener.last_request(client)
            if last_number == number:
                self._send(Ordered(client, number, sequence))
        self._send(Reply(client, number, outcome, reply))

    def _send(self, message: ToClient | ServerList | Ordered) -> None:
        if self._transport is None:
            return
        if not self._out:
            self._listener.flush_soon(self)
        self._out += frame_parts(message)

    def flush(self, now_ms: float) -> None:
        """Write the replies that were queued in this iteration of the event loop."""
        if self._transport is not None:
            self._writer.write_all(self._out)
            # Usually the kernel takes everything. Earlier backlogs are measured again by `sweep` and at the limit.
            if unread_bytes := self._writer.unsent_bytes:
                self._backlog.look(unread_bytes, sum(map(len, self._out)), now_ms)
                self._listener.unread.note(self)
        self._out.clear()


class Untrusted(NamedTuple):
    """A stricter port for all clients but the trusted ones."""

    port: IntakePort
    is_exempt: Callable[[IpAddress | None], bool]


class FramedListener(ClientListener[FramedConnection]):
    """The factory for framed connections. `request_bytes_max` limits the payload of a request."""

    def __init__(
        self,
        port: IntakePort,
        request_bytes_max: int,
        connections_max: int,
        on_rejected: Callable[[str], None],
        now_ms: Callable[[], float],
        door: FrontDoor | None = None,
        *,
        untrusted: Untrusted | None = None,
        list_servers: Callable[[], dict[int, Address]] | None = None,
        links: ProxyLinks | None = None,
        last_request: Callable[[ClientId], tuple[int, int]] = lambda client: (0, 0),
        is_running: Callable[[ClientId], bool] = lambda client: False,
        new_session: Callable[[ReplySink], TakeOfSession] | None = None,
    ) -> None:
        """Create the listener.

        The requests of untrusted clients go to `untrusted`, if it is given, instead of `port`. `list_servers` returns
        the content of `ServerList`, which is otherwise empty. Without `links`, there is only plain text. `last_request`
        returns the number and the sequence number of a client's last ordered request.
        `is_running` answers the question `IS_RUNNING`. Without `new_session`, there are no checked requests.
        """
        super().__init__(port, request_bytes_max, connections_max, on_rejected, now_ms, door)
        self._untrusted, self._list_servers = untrusted, list_servers
        self.links, self.last_request, self.is_running = links, last_request, is_running
        self.new_session = new_session
        self.strangers: dict[FramedConnection, None] = {}
        """Where a key is required, the connections that have not shown one yet, oldest first."""
        self._unflushed: list[FramedConnection] = []

    def connection(self) -> FramedConnection:
        """Return a protocol for a new connection: the factory for `loop.create_server`."""
        return FramedConnection(self)

    def note_stranger(self, connection: FramedConnection) -> None:
        """Count a new connection against `STRANGERS_MAX`."""
        if self.links is not None and self.links.is_required:
            self.strangers[connection] = None
            if len(self.strangers) > STRANGERS_MAX:
                del self.strangers[oldest := next(iter(self.strangers))]
                oldest.reject(f"more than {STRANGERS_MAX} connections have not shown a key")

    def port_for(self, peer: IpAddress | None) -> IntakePort:
        """Return the port for a connection in plain text from `peer`."""
        return self.port if self._untrusted is None or self._untrusted.is_exempt(peer) else self._untrusted.port

    def list_servers(self) -> dict[int, Address]:
        """Return the content of `ServerList`."""
        return {} if self._list_servers is None else self._list_servers()

    def flush_soon(self, connection: FramedConnection) -> None:
        """Flush `connection` after this iteration of the event loop. One callback flushes all such connections."""
        if not self._unflushed:
            asyncio.get_running_loop().call_soon(self._flush)
        self._unflushed.append(connection)

    def _flush(self) -> None:
        unflushed, self._unflushed = self._unflushed, []
        now_ms = self.now_ms()
        for connection in unflushed:
            connection.flush(now_ms)

    def sweep(self) -> None:
        """Abort the connections that have timed out. Call this every few seconds."""
        now_ms, is_full = self.now_ms(), len(self.connections) >= self._connections_max
        for connection in list(self.connections):
            connection.sweep(now_ms, is_place_needed=is_full)
