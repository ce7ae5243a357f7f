"""Passes connections to the gRPC server, which ends their TLS.

gRPC cannot take over a listening socket, and the proxy binds its own before it enters the cell's network. So gRPC
listens on a private Unix socket. Its file is deleted at once, so nothing that cleans `/tmp` can cut the clients off.
"""

import asyncio
import os
import socket
import tempfile
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import ExitStack, aclosing
from typing import Any, cast

import grpc
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from cryptography.x509 import Certificate, InvalidVersion, load_pem_x509_certificates

from images.fabric_orderer.certificates import has_usual_key
from replica_manager.intake.site_certificate import SiteCertificate
from replica_manager.proxy.fabric.streams import WINDOW_BYTES, AtomicBroadcast
from replica_manager.proxy.part import Context
from replica_manager.system.errors import CertificateUnusable

MESSAGE_BYTES_MAX = 16 << 20
"""Above Fabric's usual limit of 10 MB, so that such an envelope gets a status and a reason."""
UNREAD_BYTES_MAX = 512 << 20
"""What gRPC may hold of all connections together. It collects a whole message before anything can check its sender."""
_OPTIONS = (
    ("grpc.max_receive_message_length", MESSAGE_BYTES_MAX),
    ("grpc.keepalive_permit_without_calls", 1),  # Fabric's clients send pings more often than gRPC allows by default.
    ("grpc.http2.max_ping_strikes", 0),
    ("grpc.http2.bdp_probe", 0),  # It would let each connection buffer many megabytes.
    ("grpc.http2.lookahead_bytes", WINDOW_BYTES),  # Without the probe, a stream would get 64 KiB for each round trip.
)


class FabricListener:
    """See `part.Listener`."""

    def __init__(self, service: AtomicBroadcast, certificate: SiteCertificate, context: Context) -> None:
        self._certificate, self._context = certificate, context
        self._renewals: deque[Any] = deque(maxlen=1)
        self.chain: list[Certificate] = []
        """What new connections get."""
        certificate.share(self._take)
        self.connections: set[_Client] = set()
        self._by_peer: dict[str, _Client] = {}
        self._unread_bytes = 0
        calls = {"Broadcast": service.broadcast, "Deliver": service.deliver}
        handlers = {name: self._handler(call) for name, call in calls.items()}
        self._server = grpc.aio.server(
            handlers=[grpc.method_handlers_generic_handler("orderer.AtomicBroadcast", handlers)],
            options=_OPTIONS,
            maximum_concurrent_rpcs=context.connections_max,
        )
        credentials = grpc.dynamic_ssl_server_credentials(self._renewed(), self._renewed)
        with tempfile.TemporaryDirectory(prefix="spare-fabric-") as directory:
            self._server.add_secure_port(f"unix:{directory}/grpc", credentials)
            self._socket_file = os.open(f"{directory}/grpc", os.O_PATH)

    def _handler(self, call: Callable[[AsyncIterator[bytes]], AsyncGenerator[bytes]]) -> Any:
        async def handle(messages: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
            async with aclosing(call(self._counted(messages, self._by_peer.get(context.peer())))) as responses:
                async for response in responses:
                    yield response

        return grpc.stream_stream_rpc_method_handler(handle)

    async def _counted(self, messages: AsyncIterator[bytes], client: _Client | None) -> AsyncIterator[bytes]:
        async for message in messages:
            if client is not None:  # TLS, HTTP/2 and gRPC have each put headers around it.
                self.count(client, -(len(message) + len(message) // 64 + 64))
            yield message

    def count(self, client: _Client, size: int) -> None:
        """Note that gRPC holds more or less of a connection. Beyond the limit, end the one that holds most."""
        size = max(size, -client.unread_bytes)
        client.unread_bytes += size
        self._unread_bytes += size
        if self._unread_bytes > UNREAD_BYTES_MAX:
            largest = max(self.connections, key=lambda one: one.unread_bytes)
            self._context.on_rejected(f"unfinished messages exceed {UNREAD_BYTES_MAX >> 20} MiB, and it has sent most")
            self.forget(largest)
            largest.transport.abort()

    def forget(self, client: _Client) -> None:
        """Stop counting a connection."""
        self.connections.discard(client)
        self._by_peer.pop(client.peer, None)
        self._unread_bytes -= client.unread_bytes
        client.unread_bytes = 0

    async def serve(self) -> None:
        """Run the gRPC server until cancelled."""
        try:
            await self._server.start()
            await asyncio.Event().wait()
        finally:
            await self._server.stop(None)

    def _take(self, chain: bytes, key: bytes) -> None:
        """With other keys that OpenSSL accepts, gRPC keeps its former certificate, or every handshake fails."""
        try:
            certificates = load_pem_x509_certificates(chain)
            public = load_pem_private_key(key, None).public_key() if has_usual_key(certificates[0]) else None
        except ValueError, TypeError, InvalidVersion, UnsupportedAlgorithm:
            public = None
        curve = public.curve if isinstance(public, ec.EllipticCurvePublicKey) else None
        if not isinstance(public, rsa.RSAPublicKey) and not isinstance(curve, ec.SECP256R1 | ec.SECP384R1):
            error = CertificateUnusable(self._certificate.files[0], "gRPC needs an RSA, P-256 or P-384 key")
            error.hint = "have it issued for a key from `openssl genpkey`, with no options but the size or the curve"
            raise error
        self.chain = certificates
        self._renewals.append(grpc.ssl_server_certificate_configuration([(key, chain)]))

    def _renewed(self) -> Any:
        """gRPC asks before each handshake, in its own threads. Return None unless the proxy has accepted new files."""
        try:
            return self._renewals.pop()
        except IndexError:
            return None

    def connection(self) -> asyncio.BaseProtocol:
        return _Client(self)

    def admits(self) -> bool:
        """Return whether there is room for another connection."""
        if not (has_room := len(self.connections) < self._context.connections_max):
            self._context.on_rejected("there are too many connections")
        return has_room

    async def connect(self, client: _Client) -> _Side | None:
        """Return a new connection to the gRPC server, or log why there is none."""
        loop, path = asyncio.get_running_loop(), f"/proc/self/fd/{self._socket_file}"
        try:
            with ExitStack() as unless_connected:
                link = unless_connected.enter_context(socket.socket(socket.AF_UNIX))
                link.setblocking(False)
                link.bind("")  # gRPC tells each call the name that Linux chooses here.
                await loop.sock_connect(link, path)
                unless_connected.pop_all()
            client.peer = f"unix-abstract:{link.getsockname()[1:].decode()}"
            self._by_peer[client.peer] = client
            return (await loop.create_unix_connection(lambda: _Side(client), sock=link))[1]
        except OSError as error:
            self._context.on_rejected(f"its connection cannot be passed to gRPC: {error.strerror}")
            return None

    def sweep(self) -> None:
        """gRPC ends the connections that do not finish their handshake."""

    def close(self) -> None:
        for connection in list(self.connections):
            connection.transport.abort()
        os.close(self._socket_file)


class _Side(asyncio.Protocol):
    """Writes what it reads to the other side, and no faster than that takes it."""

    transport: asyncio.Transport

    def __init__(self, other: _Side | None = None) -> None:
        self.other = other

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        if self.other is not None and not self.other.transport.is_closing():
            self.other.transport.write(data)

    def pause_writing(self) -> None:
        if self.other is not None:
            self.other.transport.pause_reading()

    def resume_writing(self) -> None:
        if self.other is not None and not self.other.transport.is_closing():
            self.other.transport.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        if self.other is not None:
            self.other.transport.close()


class _Client(_Side):
    def __init__(self, listener: FabricListener) -> None:
        super().__init__()
        self._listener, self._early = listener, b""
        self.peer, self.unread_bytes = "", 0
        self._connecting: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        if not self._listener.admits():
            self.transport.abort()
            return
        self._listener.connections.add(self)
        self._connecting = asyncio.create_task(self._connect())

    def data_received(self, data: bytes) -> None:
        if self.other is None:
            self._early += data
            self.transport.pause_reading()
        else:
            super().data_received(data)
            self._listener.count(self, len(data))

    async def _connect(self) -> None:
        self.other = await self._listener.connect(self)
        if self.other is None:
            self.transport.abort()
            return
        self.transport.resume_reading()
        self.data_received(self._early)

    def connection_lost(self, exc: Exception | None) -> None:
        self._listener.forget(self)
        if self._connecting is not None:
            self._connecting.cancel()
        super().connection_lost(exc)
