"""One TCP connection of the peer transport: connects a `PeerLink` to an asyncio socket."""

import asyncio
import socket
from collections.abc import Callable
from typing import Protocol, cast

from agreement.identifiers import MemberId
from replica_manager.server.peers.errors import LinkRefused, RefusalReason
from replica_manager.server.peers.hello import Announcement
from replica_manager.server.peers.interface import PeerVersion
from replica_manager.server.peers.link import PeerLink
from replica_manager.system.tcp import keep_alive

READ_BUFFER_BYTES = 64 * 1024
WRITE_BUFFER_BYTES = 1024 * 1024
"""Unsent bytes that the event loop buffers for a socket. Beyond this, frames wait in the send queue."""
USER_TIMEOUT_MS = 3000
"""The connection breaks if data stays unacknowledged for this long, which is less than the default crash timeout."""
KEEPALIVE_S = 1
KEEPALIVE_PROBES = 3


class ConnectionOwner(Protocol):
    """The callbacks through which a connection reports to the transport."""

    def connection_begun(self, connection: PeerConnection) -> None:
        """TCP is connected, but the peer has not sent its greeting. `connection_closed` always follows eventually."""

    def connection_opened(self, connection: PeerConnection) -> None:
        """The link is open, and `connection.member` is known."""

    def connection_frames(self, connection: PeerConnection, frames: list[bytes]) -> None:
        """Frames have arrived."""

    def connection_drained(self, connection: PeerConnection) -> None:
        """The socket accepts data again."""

    def connection_refused(self, connection: PeerConnection, refusal: LinkRefused) -> None:
        """The peer violated the protocol. `connection_closed` follows."""

    def connection_closed(self, connection: PeerConnection, error: Exception | None) -> None:
        """The connection is closed."""


class PeerConnection(asyncio.BufferedProtocol):
    """One connection to a peer.

    It is a buffered protocol because asyncio's default loop otherwise allocates 256 KiB for every read. The C library
    maps and unmaps that memory each time, which costs 10 to 20 µs.
    """

    def __init__(self, owner: ConnectionOwner, link: PeerLink, handshake_timeout_s: float) -> None:
        self._owner, self._link = owner, link
        self._handshake_timeout_s = handshake_timeout_s
        self._transport: asyncio.Transport | None = None
        self._handshake_timer: asyncio.TimerHandle | None = None
        self._is_ending = False
        self._buffer = memoryview(bytearray(READ_BUFFER_BYTES))
        self.is_paused = False
        """Whether the write buffer is full, so that frames must wait."""
        self.address = "?"
        """`address:port` of the peer."""
        self.closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        """Resolves when the connection is closed."""

    @property
    def member(self) -> MemberId | None:
        """The peer; None until its certificate is verified."""
        return self._link.member

    @property
    def key_id(self) -> str:
        """The id of the peer's key; empty until its certificate is verified."""
        return self._link.key_id

    @property
    def peer_version(self) -> PeerVersion | None:
        """The link's protocol version and the peer's release; None before its greeting."""
        hello = self._link.hello
        return None if hello is None else PeerVersion(self._link.version, hello.release)

    @property
    def announcement(self) -> Announcement | None:
        """The peer's addresses, if it has announced them."""
        return self._link.announcement

    @property
    def is_dialer(self) -> bool:
        """Whether this member opened the connection."""
        return self._link.is_dialer

    @property
    def was_open(self) -> bool:
        """Whether the link was ever open."""
        return self._link.is_open

    @property
    def is_open(self) -> bool:
        """Whether frames may be sent."""
        return self._link.is_open and not self._is_ending

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start the handshake."""
        # Not an assertion: uvloop's transports do not inherit from asyncio's.
        self._transport = cast(asyncio.Transport, transport)
        self.address = address_text(transport.get_extra_info("peername"))
        self._owner.connection_begun(self)
        if self._is_ending:
            return
        _tune(transport.get_extra_info("socket"))
        self._transport.set_write_buffer_limits(high=WRITE_BUFFER_BYTES)
        loop = asyncio.get_running_loop()
        self._handshake_timer = loop.call_later(self._handshake_timeout_s, self._handshake_late)
        self._run(self._link.start)

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer into which the event loop reads."""
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Pass received bytes to the link, and the resulting frames to the owner."""
        was_open = self._link.is_open
        frames = [] if self._is_ending else self._run(self._link.receive, self._buffer[:nbytes])
        if self._is_ending:
            return
        if not was_open and self._link.is_open:
            self._stop_handshake_timer()
            self._owner.connection_opened(self)
        if frames and self.is_open:
            self._owner.connection_frames(self, frames)
        if self._link.is_ended:
            self.end()

    def send(self, frames: list[bytes]) -> int:
        """Send frames in one write, and return the number of encrypted bytes. Requires `is_open`."""
        assert self._transport is not None
        self._link.send(frames)
        outgoing = self._link.take_outgoing()
        self._transport.write(outgoing)
        return len(outgoing)

    def refuse(self, refusal: LinkRefused) -> None:
        """Close the connection because the peer violated the protocol."""
        if not self._is_ending:
            self._owner.connection_refused(self, refusal)
            self.end()

    def end(self) -> None:
        """Close the connection. Data that the socket has not accepted yet is dropped."""
        assert self._transport is not None
        self._is_ending = True
        self._stop_handshake_timer()
        # An abort would drop a TLS alert that the peer needs for its log. A close could wait forever for unread data.
        if self._transport.get_write_buffer_size() == 0:
            self._transport.close()
        else:
            self._transport.abort()

    def pause_writing(self) -> None:
        """Called by the event loop when the socket's buffer is full."""
        self.is_paused = True

    def resume_writing(self) -> None:
        """Called by the event loop when the buffer is nearly empty."""
        self.is_paused = False
        if self.is_open:
            self._owner.connection_drained(self)

    def connection_lost(self, exc: Exception | None) -> None:
        """Report the closed connection to the owner."""
        self._is_ending = True
        self._stop_handshake_timer()
        self._owner.connection_closed(self, exc)
        if not self.closed.done():
            self.closed.set_result(None)

    def _run[**P](self, step: Callable[P, list[bytes] | None], *args: P.args, **kwargs: P.kwargs) -> list[bytes]:
        """Run one step of the link and write its output. Close the connection if the step raises `LinkRefused`."""
        assert self._transport is not None
        frames: list[bytes] | None = None
        refusal: LinkRefused | None = None
        try:
            frames = step(*args, **kwargs)
        except LinkRefused as error:
            refusal = error
        outgoing = self._link.take_outgoing()
        if outgoing:
            self._transport.write(outgoing)
        if refusal is not None:
            self.refuse(refusal)
        return frames or []

    def _handshake_late(self) -> None:
        detail = f"no greeting within {self._handshake_timeout_s:g} s"
        self.refuse(LinkRefused(RefusalReason.HANDSHAKE_TIMEOUT, detail))

    def _stop_handshake_timer(self) -> None:
        if self._handshake_timer is not None:
            self._handshake_timer.cancel()
            self._handshake_timer = None


def address_text(peername: object) -> str:
    """Return `address:port` for a socket name; `?` if the connection closed before the name was read."""
    if isinstance(peername, tuple) and len(peername) >= 2:
        return f"[{peername[0]}]:{peername[1]}" if ":" in str(peername[0]) else f"{peername[0]}:{peername[1]}"
    return "?"


def _tune(tcp: socket.socket) -> None:
    """Disable Nagle's algorithm, and detect an unresponsive peer within seconds."""
    tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, USER_TIMEOUT_MS)
    keep_alive(tcp, KEEPALIVE_S, KEEPALIVE_S, KEEPALIVE_PROBES)
