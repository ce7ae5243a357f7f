"""Starts the proxy that believes the reply of one server."""

from pathlib import Path

from replica_manager.client.errors import NoFramedPort
from replica_manager.client.failover_values import FailoverSettings
from replica_manager.config.member_addresses import framed_address
from replica_manager.config.schema import Config
from replica_manager.intake.front_door import FrontDoor
from replica_manager.proxy.link import LinkKey
from replica_manager.proxy.server import ProxySettings, run_proxy
from replica_manager.proxy.server_finder import ServerFinder
from replica_manager.proxy_startup.link_key import default_link_key
from replica_manager.proxy_startup.options import Options
from replica_manager.proxy_startup.parts import monitored, open_parts
from replica_manager.system import event_loop


def run_failover(config: Config, options: Options, link_key: Path | None) -> None:
    """Serve until the process is told to stop."""
    if not any(framed_address(config, server.id) for server in config.server):
        raise NoFramedPort(config.cell.name)
    door = FrontDoor.of(config)
    with monitored(options) as (monitor, tell), open_parts(config, options, monitor, tell) as parts:
        key = LinkKey(link_key or default_link_key(config), config.cell.name)
        finder = ServerFinder(config, options.state_dir / f"proxy-{config.cell.name}.json", tell, key.dial)
        if monitor is not None:
            monitor.link_expires = key.expires
        settings = ProxySettings(
            list(finder.addresses.values()),
            config.limits.request_bytes_max,
            options.connections_max,
            FailoverSettings(deadline_ms=options.deadline_ms, open_requests_max=options.requests_max),
            door,
            finder,
            dial=key.dial,
            monitor=monitor,
            parts=parts.others,
        )
        event_loop.run(run_proxy(settings, parts.http, tell))
