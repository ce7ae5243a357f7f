"""Creates the client listeners of a server and opens their ports."""

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial

from agreement.identifiers import MemberId
from replica_manager.config.member_addresses import framed_address, public_address
from replica_manager.config.schema import Config
from replica_manager.intake.client_payloads import ClientPayloads
from replica_manager.intake.forwarding import IpAddress
from replica_manager.intake.framed_listener import FramedListener, Untrusted
from replica_manager.intake.front_door import FrontDoor
from replica_manager.intake.http_listener import HttpListener
from replica_manager.intake.http_payloads import HttpPayloads, UntrustedPayloads, is_one_request
from replica_manager.intake.kept_sockets import KeptSockets
from replica_manager.intake.link_admission import ProxyJudge, ProxyLinks
from replica_manager.intake.port import IntakePort
from replica_manager.intake.stream_visits import StreamVisits
from replica_manager.intake.write_groups import WriteGroups
from replica_manager.protocol.addresses import Address
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.large_values import NewBuffer
from replica_manager.protocol.status import SiteCertificate
from replica_manager.server.checked_intake import CheckedIntake
from replica_manager.server.group_ports import EnvelopePort, GroupingPort, GroupIntake
from replica_manager.server.lifecycle import Lifecycle
from replica_manager.server.own_name import listening_address
from replica_manager.server.settings import request_bytes_max
from replica_manager.server.stream_ports import StreamListeners, VisitPort
from replica_manager.system.clock import monotonic_ms
from replica_manager.system.event_loop import close_server
from replica_manager.system.tcp import admit_connections, drop_dead_clients, family_of, port_failure

SWEEP_INTERVAL_S = 5.0
BACKLOG = 1024
UNTRUSTED_MEMORY_MS, UNTRUSTED_MAX = 3_600_000, 256
"""An untrusted proxy is logged once in this time, and so are at most this many. A proxy may connect every second."""


@dataclass(frozen=True, slots=True)
class ProcessSockets:
    """The listening sockets that outlive one run of a server."""

    published: int | None = None
    """The descriptor of the socket for `publish`, if the process inherited one."""
    kept: KeptSockets = field(default_factory=KeptSockets)


class ServerListeners:
    """Creates HTTP and framed listeners with the configured limits and TLS settings."""

    def __init__(
        self,
        config: Config,
        new_buffer: NewBuffer,
        record: Callable[..., object],
        list_servers: Callable[[], dict[int, Address]],
        judge: ProxyJudge,
        last_request: Callable[[ClientId], tuple[int, int]],
        is_running: Callable[[ClientId], bool],
    ) -> None:
        """Load the site certificate, if one is configured.

        `record` logs an event. `list_servers` returns the framed addresses of the servers, for proxies. `judge`,
        `last_request` and `is_running` are for the `FramedListener`.

        Raises:
            CertificateUnusable: the certificate or its key cannot be used.
        """
        self._config = config
        self._record = record
        self._untrusted_ms: dict[IpAddress | None, float] = {}
        is_http = config.service.listen == "http" and not config.front.is_enabled
        plain = FrontDoor(new_buffer=new_buffer, spool_bytes_max=config.limits.spool_bytes_max)
        self._door = FrontDoor.of(config, new_buffer) if is_http else plain
        self._list_servers, self._judge, self._last_request = list_servers, judge, last_request
        self._is_running = is_running
        self.streams = StreamListeners()

    def certificate_status(self) -> SiteCertificate | None:
        """Describe the site certificate for the status, if there is one."""
        if self._door.certificate is None:
            return None
        status = self._door.certificate.status()
        return SiteCertificate(status.starts_s, status.expires_s, status.error)

    async def watch_certificate(self) -> None:
        """Reload the site certificate, if there is one, whenever its files change."""
        if self._door.certificate is not None:
            await self._door.certificate.watch(
                lambda expires: self._record("site_certificate_loaded", expires=expires),
                lambda reason: self._record("site_certificate_refused", reason=reason),
            )

    def http(self, port: IntakePort, connections_max: int, groups: GroupIntake | None = None) -> HttpListener:
        """Return the listener for HTTP clients. With `groups`, it groups their writes."""
        limit, call_later = self._config.limits.request_bytes_max, asyncio.get_running_loop().call_later
        visits = StreamVisits(port, limit, call_later)
        self.streams.add_own(visits)
        if groups is not None:
            writes = WriteGroups(groups.is_offered, monotonic_ms, call_later)
            port = GroupingPort(EnvelopePort(port, groups), writes)
        parts = (port, limit, connections_max, self._rejected, monotonic_ms, self._door)
        listener = HttpListener(*parts, reuses_clients=True)
        listener.visits = visits
        return listener

    def framed(
        self,
        port: IntakePort,
        connections_max: int,
        groups: GroupIntake | None = None,
        checks: CheckedIntake | None = None,
    ) -> FramedListener:
        """Return the listener for `spare proxy` and framed clients.

        With `groups`, trusted ones may send envelopes. With `checks`, a proxy with the front key need not sign.
        """
        limit = request_bytes_max(self._config)
        heads = self._door.head_limits
        checked = HttpPayloads(port, limit, heads) if self._config.service.listen == "http" else port
        untrusted = None
        if self._door.forwards_headers:
            untrusted = Untrusted(UntrustedPayloads(port, limit, self._door.new_buffer, heads), self._is_trusted)
        # A proxy with a key has checked each request without privileges, so this process need not parse it as root.
        keyed: IntakePort = ClientPayloads(port)
        if groups is not None:
            keyed = EnvelopePort(keyed, groups)
            checked = EnvelopePort(checked, groups, lambda member: is_one_request(member, limit, heads))
        if self._config.service.listen == "http":
            keyed = VisitPort(port, keyed, self.streams)
        parts = (checked, limit, connections_max, self._rejected, monotonic_ms, self._door)
        links = ProxyLinks(self._judge, keyed, self._config.front.is_enabled)
        return FramedListener(
            *parts,
            untrusted=untrusted,
            list_servers=self._list_servers,
            links=links,
            last_request=self._last_request,
            is_running=self._is_running,
            new_session=None if checks is None else checks.connection,
        )

    def _is_trusted(self, peer: IpAddress | None) -> bool:
        """Return whether a framed client may report client addresses: it must be local or a trusted proxy."""
        is_local = (peer is not None and peer.is_loopback) or self._config.cell.has_namespaces
        if is_local or self._door.trusts(peer):
            return True
        now_ms = monotonic_ms()
        recent = {source: at_ms for source, at_ms in self._untrusted_ms.items() if now_ms - at_ms < UNTRUSTED_MEMORY_MS}
        if peer not in recent and len(recent) < UNTRUSTED_MAX:
            self._untrusted_ms = recent | {peer: now_ms}
            self._record("proxy_untrusted", address=str(peer))
        return False

    def _rejected(self, reason: str) -> None:
        self._record("client_rejected", reason=reason)


class ClientPorts:
    """Opens the client ports of one run of a server."""

    def __init__(
        self,
        config: Config,
        server_id: int,
        listeners: ServerListeners,
        port: IntakePort,
        sockets: ProcessSockets,
        lifecycle: Lifecycle,
        stack: contextlib.AsyncExitStack,
        record: Callable[..., None],
        on_listening: Callable[[], None],
        groups: GroupIntake | None = None,
        checks: CheckedIntake | None = None,
    ) -> None:
        """Requests go to `port`. `stack` closes the listeners. `on_listening` is called when the public port opens."""
        self._config, self._id, self._listeners, self._port = config, server_id, listeners, port
        self._sockets, self._lifecycle, self._stack = sockets, lifecycle, stack
        self._record, self._on_listening, self._groups, self._checks = record, on_listening, groups, checks
        self._opened: list[HttpListener | FramedListener] = []
        self._accepting: list[asyncio.Server] = []

    def finish(self) -> None:
        """Refuse new connections, and close each HTTP connection after its reply."""
        for server in self._accepting:
            self._lifecycle.spawn(close_server(server))
        self._sockets.kept.close()
        for listener in self._opened:
            if isinstance(listener, HttpListener):
                listener.finish()

    @property
    def is_drained(self) -> bool:
        """Whether all replies have left this process."""
        return not any(connection.unread_bytes for listener in self._opened for connection in listener.connections)

    async def open(self) -> None:
        """Listen for clients. An HTTP cell also opens a port for the framed protocol, if it has an address for it.

        A cell with a front opens only the latter, because its public port would be a way around the front.

        If a port cannot be opened, the run ends with that error.
        """
        try:
            await self._open_listeners()
        except ProcessError as error:
            self._lifecycle.end_with(error)

    async def _open_listeners(self) -> None:
        public, framed = _main_address(self._config, self._id), framed_address(self._config, self._id)
        new_framed = partial(self._listeners.framed, groups=self._groups, checks=self._checks)
        if public == framed:
            await self._open_listener(new_framed(ClientPayloads(self._port), self._admit_connections(1)), public)
            return
        connections_max = self._admit_connections(1 if framed is None else 2)
        if framed is not None:
            await self._open_listener(new_framed(self._port, connections_max), framed)
        await self._open_listener(self._listeners.http(self._port, connections_max, self._groups), public)

    def _admit_connections(self, listener_count: int) -> int:
        """Return the connection limit per listener, lowered if the limit on open files requires it."""
        wanted = self._config.limits.connections_max
        admitted = admit_connections(wanted * listener_count) // listener_count
        if admitted < wanted:
            detail = f"only {admitted} of {wanted} connections fit the limit on open files; raise it (ulimit -n)"
            self._record("limit_reached", limit="connections_max", detail=detail)
        return admitted

    async def _open_listener(self, listener: HttpListener | FramedListener, address: Address) -> None:
        self._stack.callback(listener.close)
        self._opened.append(listener)
        self._lifecycle.repeat(SWEEP_INTERVAL_S, listener.sweep)
        is_public = address == _main_address(self._config, self._id)
        with _opening(address, is_public=address == public_address(self._config, self._id)):
            own = self._sockets.kept.take(listening_address(self._config, MemberId.server(self._id), address), _listen)
        for sock in [own, *(self._published_sockets() if is_public else ())]:
            drop_dead_clients(sock)
            server = await asyncio.get_running_loop().create_server(listener.connection, sock=sock, backlog=BACKLOG)
            self._stack.push_async_callback(close_server, server)
            self._accepting.append(server)
        if is_public:
            self._on_listening()
        self._record("intake_open", address=f"{address.host}:{address.port}")

    def _published_sockets(self) -> list[socket.socket]:
        # Use a duplicate: the inherited socket stays open for the next run in this process.
        published = self._sockets.published
        return [] if published is None else [socket.socket(fileno=os.dup(published))]


def require_client_ports(config: Config, server_id: int) -> None:
    """Check that a server could open its client ports, without accepting a connection.

    It opens them only once it serves. A server that failed then would have joined the cell for nothing, at every start.

    Raises:
        ProcessError: a port cannot be opened.
    """
    public = public_address(config, server_id)
    for address in filter(None, dict.fromkeys((_main_address(config, server_id), framed_address(config, server_id)))):
        with _opening(address, is_public=address == public), socket.socket(family_of(address.host)) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if probe.family == socket.AF_INET6:
                probe.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)  # as `socket.create_server` does
            probe.bind(listening_address(config, MemberId.server(server_id), address))


def _main_address(config: Config, server_id: int) -> Address:
    """Return the address that must be open for the server to count as listening."""
    framed = framed_address(config, server_id) if config.front.is_enabled else None
    return framed or public_address(config, server_id)


@contextlib.contextmanager
def _opening(address: Address, *, is_public: bool) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        key = "public_address" if is_public else "framed_address"
        raise ProcessError(*port_failure(f"{key} {address.text}", error)) from error


def _listen(address: Address) -> socket.socket:
    return socket.create_server(address, family=family_of(address.host), backlog=BACKLOG)
