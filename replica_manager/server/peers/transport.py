"""The transport between members: mutual TLS over TCP, with one connection per pair.

In each pair, the member that sorts later dials the other (witnesses sort after servers, then by number), so two
connections never compete. A member that dials again has lost its connection. The acceptor therefore replaces the old
connection, which may only appear to be alive.

A member that is not dialed may have moved. It therefore connects in the other direction, only to announce its address;
both ends close that connection as soon as it is open. See `address_lookup`.

All frames queued before a `flush` are sent in one write per member. Under load that is one TLS record and one system
call for dozens of messages, and it does not delay a single request.
"""

import asyncio
import contextlib
import itertools
import random
import ssl
from collections.abc import Callable, Collection, Mapping
from functools import partial

from agreement.identifiers import MemberId
from replica_manager.server.peers.address_lookup import AddressLookup
from replica_manager.server.peers.connection import WRITE_BUFFER_BYTES, PeerConnection, address_text
from replica_manager.server.peers.errors import LinkRefused, RefusalReason, TransportError
from replica_manager.server.peers.hello import Hello
from replica_manager.server.peers.interface import (
    PeerCounters,
    PeerEvent,
    PeerHandler,
    PeerMoved,
    PeerRefused,
    PeerUnreachable,
    PeerVersion,
    ProcessorsDiffer,
    QueueOverflowed,
    ResyncNeeded,
)
from replica_manager.server.peers.link import PeerLink
from replica_manager.server.peers.send_queue import Backoff, SendQueue
from replica_manager.server.peers.tls import PeerTls
from replica_manager.system.event_loop import cancel_all, close_server, raise_failure
from replica_manager.system.processor import differences
from replica_manager.system.tcp import port_failure

FRAME_BYTES_MAX = 16 * 1024 * 1024
QUEUE_BYTES_MAX = 64 * 1024 * 1024
"""The limit per member. It must hold several frames of the maximum size."""
HANDSHAKE_TIMEOUT_S = 5.0
"""The time allowed from connecting to the greeting."""
HANDSHAKES_MAX = 64
"""The limit on connections that have not sent a greeting yet. Members need only a few."""
DIAL_TIMEOUT_S = 3.0
ANNOUNCE_INTERVAL_S = 2.0
"""Longer than the longest pause between two dials, so that a member that knows the address normally dials first."""

Address = tuple[str, int]


class _Peer:
    """The address, connection and send queue of one other member."""

    def __init__(self, member: MemberId, address: Address, queue_bytes_max: int) -> None:
        self.member = member
        self.address = address
        """The address that worked last; at first, the configured one."""
        self.connection: PeerConnection | None = None
        self.queue = SendQueue(queue_bytes_max)


class TlsPeerTransport:
    """`PeerTransport` over TCP and TLS. Call all methods except `__init__` from the event loop's thread."""

    def __init__(
        self,
        members: Mapping[MemberId, Address],
        own: MemberId,
        tls: PeerTls,
        handler: PeerHandler,
        *,
        generator: random.Random,
        frame_bytes_max: int = FRAME_BYTES_MAX,
        queue_bytes_max: int = QUEUE_BYTES_MAX,
        handshake_timeout_s: float = HANDSHAKE_TIMEOUT_S,
        hello: Callable[[], Hello],
        lookup: AddressLookup | None = None,
    ) -> None:
        """Create the transport; `open` starts it.

        `members` has the address of each member, including this one. `generator` is the source of jitter for dialing.
        `queue_bytes_max` applies to each member. `handshake_timeout_s` runs from connecting to the greeting, which
        `hello` returns for each new link. `lookup` finds members that have moved; without it, addresses are fixed and
        none is announced.
        """
        self.counters = PeerCounters()
        self._own, self._address = own, members[own]
        self._tls, self._handler, self._generator = tls, handler, generator
        self._frame_bytes_max, self._queue_bytes_max = frame_bytes_max, queue_bytes_max
        self._handshake_timeout_s, self._hello = handshake_timeout_s, hello
        self._lookup = lookup
        self._peers = {
            member: _Peer(member, address, queue_bytes_max) for member, address in members.items() if member != own
        }
        self._identities = tls.identities(list(members))
        self._handshakes: dict[PeerConnection, None] = {}
        # Connections without a greeting, oldest first. They are added only once connected: uvloop creates the protocol
        # before it dials, and never calls it again if the dial fails.
        self._dirty: dict[MemberId, _Peer] = {}
        self._server: asyncio.Server | None = None
        self._dialers: list[asyncio.Task[None]] = []
        self._is_closed = False

    async def open(self) -> None:
        host, port = self._address
        loop = asyncio.get_running_loop()
        try:
            self._server = await loop.create_server(self._accepted, host, port)
        except OSError as error:
            raise TransportError(*port_failure(f"peer port {host}:{port}", error)) from error
        is_announcing = self._lookup is not None
        self._dialers = [
            loop.create_task((self._dial if member < self._own else self._announce)(peer), name=f"dial-{member}")
            for member, peer in self._peers.items()
            if member < self._own or is_announcing
        ]
        for dialer in self._dialers:
            dialer.add_done_callback(raise_failure)

    async def close(self) -> None:
        self._is_closed = True
        if self._server is not None:
            await close_server(self._server)
            self._server = None
        await cancel_all(self._dialers)
        self._dialers = []
        connections = [peer.connection for peer in self._peers.values() if peer.connection] + list(self._handshakes)
        for connection in connections:
            connection.end()
        await asyncio.gather(*(connection.closed for connection in connections))

    def is_up(self, member: MemberId) -> bool:
        return self._peers[member].connection is not None

    def version_with(self, member: MemberId) -> PeerVersion | None:
        connection = self._peers[member].connection
        return None if connection is None else connection.peer_version

    def send(self, member: MemberId, frame: bytes) -> None:
        assert 0 < len(frame) <= self._frame_bytes_max, len(frame)
        peer = self._peers[member]
        if peer.connection is None:
            self.counters.dropped_frame_count += 1
            return
        if peer.queue.push(frame):
            self._handler.on_event(QueueOverflowed(member, self._queue_bytes_max))
        self._dirty[member] = peer

    def flush(self) -> None:
        if self._dirty:
            dirty, self._dirty = self._dirty, {}
            for peer in dirty.values():
                self._write(peer)

    def disconnect(self, member: MemberId, reason: RefusalReason, detail: str) -> None:
        connection = self._peers[member].connection
        if connection is not None:
            connection.refuse(LinkRefused(reason, detail))

    def disconnect_keys(self, revoked: Collection[str]) -> None:
        """Close every connection, open or still greeting, whose peer uses a key with one of these ids."""
        for connection in [*(peer.connection for peer in self._peers.values()), *self._handshakes]:
            if connection is not None and connection.key_id in revoked:
                connection.refuse(LinkRefused(RefusalReason.IDENTITY, "its key was revoked"))

    def connection_begun(self, connection: PeerConnection) -> None:
        """Track a new connection until its greeting. If there are too many, close the oldest."""
        if self._is_closed:
            connection.end()
            return
        if len(self._handshakes) >= HANDSHAKES_MAX:
            oldest = next(iter(self._handshakes))
            detail = f"{HANDSHAKES_MAX} connections have not sent a greeting yet"
            oldest.refuse(LinkRefused(RefusalReason.TOO_MANY_HANDSHAKES, detail))
            self._handshakes.pop(oldest, None)
        self._handshakes[connection] = None

    def connection_opened(self, connection: PeerConnection) -> None:
        """Make this the member's connection, replacing any earlier one."""
        assert connection.member is not None
        self._handshakes.pop(connection, None)
        peer, announcement = self._peers[connection.member], connection.announcement
        is_link = connection.is_dialer == (peer.member < self._own)
        # A mere announcement does not overrule a working link: it may come from a former host of the member.
        is_current = is_link or peer.connection is None
        if is_current and announcement and self._lookup and self._lookup.learn(peer.member, announcement):
            self._handler.on_event(PeerMoved(peer.member, announcement.private.text))
        if not is_link:
            connection.end()
            return
        if peer.connection is not None:
            self._retire(peer).end()
        peer.connection = connection
        self.counters.link_count += 1
        self._handler.on_up(peer.member)
        if announcement and self._lookup and (found := differences(self._lookup.own.processor, announcement.processor)):
            self._handler.on_event(ProcessorsDiffer(peer.member, ", ".join(found)))

    def connection_frames(self, connection: PeerConnection, frames: list[bytes]) -> None:
        """Pass on a member's frames, unless they come from a connection that was replaced."""
        assert connection.member is not None
        if self._peers[connection.member].connection is not connection:
            return
        for frame in frames:
            self.counters.received_frame_count += 1
            self.counters.received_byte_count += len(frame)
        self._handler.on_frames(connection.member, frames)

    def connection_drained(self, connection: PeerConnection) -> None:
        """Resume writing to a slow member."""
        assert connection.member is not None
        peer = self._peers[connection.member]
        if peer.connection is connection:
            self._write(peer)

    def connection_refused(self, connection: PeerConnection, refusal: LinkRefused) -> None:
        """Report `PeerRefused`."""
        self._handler.on_event(PeerRefused(connection.address, connection.member, refusal.reason, refusal.detail))

    def connection_closed(self, connection: PeerConnection, error: Exception | None) -> None:
        """Forget a closed connection, and report the link as down if the member was using it."""
        self._handshakes.pop(connection, None)
        peer = self._peers.get(connection.member) if connection.member is not None else None
        if peer is not None and peer.connection is connection:
            self._retire(peer)

    def _retire(self, peer: _Peer) -> PeerConnection:
        """Detach and return the member's connection, and drop its queued frames."""
        connection = peer.connection
        assert connection is not None
        peer.connection = None
        self.counters.dropped_frame_count += peer.queue.clear()
        if not self._is_closed:
            self._handler.on_down(peer.member)
        return connection

    def _write(self, peer: _Peer) -> None:
        """Write queued frames to the socket for as long as it accepts them."""
        connection, queue, counters = peer.connection, peer.queue, self.counters
        while queue and connection is not None and connection.is_open and not connection.is_paused:
            frames = queue.take(WRITE_BUFFER_BYTES)
            counters.sent_frame_count += len(frames)
            counters.write_count += 1
            counters.sent_byte_count += connection.send(frames)
        if queue.dropped_count and not queue:
            dropped_count = queue.take_dropped()
            counters.dropped_frame_count += dropped_count
            self._handler.on_event(ResyncNeeded(peer.member, dropped_count))

    def _accepted(self) -> asyncio.BaseProtocol:
        """Create the protocol for an accepted connection."""
        try:
            context = self._tls.context(is_dialer=False)
        except TransportError as error:
            return _OwnFailure(self._handler.on_event, str(error))
        return self._connection(context, is_dialer=False, accept=self._accept_dialer)

    def _connection(
        self, context: ssl.SSLContext, *, is_dialer: bool, accept: Callable[[str], MemberId]
    ) -> PeerConnection:
        link = PeerLink(
            context,
            is_dialer=is_dialer,
            accept=accept,
            frame_bytes_max=self._frame_bytes_max,
            own=self._hello(),
            announcement=None if self._lookup is None else self._lookup.own,
        )
        return PeerConnection(self, link, self._handshake_timeout_s)

    def _accept_dialer(self, identity: str) -> MemberId:
        """Return the member with this identity, if it is one that may dial this member."""
        member = self._identities.get(identity)
        if member is None:
            raise LinkRefused(RefusalReason.IDENTITY, f"{identity} is not a member of this cell")
        if member == self._own or (member < self._own and self._lookup is None):
            raise LinkRefused(
                RefusalReason.IDENTITY, f"{identity} must not dial this member: the connection is opened from this side"
            )
        return member

    def _accept_dialed(self, wanted: MemberId, identity: str) -> MemberId:
        """Return `wanted` if the identity belongs to it."""
        if self._identities.get(identity) != wanted:
            raise LinkRefused(RefusalReason.IDENTITY, f"{identity} answers at the address of {wanted}")
        return wanted

    async def _dial(self, peer: _Peer) -> None:
        """Keep a connection to one member open, redialing until cancelled."""
        backoff = Backoff(self._generator)
        is_reported = False
        failures = 0
        while True:
            address = await self._next_address(peer, failures)
            failures += 1
            try:
                connection = await self._dial_once(peer, address)
            except (OSError, TransportError) as error:
                if not is_reported:
                    is_reported = True
                    self._handler.on_event(PeerUnreachable(peer.member, str(error) or "no answer"))
            else:
                await asyncio.shield(connection.closed)
                if connection.was_open:
                    is_reported, failures, peer.address = False, 0, address
                    backoff.reset()
            await asyncio.sleep(backoff.pause_s())

    async def _announce(self, peer: _Peer) -> None:
        """Whenever a member that should dial has no link, connect to it to announce this member's address."""
        for attempt in itertools.count():
            await asyncio.sleep(ANNOUNCE_INTERVAL_S)
            if peer.connection is None:
                with contextlib.suppress(OSError, TransportError):
                    connection = await self._dial_once(peer, await self._next_address(peer, attempt))
                    await asyncio.shield(connection.closed)

    async def _next_address(self, peer: _Peer, failures: int) -> Address:
        """Try all known addresses in turn: the member may have moved, or the file may have changed ahead of a move."""
        found = [] if self._lookup is None else await self._lookup.addresses_of(peer.member)
        addresses = list(dict.fromkeys([*found[:1], peer.address, *found]))
        return addresses[failures % len(addresses)]

    async def _dial_once(self, peer: _Peer, address: Address) -> PeerConnection:
        """Open a TCP connection. The handshake continues in the background.

        Raises:
            OSError: the connection was refused or timed out (`TimeoutError`).
            TransportError: this member's key files cannot be loaded.
        """
        context = self._tls.context(is_dialer=True)
        accept = partial(self._accept_dialed, peer.member)
        factory = partial(self._connection, context, is_dialer=True, accept=accept)
        async with asyncio.timeout(DIAL_TIMEOUT_S):
            _, connection = await asyncio.get_running_loop().create_connection(factory, *address)
        return connection


class _OwnFailure(asyncio.Protocol):
    """An accepted connection that cannot be served because this member's keys cannot be loaded."""

    def __init__(self, on_event: Callable[[PeerEvent], None], detail: str) -> None:
        self._on_event, self._detail = on_event, detail

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Close the connection and report why."""
        transport.close()
        address = address_text(transport.get_extra_info("peername"))
        self._on_event(PeerRefused(address, None, RefusalReason.OWN_KEYS, self._detail))
