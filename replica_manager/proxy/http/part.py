"""The listeners for HTTP and for the framed protocol as parts of the proxy."""

import os
import socket
from typing import NamedTuple, cast

from replica_manager.intake.client_payloads import ClientPayloads
from replica_manager.intake.framed_listener import FramedListener, Untrusted
from replica_manager.intake.http_listener import HttpListener
from replica_manager.intake.http_payloads import HttpPayloads, UntrustedPayloads
from replica_manager.protocol.identifiers import CLIENT_ID_BYTES
from replica_manager.proxy.http.voting_ports import FramedClients, PayloadSender
from replica_manager.proxy.part import Context, Endpoint, Part
from replica_manager.system.clock import monotonic_ms

FRAMED_CLIENTS_MAX = 65_536


class HttpSettings(NamedTuple):
    """The settings of a proxy's HTTP listener, apart from `[http]`."""

    listening: socket.socket | None


class HttpPart(Part):
    """Serves HTTP or HTTPS clients."""

    has_short_connections = True

    def __init__(self, settings: HttpSettings, context: Context) -> None:
        limits = context.request_bytes_max, context.connections_max
        self.listener = HttpListener(context.entrance, *limits, context.on_rejected, monotonic_ms, context.door)
        self.listener.observer = context.observer
        self.listen_on(settings.listening)

    def listen_on(self, listening: socket.socket | None) -> None:
        """Set the socket, before the proxy serves."""
        scheme = "HTTP" if self.listener.door.certificate is None else "HTTPS"
        self.endpoint = None if listening is None else Endpoint(self.listener, listening, scheme)

    @property
    def connection_count(self) -> int:
        return len(self.listener.connections)

    @property
    def is_busy(self) -> bool:
        return bool(self.listener.connections) or (self.listener.visits is not None and self.listener.visits.is_busy)

    def finish(self) -> None:
        self.listener.finish()


class FramedSettings(NamedTuple):
    """The settings of a voting proxy's listener for the framed protocol."""

    listening: socket.socket
    is_http: bool
    """Whether each payload must be one HTTP request."""


class FramedPart(Part):
    """Serves clients of the framed protocol. Only a voting proxy has this part, and its entrance can `send`."""

    def __init__(self, settings: FramedSettings, context: Context) -> None:
        sender, limit = cast("PayloadSender", context.entrance), context.request_bytes_max
        clients = FramedClients(sender, FRAMED_CLIENTS_MAX, lambda: os.urandom(CLIENT_ID_BYTES))
        door, is_http = context.door, settings.is_http
        checked = HttpPayloads(clients, limit, door.head_limits) if is_http else ClientPayloads(clients)
        untrusted = None
        if is_http and door.forwards_headers:
            untrusted = Untrusted(UntrustedPayloads(clients, limit, door.new_buffer, door.head_limits), door.trusts)
        arguments = (checked, limit, context.connections_max, context.on_rejected, monotonic_ms, door)
        listener = FramedListener(*arguments, untrusted=untrusted, is_running=clients.is_running)
        self.endpoint = Endpoint(listener, settings.listening, "framed clients")
