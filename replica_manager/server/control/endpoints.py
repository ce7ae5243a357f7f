"""Opens a server's endpoints for operators: the control socket, the management port and the HTTP health endpoint."""

import contextlib
from collections.abc import Awaitable, Callable
from functools import partial

from agreement.identifiers import MemberId
from replica_manager.config.defaults import proxy_deadline_s
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.core.health.clocks import LOOK_S
from replica_manager.protocol.addresses import parse_address
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.control_methods import Control, Handler
from replica_manager.protocol.control_results import Digests, Document
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.status import Drills, LinkVersion, SilentServer, Status, Versions
from replica_manager.server.clock_monitor import ClockMonitor
from replica_manager.server.control.backup_mark import BackupMark
from replica_manager.server.control.clean_disk_status import clean_disk_report
from replica_manager.server.control.commands import ClockExchange, OperatorCommands, refuse_injection
from replica_manager.server.control.event_stream import log_handlers
from replica_manager.server.control.evidence import list_disputes, show_dispute
from replica_manager.server.control.health_http import serve_health
from replica_manager.server.control.image_requests import image_handlers
from replica_manager.server.control.kept_server import KeptServerRuns
from replica_manager.server.control.management_port import start_management
from replica_manager.server.control.member_status import health_report, member_report, member_status
from replica_manager.server.control.scrubs import Scrubs
from replica_manager.server.control.service_requests import PERIODIC_TICK_S, ServiceRequests
from replica_manager.server.control.status import (
    absent_members,
    cell_report,
    domain_reports,
    explanation,
    has_lost_votes,
)
from replica_manager.server.domains.set_aside import SetAside
from replica_manager.server.domains.specs import DomainSpecs
from replica_manager.server.lifecycle import Lifecycle
from replica_manager.server.listeners import ClientPorts
from replica_manager.server.own_name import listening_address
from replica_manager.server.peers.interface import PeerTransport
from replica_manager.server.reloading import Reloader
from replica_manager.server.replica import ReplicaServer
from replica_manager.server.stopping import leave_on_request
from replica_manager.server.storage.audit_log import AuditLog
from replica_manager.server.storage.stable_log import SqliteStableStorage
from replica_manager.server.storage.standby_source import StandbySource
from replica_manager.server.storage.update_archive import UpdateArchive
from replica_manager.system import compiled
from replica_manager.system.clock import OffsetClock, monotonic_ms
lazy from replica_manager.server.control.drills.commands import DrillCommands
lazy from replica_manager.server.control.fault_commands import FaultCommands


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
    lifecycle.repeat(PERIODIC_TICK_S, lambda: server.core.clean_disks.take_scrub() and handlers.scrubs.want())
    handlers.backups.watch_standby(lifecycle, server.events.record)
    server.core.backdate_recovery(handlers.scrubs.rested_ms)
    service = ServiceRequests(config, server, clock.wall_us)
    lifecycle.repeat(PERIODIC_TICK_S, service.tick)
    lifecycle.repeat(PERIODIC_TICK_S, service.report_losses)
    lifecycle.repeat(PERIODIC_TICK_S, service.prepare_switch)
    kept = KeptServerRuns(config, server)
    lifecycle.repeat(PERIODIC_TICK_S, kept.follow_images)
    lifecycle.repeat(PERIODIC_TICK_S, kept.tick)
    control = start_management(
        config,
        MemberId.server(server_id),
        handlers.by_name()
        | OperatorCommands(server, leave).by_name()
        | ({} if drills is None else drills.by_name())
        | image_handlers(config, server_id)
        | Control.accept_clock.served_by(exchange.accept)
        | Control.reload.served_by(reloader.reload)
        | Control.acknowledge.served_by(server.service_watch.acknowledge)
        | Control.set_aside.served_by(set_aside.list_all)
        | Control.prune.served_by(set_aside.prune)
        | Control.inject.served_by(_inject_handler(config, server, clock, specs))
        | service.handlers()
        | log_handlers(server.events, CellPaths.of(config), MemberId.server(server_id)),
        audit=audit,
        disconnect_keys=server.channel.transport.disconnect_keys,
        stop=lifecycle.stop,
        report=server.events.report,
        stack=stack,
    )
    await control.open()
    if address := next(peer for peer in config.server if peer.id == server_id).admin_address:
        bound = listening_address(config, MemberId.server(server_id), parse_address(address))
        await serve_health(bound.text, handlers.status, server.events.report, stack)


def _drill_commands(config: Config, server: ReplicaServer, lifecycle: Lifecycle) -> DrillCommands | None:
    """Load the code for drills only if the configuration enables them."""
    if not config.drills.enabled:
        return None
    return DrillCommands(config, server, lifecycle)


def _inject_handler(
    config: Config, server: ReplicaServer, clock: OffsetClock, specs: DomainSpecs
) -> Callable[[Document], Awaitable[Document]]:
    """Load the code that injects faults only if the configuration enables it."""
    if not config.fault_injection:
        return refuse_injection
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
        drill_report: Callable[[], Drills] | None,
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

    def by_name(self) -> dict[str, Handler]:
        """Return the handlers for the control socket."""
        core, exports = self._server.core, self._server.exports
        return (
            Control.status.served_by(self.status)
            | Control.explain.served_by(self.explain)
            | Control.disputes.served_by(partial(list_disputes, core))
            | Control.dispute.served_by(partial(show_dispute, core))
            | Control.checkpoint.served_by(self.checkpoint)
            | Control.export.served_by(exports.export)
            | Control.send_state.served_by(exports.send)
            | Control.stop.served_by(self.stop)
            | self.scrubs.handlers()
            | self.backups.handlers(lambda: self._server.health.takes_commands)
            | self._server.pause.handlers()
        )

    def status(self) -> Status:
        """Return the server's status, from which `spare status`, `/metrics` and `/healthz` are derived."""
        server, core = self._server, self._server.core
        node, watch = server.driver.core, server.service_watch
        facts = Status.of(
            is_compiled=compiled.is_active(),
            leader=None if node.leader is None else str(node.leader),
            is_leader=node.is_leader,
            is_standby=False,
            awaits_standby=False,
            configuration=node.configuration.number,
            version=self._version(),
            emulation_reason=server.monitor.emulation_reason or None,
            clock=self._clocks.report() if self._clocks else None,
            export=server.exports.report(),
            importing=server.hooks.importing(),
            site_certificate=server.hooks.site_certificate(),
            outage=server.hooks.outage(),
            drills=None if self._drill_report is None else self._drill_report(),
            absent=absent_members(server.facts, core.other_members),
            silent_servers=self._silent_servers(),
            domains=domain_reports(core, server.domains),
            store=watch.store_figures(server.active_domains),
            outbox=watch.outbox_figures(server.active_domains),
            plans_restarts=watch.plans_restarts(server.active_domains),
            last_refresh=server.last_refresh,
            refreshes=server.refresh_count,
            counters=self._counters(),
        )
        facts = health_report(server.health) | server.maintenance.report() | cell_report(core) | facts
        facts |= member_report(self._config, self._own, self._transport.is_up, server.driver.counters.write_ms)
        facts |= server.tally.report() | self.backups.report() | self.scrubs.report()
        facts |= server.tally.overdue(proxy_deadline_s(self._config))
        facts |= clean_disk_report(core.clean_disks, monotonic_ms())
        return member_status(self._config, self._own, server.started_s, facts)

    def _version(self) -> Versions:
        core, links = self._server.core, []
        for member in sorted(core.other_members):
            spoken = self._transport.version_with(member)
            version, release = (None, None) if spoken is None else (spoken.version, spoken.release or None)
            links.append(LinkVersion(str(member), version, release))
        return Versions(core.cell.version, core.settings.newest_version, self._server.agreement.durable_version, links)

    def _silent_servers(self) -> list[SilentServer]:
        fencing = self._server.hooks.fencing()
        return [
            SilentServer(suspicion.server, suspicion.is_fenced, suspicion.failures, suspicion.last_failure)
            for suspicion in (fencing.suspicions if fencing is not None else ())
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

    def explain(self, sequence: int) -> Document:
        """Return the votes on request `sequence`, and its outcome."""
        if has_lost_votes(self._server.core, sequence):
            message = f"the votes on sequence {sequence} are no longer kept: it was decided before this server started"
            raise RequestRefused("unknown_sequence", message)
        if (found := explanation(self._server.core, sequence)) is None:
            oldest, newest = self._server.core.status().first_explained, self._server.core.cell.sequence
            known = "has not been ordered yet" if sequence > newest else "is no longer kept on this server"
            kept = f"this server has {oldest} to {newest}" if newest >= oldest else "nothing has been ordered yet"
            raise RequestRefused("unknown_sequence", f"sequence {sequence} {known}; {kept}")
        return found

    async def checkpoint(self) -> Digests:
        """Order a checkpoint, and wait until every domain has sent its snapshot."""
        if (member_state := self._server.core.member_state) is not MemberState.SERVING:
            # The cell accepts no entries from this server, so the wait would never end.
            raise RequestRefused("not_ready", f"this server is {member_state.value}", "wait until it serves")
        return await self._server.checkpoint()

    def stop(self, reason: str = "") -> Document:
        """Shut the process down cleanly."""
        self._stop(reason or "the operator requested it")
        return {"stopping": True}
