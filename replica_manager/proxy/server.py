"""`spare proxy` for `mode = "spare"`: an HTTP listener in front of a failover client."""

import random
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from replica_manager.client.failover_client import Dial, FailoverClient, monotonic_ms
from replica_manager.client.failover_values import FailoverSettings
from replica_manager.intake.front_door import FrontDoor
from replica_manager.intake.stream_visits import StreamVisits
from replica_manager.intake.write_groups import WriteGroups
from replica_manager.protocol.addresses import Address
from replica_manager.protocol.framed_messages import ToServer
from replica_manager.proxy.gateway.part import GatewayHooks
from replica_manager.proxy.http.part import HttpSettings
from replica_manager.proxy.http.port import GroupingSender, LargeUploads, ProxyPort, RequestSender
from replica_manager.proxy.link import dial_plain
from replica_manager.proxy.listeners import BaseProxy
from replica_manager.proxy.nfs.part import NfsSettings
from replica_manager.proxy.postgresql.part import PostgresSettings
from replica_manager.proxy.server_finder import ServerFinder
lazy from images.services.front_key import signing_keys
lazy from replica_manager.client.front_link import FrontLink

if TYPE_CHECKING:
    from replica_manager.proxy.monitor import ProxyMonitor


@dataclass(frozen=True, slots=True)
class ProxySettings:
    """The configuration of a proxy."""

    addresses: Sequence[Address]
    """The framed-protocol address of each server."""
    request_bytes_max: int
    """The cell's size limit for one request, including its headers."""
    connections_max: int = 8192
    failover: FailoverSettings = field(default_factory=FailoverSettings)
    door: FrontDoor = field(default_factory=FrontDoor)
    finder: ServerFinder | None = None
    """Follows servers that move. Without it, `addresses` are fixed."""
    gateway: GatewayHooks | None = None
    dial: Dial = dial_plain
    monitor: ProxyMonitor | None = None
    postgres: PostgresSettings | None = None
    parts: Sequence[object] = ()
    """The settings of further parts; see `listeners.PARTS`. `gateway` and `postgres` may be given here instead."""


class FailoverProxy(BaseProxy):
    """An HTTP proxy for one cell. Run it with `serve`."""

    port: ProxyPort

    def __init__(self, settings: ProxySettings, tell: Callable[[str], None]) -> None:
        """Create the proxy. `tell` receives log lines for the operator."""
        super().__init__(settings.door, tell, settings.monitor)
        self._finder, self._server_count = settings.finder, len(settings.addresses)
        wanted = [HttpSettings(None), settings.gateway, settings.postgres, *settings.parts]
        self._checked_count = 0
        self._client = FailoverClient(
            settings.addresses,
            settings.failover,
            generator=random.Random(),
            on_note=self._on_note,
            new_buffer=self._door.new_buffer,
            dial=settings.dial,
            on_ordered=None if self._on_ordered is None else self._report_sequence,
            new_front=_front_links(wanted),
        )
        self._writes = WriteGroups(self._client.takes_groups, monotonic_ms, self._loop.call_later)
        sender: RequestSender = LargeUploads(self._client, self._door.spool_bytes_max, self._loop.call_soon)
        if settings.postgres is None:
            sender = GroupingSender(sender, self._writes)
        self.port = ProxyPort(sender, self._loop.call_soon)
        self._create_parts(wanted, settings.request_bytes_max, settings.connections_max, self._mark_for)
        if settings.postgres is None:
            self.listener.visits = StreamVisits(self.port, settings.request_bytes_max, self._loop.call_later)
            self._client.on_stream_news = self.listener.visits.on_news

    async def serve(self, listening: socket.socket | None) -> None:
        """Serve on a bound socket until a signal arrives, then finish the pending requests and return."""
        self._http.listen_on(listening)
        self._confine(*([] if self._finder is None else [self._finder.path]))
        async with self._client:
            following = [] if self._finder is None else [self._finder.follow(self._client)]
            await self._serve(*following)

    def _mark_for(self, is_read: bool) -> bytes:
        mark = self._client.checked_mark(is_read)
        self._checked_count += bool(mark)
        return mark

    def _report_sequence(self, payload: bytes, sequence: int) -> None:
        assert self._on_ordered is not None
        for request in self._writes.requests_in(payload):
            self._on_ordered(request, sequence)

    def _links(self) -> tuple[int, str]:
        connected = set(filter(self._client.is_connected, range(self._server_count)))
        if self._finder is not None and connected and connected <= self._finder.useless:
            return len(connected), "every connected server is silent, cut off from the others, or replaced by a standby"
        return len(connected), "" if connected else "no server is connected"

    def _summary(self) -> str:
        checked = f", {self._checked_count} requests without a signature" if self._checked_count else ""
        return f"{super()._summary()}; {self._client.core.repeated} retries, {self.port.opened} client ids{checked}"


def _front_links(parts: Sequence[object]) -> Callable[[Callable[[ToServer], None]], FrontLink] | None:
    """Return what opens a session for checked requests. A session speaks for all parts, so they need the same key."""
    keys = {part.key for part in parts if isinstance(part, (PostgresSettings, NfsSettings))}
    if len(keys) != 1:
        return None
    return partial(FrontLink, signing_keys(keys.pop()))


async def run_proxy(settings: ProxySettings, listening: socket.socket | None, tell: Callable[[str], None]) -> None:
    """Serve HTTP on a bound socket until a signal stops the proxy.

    The socket must not be listening yet; a gateway needs none. `tell` receives log lines for the operator.
    """
    await FailoverProxy(settings, tell).serve(listening)
