"""The NFS listener as a part of the proxy. Only a proxy that has this part loads the rest of the package."""

import socket
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from ipaddress import ip_network
from pathlib import Path

from replica_manager.intake.forwarding import IpNetwork
from replica_manager.proxy.part import Context, Endpoint, Part

LOOPBACK_NETWORKS = (ip_network("127.0.0.0/8"), ip_network("::1"))


@dataclass(frozen=True, slots=True)
class NfsSettings:
    """The settings of a proxy's NFS listener."""

    listening: socket.socket
    key: bytes = field(repr=False)
    """The secret `front_key`, with which the proxy authenticates its requests."""
    allowed: Sequence[IpNetwork] = LOOPBACK_NETWORKS
    is_selective: bool = False
    """Whether the cell has selective execution. A wrong value costs only speed."""
    memory: Path | None = None
    """The path, without a suffix, of the files in which the proxy remembers its clients."""
    ends_listings: bool = True
    """False while a client may return to release 0.4.0. Linux takes its BAD_COOKIE for the end of the directory."""


class NfsPart(Part):
    """Serves NFS clients."""

    def __init__(self, settings: NfsSettings, context: Context) -> None:
        from replica_manager.proxy.nfs.clients import Clients
        from replica_manager.proxy.nfs.listener import NfsListener
        from replica_manager.proxy.nfs.memory import MemoryFile
        from replica_manager.proxy.nfs.relay import Relay

        self._log, port = context.log, settings.listening.getsockname()[1]
        self._file = file = None if settings.memory is None else MemoryFile(settings.memory, port, context.log)
        clients = None if file is None else Clients(file.identity, file.memory, file.save)
        relay = Relay(
            context.port,
            settings.key,
            context.log,
            is_selective=settings.is_selective,
            clients=clients,
            ends_listings=settings.ends_listings,
            mark_for=context.mark_for,
        )
        self._listener = NfsListener(
            relay, settings.allowed, context.door, context.connections_max, context.on_rejected, time.monotonic
        )
        self.endpoint = Endpoint(self._listener, settings.listening, "NFS clients")

    @property
    def connection_count(self) -> int:
        return len(self._listener.connections)

    @property
    def is_busy(self) -> bool:
        return bool(self._listener.tasks)

    def on_rolled_back(self) -> None:
        self._listener.relay.clients.forget_replies()
        self._log("nfs-rolled-back", "warning: NFS clients may have cached changes that are lost; mount them again")

    def close(self) -> None:
        if self._file is not None:
            self._file.close()

    def finish(self) -> None:
        """See `Part`. Clients send their other calls again to the next proxy."""
        self._listener.is_finishing = True
