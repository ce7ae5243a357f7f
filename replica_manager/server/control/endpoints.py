"""Opens a server's endpoints for operators: the control socket, the management port and the HTTP health endpoint."""

import contextlib
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from agreement.identifiers import MemberId
from replica_manager.config.key_files import member_files
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.core.health.clocks import LOOK_S
from replica_manager.protocol.addresses import parse_address
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.member_state import MemberState
from replica_manager.server.clock_monitor import ClockMonitor
from replica_manager.server.control.backup_mark import BackupMark
from replica_manager.server.control.commands import ClockExchange, OperatorCommands, refuse_injection
from replica_manager.server.control.control_socket import Handler
from replica_manager.server.control.event_stream import events_handler, read_log_handler
from replica_manager.server.control.evidence import list_disputes, show_dispute
from replica_manager.server.control.health_http import serve_health
from replica_manager.server.control.image_requests import image_handlers
from replica_manager.server.control.management_port import start_management
from replica_manager.server.control.member_status import member_report, usage_report
from replica_manager.server.control.scrubs import Scrubs
from replica_manager.server.control.service_requests import PERIODIC_TICK_S, ServiceRequests
from replica_manager.server.control.status import cell_report, domain_reports, explanation, has_lost_votes
from replica_manager.server.domains.set_aside import SetAside
from replica_manager.server.domains.specs import DomainSpecs
from replica_manager.server.lifecycle import Lifecycle
from replica_manager.server.listeners import ClientPorts
from replica_manager.server.own_name import listening_address
from replica_manager.server.peers.certificate_watch import certificate_report
from replica_manager.server.peers.interface import PeerTransport
from replica_manager.server.reloading import Reloader
from replica_manager.server.replica import ReplicaServer
from replica_manager.server.stopping import leave_on_request
from replica_manager.server.storage.audit_log import AuditLog
from replica_manager.server.storage.stable_log import SqliteStableStorage
from replica_manager.server.storage.standby_source import StandbySource
from replica_manager.server.storage.update_archive import UpdateArchive
from replica_manager.system import compiled
from replica_manager.system.clock import OffsetClock
from replica_manager.system.release import release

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
    reloader: Reloader | None = None,
    archive: UpdateArchive | None = None,
    ports: ClientPorts | None = None,
    standby: StandbySource | None = None,
) -> None:
    """Open the endpoints of `server` and start its periodic jobs and the check of its clock.

    `stack` closes the endpoints.
    """
    server_id = server.core.settings.server
    reloader = reloader or Reloader(config, MemberId.server(server_id), server.events.record)

    def leave() -> None:
        leave_on_request(server, ports, lifecycle, reloader.config.timeouts)

    clocks = server.clocks
    exchange = ClockExchange(clocks, server, config.cell.max_clock_skew_ms)
    lifecycle.repeat(LOOK_S, exchange.tick)
    drills = _drill_commands(config, server, lifecycle)
    drill_report = None if drills is None else drills.report
    handlers = ServerHandlers(
        config, server, storage, server.channel.transport, lifecycle.stop, clocks, drill_report, archive, standby
    )
    reloader.follow(handlers.backups.configure, stack)
    reloader.follow(handlers.scrubs.configure, stack)
    handlers.scrubs.begin(lifecycle)
    handlers.backups.watch_standby(lifecycle, server.events.record)
    server.core.backdate_recovery(handlers.scrubs.rested_ms)
    service = ServiceRequests(config, server, clock.wall_us)
    lifecycle.repeat(PERIODIC_TICK_S, service.tick)
    lifecycle.repeat(PERIODIC_TICK_S, service.report_losses)
    lifecycle.repeat(PERIODIC_TICK_S, service.prepare_switch)
    control = start_management(
        config,
        MemberId.server(server_id),
        handlers.by_name()
        | OperatorCommands(server, leave).by_name()
        | ({} if drills is None else drills.by_name())
        | image_handlers(config, server_id)
        | {
            "accept_clock": exchange.accept,
            "reload": reloader.reload,
            "run_command": service.run_command,
            "outbox": service.outbox,
            "quota": service.quota,
            "acknowledge": server.service_watch.acknowledge,
            "allow_writes": service.allow_writes,
            "order_restart": service.order_restart,
            "search_name": service.search_name,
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
        bound = listening_address(config, MemberId.server(server_id), parse_address(address))
        await serve_health(bound.text, handlers.status, server.events.report, stack)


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


# -- the handlers that read a server's state, and those for checkpoint, export, pause and stop -----------------


class ServerHandlers:
    """These handlers, for one running server."""

    def __init__(
        self,
        config: Config,
        server: ReplicaServer,
        storage: SqliteStableStorage,
        transport: PeerTransport,
        stop: Callable[[str], None],
        clocks: ClockMonitor | None,
        drill_report: Callable[[], dict[str, Any] | None] | None,
        archive: UpdateArchive | None,
        standby: StandbySource | None = None,
    ) -> None:
        """`stop` ends the server's process. `drill_report` returns the latest drill; None if drills are disabled."""
        self._drill_report = drill_report
        self._config, self._server, self._storage = config, server, storage
        self._transport, self._stop, self._clocks = transport, stop, clocks
        self._own = MemberId.server(server.core.settings.server)
        self.backups = BackupMark(config, self._own.number, archive, standby)
        scrubbed = (server.core.scrub, server.domains, server.service_watch)
        self.scrubs = Scrubs(config, self._own.number, *scrubbed, server.flush, server.events.record)
        self._key_files = member_files(CellPaths.of(config).keys, self._own)

    def by_name(self) -> dict[str, Handler]:
        """Return the handlers for the control socket."""
        return {
            "status": lambda _: self.status(),
            "explain": self.explain,
            "disputes": lambda _: self.disputes(None),
            "dispute": self.disputes,
            "checkpoint": self.checkpoint,
            **self.scrubs.handlers(),
            "export": self._server.exports.export,
            **self.backups.handlers(lambda: self._server.health.takes_commands),
            "send_state": self._server.exports.send,
            **self._server.pause.handlers(),
            "stop": self.stop,
            "events": events_handler(self._server.events),
        }

    def status(self) -> dict[str, Any]:
        """Return the server's status, from which `spare status`, `/metrics` and `/healthz` are derived."""
        server, core = self._server, self._server.core
        node = server.driver.core
        suspended_s = {domain: server.domains.suspended_s(domain) for domain in core.feeds}
        domains = domain_reports(core, server.domains.observed, suspended_s)
        for row in domains:
            if row["domain"] in core.feeds:
                row["memory"] = server.domains.memory_state(row["domain"])
        return {
            "server": core.settings.server,
            "release": release(),
            "is_compiled": compiled.is_active(),
            "cell": self._config.cell.name,
            **server.health.report(),
            **server.maintenance.report(),
            "leader": None if node.leader is None else str(node.leader),
            "is_leader": node.is_leader,
            "is_standby": False,
            "awaits_standby": False,
            "configuration": node.configuration.number,
            **cell_report(core),
            "version": self._version(),
            "emulation_reason": server.monitor.emulation_reason or None,
            "certificate": certificate_report(self._key_files),
            "clock": self._clocks.report() if self._clocks else None,
            "export": server.exports.report(),
            "import": server.hooks.importing(),
            "site_certificate": server.hooks.site_certificate(),
            "outage": server.hooks.outage(),
            "drills": None if self._drill_report is None else self._drill_report(),
            "silent_servers": self._silent_servers(),
            "domains": domains,
            "store": server.service_watch.store_figures(server.active_domains),
            "outbox": server.service_watch.outbox_figures(server.active_domains),
            "plans_restarts": server.service_watch.plans_restarts(server.active_domains),
            "last_refresh": server.last_refresh,
            "refreshes": server.refresh_count,
            "counters": self._counters(),
            **usage_report(),
            "uptime_s": round(time.monotonic() - server.started_s, 1),
            **server.tally.report(),
            **member_report(self._config, self._own, self._transport.is_up, server.driver.counters.write_ms),
            **self.backups.report(),
            **self.scrubs.report(),
        }

    def _version(self) -> dict[str, Any]:
        """Return the protocol versions of the cell, of this server and its log, and of the link to each other
        member.
        """
        core, transport = self._server.core, self._transport
        spoken = {member: transport.version_with(member) for member in core.other_members}
        return {
            "cell": core.cell.version,
            "newest": core.settings.newest_version,
            "on_disk": self._server.agreement.durable_version,
            "members": [
                {
                    "member": str(member),
                    "version": None if one is None else one.version,
                    "release": None if one is None else one.release or None,
                }
                for member, one in sorted(spoken.items())
            ],
        }

    def _silent_servers(self) -> list[dict[str, Any]]:
        """Return the silent servers that block a cell without witnesses, with the state of their fencing."""
        fencing = self._server.hooks.fencing()
        return [
            {"server": one.server, "fenced": one.is_fenced, "failures": one.failures, "last_failure": one.last_failure}
            for one in (fencing.suspicions if fencing is not None else ())
        ]

    def _counters(self) -> dict[str, float]:
        server = self._server
        agreement, peers, storage = server.driver.counters, self._transport.counters, self._storage.counters
        status = server.core.status()
        return {
            **{f"disputes_{case}": count for case, count in status.dispute_counts.items()},
            "entries": agreement.entry_count,
            "slots": agreement.slot_count,
            "agreement_messages": agreement.message_count,
            "witness_messages": agreement.witness_message_count,
            "log_writes": agreement.write_count,
            "log_write_ms_p50": agreement.write_ms.quantile_ms(0.5),
            "syncs": storage.sync_count,
            "log_bytes": storage.byte_count,
            "votes": server.peers.vote_count,
            "answered": status.answered_count + server.tally.grouped_surplus,
            "peer_frames_sent": peers.sent_frame_count,
            "peer_bytes_sent": peers.sent_byte_count,
            "peer_frames_dropped": peers.dropped_frame_count,
            "early_votes_dropped": status.early_votes_dropped,
        }

    def explain(self, parameters: dict[str, Any]) -> dict[str, Any]:
        """Return the votes on request `sequence`, and its outcome."""
        sequence = parameters.get("sequence")
        if not isinstance(sequence, int) or sequence < 1:
            raise RequestRefused("bad_request", "explain needs a sequence number of at least 1")
        if has_lost_votes(self._server.core, sequence):
            message = f"the votes on sequence {sequence} are no longer kept: it was decided before this server started"
            raise RequestRefused("unknown_sequence", message)
        if (found := explanation(self._server.core, sequence)) is None:
            oldest, newest = self._server.core.status().first_explained, self._server.core.cell.sequence
            known = "has not been ordered yet" if sequence > newest else "is no longer kept on this server"
            kept = f"this server has {oldest} to {newest}" if newest >= oldest else "nothing has been ordered yet"
            raise RequestRefused("unknown_sequence", f"sequence {sequence} {known}; {kept}")
        return found

    async def disputes(self, parameters: dict[str, Any] | None) -> Any:
        """List the disputes, or with `parameters` return one."""
        core = self._server.core
        return await (list_disputes(core) if parameters is None else show_dispute(core, parameters))

    async def checkpoint(self, _parameters: dict[str, Any]) -> dict[str, Any]:
        """Order a checkpoint, and wait until every domain has sent its snapshot."""
        if (member_state := self._server.core.member_state) is not MemberState.SERVING:
            # The cell accepts no entries from this server, so the wait would never end.
            raise RequestRefused("not_ready", f"this server is {member_state.value}", "wait until it serves")
        return await self._server.checkpoint()

    def stop(self, parameters: dict[str, Any]) -> dict[str, Any]:
        """Shut the process down cleanly."""
        self._stop(str(parameters.get("reason", "the operator requested it")))
        return {"stopping": True}
