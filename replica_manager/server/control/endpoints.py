"""Opens a server's endpoints for operators: the control socket, the management port and the HTTP health endpoint."""

import contextlib
from typing import TYPE_CHECKING

from agreement.identifiers import MemberId
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.core.health.clocks import LOOK_S
from replica_manager.server.control.clock_exchange import ClockExchange
from replica_manager.server.control.commands import OperatorCommands, refuse_injection
from replica_manager.server.control.control_socket import Handler
from replica_manager.server.control.event_stream import read_log_handler
from replica_manager.server.control.health_http import serve_health
from replica_manager.server.control.image_requests import image_handlers
from replica_manager.server.control.management_port import start_management
from replica_manager.server.control.queries import ServerHandlers
from replica_manager.server.control.service_requests import PERIODIC_TICK_S, ServiceRequests
from replica_manager.server.domains.set_aside import SetAside
from replica_manager.server.domains.specs import DomainSpecs
from replica_manager.server.lifecycle import Lifecycle
from replica_manager.server.replica import ReplicaServer
from replica_manager.server.storage.audit_log import AuditLog
from replica_manager.server.storage.stable_log import SqliteStableStorage
from replica_manager.system.clock import OffsetClock

if TYPE_CHECKING:
    from replica_manager.server.control.drills.commands import DrillCommands


async def open_endpoints(
    config: Config,
    server: ReplicaServer,
    *,
    storage: SqliteStableStorage,
    specs: DomainSpecs,
    set_aside: SetAside,
    clock: OffsetClock,
    lifecycle: Lifecycle,
    stack: contextlib.AsyncExitStack,
    audit: AuditLog,
) -> None:
    """Open the endpoints of `server` and start its periodic jobs and the check of its clock.

    `stack` closes the endpoints.
    """
    server_id = server.core.settings.server

    def leave() -> None:
        lifecycle.begin_leaving()
        server.leave_cell()

    clocks = server.clocks
    exchange = ClockExchange(clocks, server, config.cell.max_clock_skew_ms)
    lifecycle.repeat(LOOK_S, exchange.tick)
    drills = _drill_commands(config, server, lifecycle)
    drill_report = None if drills is None else drills.report
    handlers = ServerHandlers(config, server, storage, server.channel.transport, lifecycle.stop, clocks, drill_report)
    service = ServiceRequests(config, server, clock.wall_us)
    lifecycle.repeat(PERIODIC_TICK_S, service.tick)
    control = start_management(
        config,
        MemberId.server(server_id),
        handlers.by_name()
        | OperatorCommands(server, leave).by_name()
        | ({} if drills is None else drills.by_name())
        | image_handlers(config, server_id)
        | {
            "accept_clock": exchange.accept,
            "run_command": service.run_command,
            "read_log": read_log_handler(CellPaths.of(config), MemberId.server(server_id)),
            "inject": _inject_handler(config, server, clock, specs),
            "set_aside": set_aside.list_all,
            "prune": set_aside.prune,
        },
        audit=audit,
        disconnect_keys=server.channel.transport.disconnect_keys,
        stop=lifecycle.stop,
        report=server.events.report,
        stack=stack,
    )
    await control.open()
    if address := next(one for one in config.server if one.id == server_id).admin_address:
        await serve_health(address, handlers.status, server.events.report, stack)


def _drill_commands(config: Config, server: ReplicaServer, lifecycle: Lifecycle) -> "DrillCommands | None":
    """Load the code for drills only if the configuration enables them."""
    if not config.drills.enabled:
        return None
    from replica_manager.server.control.drills.commands import DrillCommands

    return DrillCommands(config, server, lifecycle)


def _inject_handler(config: Config, server: ReplicaServer, clock: OffsetClock, specs: DomainSpecs) -> Handler:
    """Load the code that injects faults only if the configuration enables it."""
    if not config.fault_injection:
        return refuse_injection
    from replica_manager.server.control.fault_commands import FaultCommands

    return FaultCommands(config, clock, server.domains, specs, server.events).inject
