"""The listeners of one server, as its configuration wants them."""

import time
from collections.abc import Callable

from replica_manager.config.schema import Config
from replica_manager.intake.forwarding import IpAddress
from replica_manager.intake.framed_listener import FramedListener
from replica_manager.intake.front_door import FrontDoor
from replica_manager.intake.http_listener import HttpListener
from replica_manager.intake.http_payloads import HttpPayloads, UntrustedPayloads
from replica_manager.intake.port import IntakePort
from replica_manager.protocol.large_values import NewBuffer
from replica_manager.server.settings import request_bytes_max


class ServerListeners:
    """Makes them."""

    def __init__(self, config: Config, new_buffer: NewBuffer, record: Callable[..., object]) -> None:
        """Read the certificate, if there is one; `record` takes the kind of an event, and its data by name.

        Raises:
            CertificateUnusable: it cannot be used.
        """
        self._config = config
        self._record = record
        is_http = config.service.listen == "http"
        plain = FrontDoor(new_buffer=new_buffer, spool_bytes_max=config.limits.spool_bytes_max)
        self._door = FrontDoor.of(config, new_buffer) if is_http else plain

    async def watch_certificate(self) -> None:
        """Follow the certificate's files, if there are any."""
        if self._door.certificate is not None:
            await self._door.certificate.watch(
                lambda expires: self._record("site_certificate_loaded", expires=expires),
                lambda reason: self._record("site_certificate_refused", reason=reason),
            )

    def http(self, port: IntakePort, connections_max: int) -> HttpListener:
        """Return the listener for HTTP clients."""
        limit = self._config.limits.request_bytes_max
        return HttpListener(port, limit, connections_max, self._rejected, _now_ms, self._door)

    def framed(self, port: IntakePort, connections_max: int) -> FramedListener:
        """Return the listener for `spare proxy` and framed clients."""
        limit = request_bytes_max(self._config)
        heads = self._door.head_limits
        checked = HttpPayloads(port, limit, heads) if self._config.service.listen == "http" else port
        listener = FramedListener(checked, limit, connections_max, self._rejected, _now_ms, self._door)
        if self._door.forwards_headers:
            untrusted = UntrustedPayloads(port, limit, self._door.new_buffer, heads)
            listener.port_for = lambda peer: checked if self._is_trusted(peer) else untrusted
        return listener

    def _is_trusted(self, peer: IpAddress | None) -> bool:
        """Whether a framed client may name its own clients: it runs on this machine, or is a trusted proxy."""
        cell = self._config.cell
        is_local = (peer is not None and peer.is_loopback) or (cell.kind, cell.network) == ("one-machine", "namespaces")
        if is_local or self._door.trusts(peer):
            return True
        self._record("proxy_untrusted", address=str(peer))
        return False

    def _rejected(self, reason: str) -> None:
        self._record("client_rejected", reason=reason)


def _now_ms() -> float:
    return time.monotonic() * 1000
