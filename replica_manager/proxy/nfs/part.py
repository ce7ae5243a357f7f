"""The NFS listener as a part of the proxy. Only a proxy that has this part loads the rest of the package."""

import errno
import os
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from ipaddress import ip_network
from pathlib import Path

from replica_manager.intake.forwarding import IpNetwork
from replica_manager.protocol.addresses import Address
from replica_manager.proxy.part import Context, Endpoint, Part
from replica_manager.system.tcp import family_of
lazy from replica_manager.proxy.nfs.clients import Clients
lazy from replica_manager.proxy.nfs.listener import NfsListener
lazy from replica_manager.proxy.nfs.memory import MemoryFile
lazy from replica_manager.proxy.nfs.no_locks import refuse_locks
lazy from replica_manager.proxy.nfs.own_machine import refusing_local_locks
lazy from replica_manager.proxy.nfs.relay import Relay

LOOPBACK_NETWORKS = (ip_network("127.0.0.0/8"), ip_network("::1"))
_IP_FREEBIND = 15
_MAY_HANG = "so a program that locks a file on an NFS mount may hang instead of getting an error"
_LOCK_REFUSED = "an NFS client has asked for a file lock, and got an error: the cell serves no locks"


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
    believes_any_port: bool = False
    portmapper: socket.socket | None = None
    """Where clients ask for locks; see `no_locks`."""


@contextmanager
def refusing_locks(portmapper: Address | None, tell: Callable[[str], None]) -> Iterator[socket.socket | None]:
    """Yield `NfsSettings.portmapper`. Without an address, the clients are on this machine; see `own_machine`."""
    if portmapper is None:
        if os.geteuid():
            tell(f"warning: the proxy does not run as root, {_MAY_HANG}")
        with refusing_local_locks():
            yield None
    elif listening := bind_portmapper(portmapper, tell):
        with listening:
            yield listening
    else:
        yield None


def bind_portmapper(address: Address, tell: Callable[[str], None]) -> socket.socket | None:
    """Bind an address that the host may get only later. After a failure, locks wait instead of failing at once."""
    listening = socket.socket(family_of(address.host), socket.SOCK_STREAM)
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    listening.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
    try:
        listening.bind(address)
        listening.listen()
    except OSError as error:
        listening.close()
        hint = "stop rpcbind" if error.errno == errno.EADDRINUSE else "give the proxy CAP_NET_BIND_SERVICE"
        tell(f"warning: cannot listen on {address.text} ({error.strerror}), {_MAY_HANG}; {hint}")
        return None
    return listening


class NfsPart(Part):
    """Serves NFS clients."""

    def __init__(self, settings: NfsSettings, context: Context) -> None:
        self._log, port = context.log, settings.listening.getsockname()[1]
        self._refuse_locks = refuse_locks  # Loads it now: a gateway that has given up root may be unable to.
        self._file = file = None if settings.memory is None else MemoryFile(settings.memory, port, context.log)
        clients = None if file is None else Clients(file.identity, file.memory, file.save)
        relay = Relay(
            context.port,
            settings.key,
            context.log,
            is_selective=settings.is_selective,
            clients=clients,
            mark_for=context.mark_for,
        )
        self._listener = NfsListener(
            relay,
            settings.allowed,
            context.door,
            context.connections_max,
            context.on_rejected,
            time.monotonic,
            believes_any_port=settings.believes_any_port,
        )
        self._portmapper = settings.portmapper
        self.endpoint = Endpoint(self._listener, settings.listening, "NFS clients")

    @property
    def connection_count(self) -> int:
        return len(self._listener.connections)

    @property
    def is_busy(self) -> bool:
        return bool(self._listener.tasks)

    async def work(self) -> None:
        if self._portmapper is not None:
            await self._refuse_locks(self._portmapper, lambda: self._log("nfs-lock", _LOCK_REFUSED))

    def on_rolled_back(self) -> None:
        self._listener.relay.clients.forget_replies()
        self._log("nfs-rolled-back", "warning: NFS clients may have cached changes that are lost; mount them again")

    def close(self) -> None:
        if self._file is not None:
            self._file.close()

    def finish(self) -> None:
        """See `Part`. Clients send their other calls again to the next proxy."""
        self._listener.is_finishing = True
