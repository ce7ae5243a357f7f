"""Prepares what the proxies of all modes have: the monitor, the gateway and the listening sockets."""

import contextlib
import functools
import os
import socket
from collections.abc import Iterator
from typing import NamedTuple

from replica_manager.client.errors import CellNotHere
from replica_manager.config.address_plan import namespace_name
from replica_manager.config.schema import Config
from replica_manager.protocol.addresses import Address
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.proxy.fabric.part import FabricSettings
from replica_manager.proxy.nfs.part import LOOPBACK_NETWORKS, NfsSettings, refusing_locks
from replica_manager.proxy.postgresql.part import PostgresSettings
from replica_manager.proxy_startup.options import Options, Tell
from replica_manager.system.tcp import family_of, port_failure
lazy from replica_manager.admin.masking import mask
lazy from replica_manager.deploy.machine.network import namespaces
lazy from replica_manager.proxy.http.access_log import AccessFormat
lazy from replica_manager.proxy.monitor import AccessLog, ProxyMonitor
lazy from replica_manager.proxy_startup.gateway import started_gateway
lazy from replica_manager.system.line_writer import LineWriter

STDOUT, STDERR = 1, 2


class Parts(NamedTuple):
    """What a proxy serves."""

    http: socket.socket | None
    framed: socket.socket | None
    others: list[object]
    """The settings of the gateway and of the other listeners, as far as they are wanted."""


@contextlib.contextmanager
def monitored(options: Options) -> Iterator[tuple[ProxyMonitor | None, Tell]]:
    """Yield the access log and the metrics, if either is wanted, and the function that prints the proxy's messages."""
    metrics_address = options.addresses.metrics
    if metrics_address is None and options.access_format is None:
        yield None, options.progress()
        return
    with contextlib.ExitStack() as stack:
        listening = None if metrics_address is None else stack.enter_context(_bind(metrics_address))
        log = None
        tell = options.progress()
        if options.access_format is not None:
            log = AccessLog(AccessFormat(options.access_format, mask), LineWriter(STDOUT))
            stack.callback(log.writer.close)
            # Under systemd, both streams are one socket. Once the access log has filled it, a message would block too.
            if os.path.sameopenfile(STDOUT, STDERR):
                tell = options.progress(functools.partial(log.writer.write, is_urgent=True))
        yield ProxyMonitor(log, listening, options.certificate_status, options.drain_s), tell


@contextlib.contextmanager
def open_parts(config: Config, options: Options, monitor: ProxyMonitor | None, tell: Tell) -> Iterator[Parts]:
    """Start the gateway, bind the addresses here or `inside` the clients' network, and move into that network."""
    others: list[object] = []
    with contextlib.ExitStack() as stack:
        if gateway := options.gateway:  # Its threads must start before the network namespace changes.
            registry = monitor.registry if monitor else None
            others.append(stack.enter_context(started_gateway(config, gateway, registry, tell)))
        if options.inside:
            _enter_clients_network(config)
        wanted = options.addresses
        http, framed, postgres, nfs = (
            None if address is None else stack.enter_context(_bind(address))
            for address in (wanted.http, wanted.framed, wanted.postgres, wanted.nfs)
        )
        portmapper = stack.enter_context(refusing_locks(options.nfs.portmapper, tell)) if options.nfs else None
        if fabric := options.fabric:
            listening = stack.enter_context(_bind(fabric.address))
            others.append(FabricSettings(listening, *fabric[1:], options.state_dir, config.cell.f))
        # With a standby, each cell gets its own source of sockets instead, because either may be down.
        if config.cell.has_namespaces and not options.inside and options.standby is None:
            _enter_clients_network(config)
        if options.postgres and postgres:
            others.append(PostgresSettings(postgres, *options.postgres))
        if options.nfs and nfs:
            allowed = options.nfs.allowed or LOOPBACK_NETWORKS
            is_selective = config.byzantine.execution == "selective"
            # The name has no cell in it, because a mount outlasts the switch to a standby.
            memory = options.state_dir / "nfs-clients"
            key, any_port = options.nfs.key, options.nfs.believes_any_port
            others.append(NfsSettings(nfs, key, allowed, is_selective, memory, any_port, portmapper))
        yield Parts(http, framed, others)


def _bind(address: Address) -> socket.socket:
    listening = socket.socket(family_of(address.host), socket.SOCK_STREAM)
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        listening.bind(address)
    except OSError as error:
        listening.close()
        raise ProcessError(*port_failure(address.text, error)) from error
    return listening


def _enter_clients_network(config: Config) -> None:
    """Move into the cell's client namespace. A bound socket, and the threads of a gateway, stay where they are."""
    name = namespace_name(config.cell.name, "clients")
    if not namespaces.exists(name):
        raise CellNotHere(config.cell.name)
    namespaces.enter_thread(name)
