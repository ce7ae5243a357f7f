"""The settings with which a server or the proxy accepts clients: the `[http]` section, and where to buffer values."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from ipaddress import ip_network
from pathlib import Path

from replica_manager.config.schema import Config
from replica_manager.intake.arrival import PARTIAL_MS_MAX
from replica_manager.intake.forwarding import ForwardedHeaders, IpAddress, IpNetwork, Origin, is_among, parse_ip
from replica_manager.intake.http_head import DEFAULT_LIMITS, EditHeaders, HeadLimits
from replica_manager.intake.site_certificate import SiteCertificate
from replica_manager.protocol.large_values import MemoryBuffer, NewBuffer

IDLE_MS_MAX = 300_000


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
    def of(cls, config: Config, new_buffer: NewBuffer = MemoryBuffer) -> "FrontDoor":
        """Build the settings from a validated configuration.

        Raises:
            CertificateUnusable: the configured certificate cannot be used.
        """
        http = config.http
        certificate = SiteCertificate(Path(http.tls_certificate), Path(http.tls_key)) if http.tls_certificate else None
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
    return parse_ip(name[0]) if isinstance(name, tuple) else None
