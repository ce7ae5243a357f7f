"""What the HTTP and the framed listener share: their settings, and the limits on their connections."""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import ip_network
from pathlib import Path
from typing import Any

from replica_manager.config.schema import Config
from replica_manager.intake.arrival import PARTIAL_MS_MAX, Arrival, HeldBytes
from replica_manager.intake.forwarding import ForwardedHeaders, IpAddress, IpNetwork, Origin, is_among, parse_ip
from replica_manager.intake.http_head import DEFAULT_LIMITS, EditHeaders, HeadLimits
from replica_manager.intake.paced_writer import PacedWriter
from replica_manager.intake.port import IntakePort
from replica_manager.intake.site_certificate import SiteCertificate
from replica_manager.intake.unread_replies import Backlog, UnreadReplies
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.large_values import MemoryBuffer, NewBuffer
from replica_manager.protocol.requests import Outcome

IDLE_MS_MAX = 300_000
_parse_peer = lru_cache(maxsize=256)(parse_ip)


@dataclass(frozen=True, slots=True)
class FrontDoor:
    """The settings of a listener. The default is plain HTTP without forwarded headers."""

    forwards_headers: bool = False
    trusted_proxies: Sequence[IpNetwork] = ()
    has_proxy_protocol: bool = False
    """Whether connections from trusted proxies start with a PROXY protocol header."""
    certificate: SiteCertificate | None = None
    new_buffer: NewBuffer = MemoryBuffer
    spool_bytes_max: int = 1024 * 1024 * 1024
    head_limits: HeadLimits = DEFAULT_LIMITS
    client_timeout_ms: int = PARTIAL_MS_MAX
    idle_timeout_ms: int = IDLE_MS_MAX
    body_bytes_per_s_min: int = 0

    @classmethod
    def of(cls, config: Config, new_buffer: NewBuffer = MemoryBuffer) -> FrontDoor:
        """Build the settings from a validated configuration.

        Raises:
            CertificateUnusable: the configured certificate cannot be used.
        """
        http, certificate = config.http, None
        if http.tls_certificate:
            is_front = bool(config.front.postgresql_port)  # its proxy starts before the unit that provides the files
            certificate = SiteCertificate(Path(http.tls_certificate), Path(http.tls_key), may_come_later=is_front)
        trusted = tuple(ip_network(text) for text in http.trusted_proxies)
        return cls(
            http.forwarded_headers,
            trusted,
            http.proxy_protocol,
            certificate,
            new_buffer,
            config.limits.spool_bytes_max,
            HeadLimits(http.head_bytes_max, http.header_lines_max, http.target_bytes_max),
            http.client_timeout_ms,
            http.idle_timeout_ms,
            http.body_bytes_per_s_min,
        )

    def trusts(self, address: IpAddress | None) -> bool:
        """Return whether `address` is that of a trusted proxy."""
        return is_among(address, self.trusted_proxies)

    def editor(self, origin: Origin) -> EditHeaders | None:
        """Return the header editor for requests from `origin`, or None if forwarded headers are off."""
        return ForwardedHeaders(origin, self.trusted_proxies) if self.forwards_headers else None


def peer_of(transport: asyncio.BaseTransport) -> IpAddress | None:
    """Return the peer's address, or None if the connection is already closed."""
    name = transport.get_extra_info("peername")
    return _parse_peer(name[0]) if isinstance(name, tuple) else None


class Connection(asyncio.Protocol):
    """What the connections of both listeners share. A subclass sets `_transport` and `_writer` when it is connected."""

    _writer: PacedWriter

    def __init__(self, listener: ClientListener[Any]) -> None:
        self._on_rejected = listener.on_rejected
        self._transport: asyncio.Transport | None = None
        self._arrival = Arrival(listener.held)
        self._backlog = Backlog()

    def client_opened(self, token: int, client: ClientId | None) -> None:
        """See `ReplySink`."""
        raise NotImplementedError

    def replied(self, client: ClientId, number: int, outcome: Outcome, reply: bytes) -> None:
        """See `ReplySink`."""
        raise NotImplementedError

    def pause_writing(self) -> None:
        """Stop sending, because the transport's write buffer is full."""
        self._writer.pause()

    def resume_writing(self) -> None:
        """Continue sending, because the transport's write buffer has drained."""
        self._writer.resume()

    @property
    def unread_bytes(self) -> int:
        """The reply bytes that are still buffered in this process."""
        return 0 if self._transport is None else self._writer.unsent_bytes

    @property
    def spooled_bytes(self) -> int:
        """The part of `unread_bytes` that is in files."""
        return 0 if self._transport is None else self._writer.spooled_bytes

    def reject(self, reason: str) -> None:
        """Abort the connection and report `reason`."""
        if self._transport is not None:
            self._on_rejected(reason)
            self._transport.abort()

    def close(self) -> None:
        """Abort the connection, because the server is stopping."""
        if self._transport is not None:
            self._transport.abort()


class ClientListener[ConnectionT: Connection]:
    """The open connections of a listener, and the limits that they share."""

    def __init__(
        self,
        port: IntakePort,
        request_bytes_max: int,
        connections_max: int,
        on_rejected: Callable[[str], None],
        now_ms: Callable[[], float],
        door: FrontDoor | None = None,
    ) -> None:
        """`on_rejected` is called with the reason when a connection or a request is refused or aborted."""
        self.port = port
        self.request_bytes_max = request_bytes_max
        self.on_rejected = on_rejected
        self.now_ms = now_ms
        self.door = door or FrontDoor()
        self.held = HeldBytes(spooled_bytes_max=self.door.spool_bytes_max)
        self.unread = UnreadReplies(spooled_bytes_max=self.door.spool_bytes_max)
        self._connections_max = connections_max
        self.connections: set[ConnectionT] = set()

    def admit(self, connection: ConnectionT) -> bool:
        """Register a connection. Return False if the connection limit is reached."""
        if len(self.connections) >= self._connections_max:
            self.on_rejected(f"more than {self._connections_max} connections")
            return False
        self.connections.add(connection)
        return True

    def release(self, connection: ConnectionT) -> None:
        """Unregister a closed connection."""
        self.connections.discard(connection)
        self.unread.forget(connection)
        self.port.forget(connection)

    def close(self) -> None:
        """Abort all connections."""
        for connection in list(self.connections):
            connection.close()
