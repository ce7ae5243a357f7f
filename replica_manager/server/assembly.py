"""Builds one server from its parts (storage, agreement, links, domains, listeners, control) and shuts it down."""

import asyncio
import contextlib
import os
import random
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

from agreement.identifiers import MemberId
from agreement.progress import Progress
from replica_manager.config.key_files import member_files
from replica_manager.config.member_addresses import private_addresses
from replica_manager.config.paths import CellPaths, mark_served
from replica_manager.config.schema import Config
from replica_manager.core.execution.request_log import RequestRecord
from replica_manager.core.health.judgement import is_back
from replica_manager.core.health.outage import Diagnosis
from replica_manager.core.manager import ManagerCore
from replica_manager.core.membership.fencing import Fencing
from replica_manager.core.settings import CoreHooks
from replica_manager.hypervisor.interface import HypervisorError
from replica_manager.hypervisor.selection import open_hypervisor
from replica_manager.intake.value_spool import ValueSpool
from replica_manager.protocol.addresses import Address
from replica_manager.protocol.health import Kind
from replica_manager.protocol.maintenance import Maintenance
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import LogReport, PeerMessage
from replica_manager.protocol.version import FLOOR_VERSION
from replica_manager.records.events.file import EventFile
from replica_manager.records.events.log import EventLog
from replica_manager.records.recording.format import RecordingHead
from replica_manager.records.replacement import Replacement
from replica_manager.records.state_files.fitting import require_fit
from replica_manager.records.state_files.state_disk import OpenStateFile
from replica_manager.server.checked_intake import CheckedIntake
from replica_manager.server.clean_disks.shell import CleanDiskShell, DiskHost
from replica_manager.server.clean_disks.updater import Updater
from replica_manager.server.clock_monitor import ClockMonitor
from replica_manager.server.control.control_socket import require_unserved
from replica_manager.server.control.endpoints import open_endpoints
from replica_manager.server.control.outage_watch import LOOK_S, OutageWatch
from replica_manager.server.control.service_requests import submit
from replica_manager.server.control.state_watch import StateWatch
from replica_manager.server.domains.disks import DomainStorage, make_directories
from replica_manager.server.domains.local_domains import LocalDomains, wrapper_connector
from replica_manager.server.domains.lost_writes import LOSSES_FILE
from replica_manager.server.domains.provisioner import Provisioner
from replica_manager.server.domains.service_watch import UNAPPLIED_FILE
from replica_manager.server.domains.set_aside import SetAside
from replica_manager.server.domains.specs import DomainSpecs
from replica_manager.server.group_ports import group_intake
from replica_manager.server.health_monitor import HealthMonitor
from replica_manager.server.lifecycle import Lifecycle, StartOptions
from replica_manager.server.listeners import ClientPorts, ProcessSockets, ServerListeners
from replica_manager.server.maintenance import LOOK_S as MAINTENANCE_S
from replica_manager.server.maintenance import MaintenanceState
from replica_manager.server.ordering.member_driver import AgreementDriver, DriverHandler
from replica_manager.server.ordering.paxos import make_node
from replica_manager.server.ordering.progress_exchange import ProgressExchange
from replica_manager.server.own_name import listening_address
from replica_manager.server.peers.address_lookup import AddressLookup
from replica_manager.server.peers.certificate_watch import watch_certificates
from replica_manager.server.peers.channel import PeerChannel
from replica_manager.server.peers.fence_runner import FenceRunner, fence_of
from replica_manager.server.peers.hello import Hello
from replica_manager.server.peers.interface import ChannelHandler
from replica_manager.server.peers.proxy_judge import CellProxies
from replica_manager.server.peers.tls import PeerTls, peer_credentials
from replica_manager.server.peers.transport import TlsPeerTransport
from replica_manager.server.reloading import Reloader
from replica_manager.server.replica import ReplicaServer, ServerHooks
from replica_manager.server.settings import background_weight, core_settings
from replica_manager.server.stopping import stop_as_planned
from replica_manager.server.storage.archive_feed import ArchiveFeed
from replica_manager.server.storage.audit_log import SYNC_INTERVAL_S, open_audit_log
from replica_manager.server.storage.member_log import put_history, put_import, read_history
from replica_manager.server.storage.recorder import Recorder, recording_path
from replica_manager.server.storage.standby_source import Host, StandbySource
from replica_manager.server.storage.startup import ServerLog
from replica_manager.server.storage.stored_state import (
    LogCompactor,
    delete_all_checkpoints,
    put_disks_seen,
    put_no_disk_is_empty,
)
from replica_manager.server.storage.update_archive import FLUSH_S, UpdateArchive
from replica_manager.server.tally import Tally
from replica_manager.server.transfer.part_spool import BACKLOG_FIRST_KEY, DirectorySpool, UpdateSpool
from replica_manager.server.transfer.state_export import StateSource
from replica_manager.server.transfer.state_import import StateImport, expecting_import
from replica_manager.system.clock import OffsetClock, monotonic_ms
from replica_manager.system.event_loop import end_on_failure
from replica_manager.system.host_load import slowdown
from replica_manager.system.release import release
lazy from replica_manager.hypervisor.qemu.acceleration import AccelerationChoice

OBSERVE_INTERVAL_S = 1.0
STATE_INTERVAL_S = 0.5
IMPORT_LOOK_S = 0.5
FENCE_TICK_S = 0.1


class ServerAssembly:
    """The parts of one run of a server. They are closed in the reverse order of their creation. Implements `Run`."""

    def __init__(
        self,
        config: Config,
        server_id: int,
        stack: contextlib.AsyncExitStack,
        member_state: MemberState,
        clock: OffsetClock,
        options: StartOptions | None = None,
        sockets: ProcessSockets | None = None,
        reloader: Reloader | None = None,
        maintenance: MaintenanceState | None = None,
    ) -> None:
        """Store the arguments; `build` creates the parts.

        `member_state` is `SERVING` to bootstrap a cell, `RETURNING` to resume from the log if it is usable, or
        `LEARNING` to join without persistent state. `stack` closes the parts. The last three outlive this run.
        """
        self._clock = clock
        self._config = config
        self._id = server_id
        self._stack = stack
        self._options = options or StartOptions()
        self._sockets = sockets or ProcessSockets()
        self._reloader = reloader or Reloader(config, MemberId.server(server_id), self.record)
        self._maintenance = maintenance or MaintenanceState(config, MemberId.server(server_id), lambda: self)
        self._paths = CellPaths.of(config)
        self._loop = asyncio.get_running_loop()
        self._core: ManagerCore | None = None
        self._import: StateImport | None = None
        self._fencing: Fencing | None = None
        self._archive_feed: ArchiveFeed | None = None
        self._clean_disks: CleanDiskShell | None = None
        self._outage: OutageWatch | None = None
        self.lifecycle = Lifecycle(self.record, self._options.former_incarnation)
        self._log = ServerLog(
            config, server_id, member_state, self._options, stack, self.record, self._on_storage_failure
        )

    @property
    def is_over(self) -> bool:
        """Whether this run has ended: the server was stopped, has failed, or must restart or rejoin."""
        return self.lifecycle.is_over

    # -- building ----------------------------------------------------------------------------------------------

    async def build(self) -> None:
        """Create all parts and, in a new cell, boot the first domains. The order of the steps matters.

        Raises:
            CancelledError: the run ended while the domains were booting; `is_over` is then true.
        """
        # Refuse a second process for this server before touching any of its files, including the event log.
        require_unserved(self._paths.control_socket(self._id))
        make_directories(self._config, self._id)
        tally = Tally(lambda: self._member_state() is MemberState.SERVING)
        file = EventFile(self._paths.event_file(self._id))
        self.events = EventLog(self._id, self._clock.wall_us, file, count=tally.on_event)
        self._stack.callback(self.events.close)
        self.events.is_planned = self._maintenance.explains
        self._reloader.deliver_alarms(self.events, self._stack)
        self.events.record("manager_started", pid=os.getpid(), standing=self._log.member_state.value)
        self._spool = ValueSpool(self._paths.state("server", self._id), self._on_spool_failure)
        self._listeners = self._make_listeners()
        self.lifecycle.spawn(self._listeners.watch_certificate())
        self._log.open(self._spool.new_buffer)
        self._history = read_history(self._log.storage)
        # The audit log opens before the server is created, so that it closes later and its closing record is the last.
        own = MemberId.server(self._id)
        self._audit = open_audit_log(self._config, own, self._clock.wall_us, self.events.report, self._stack)
        parts = DirectorySpool(self._paths.state("server", self._id))
        self._stack.callback(parts.close)
        core = self._make_core(parts)
        self._recorder = self._open_recorder()
        self._core = core
        self.server: ReplicaServer = ReplicaServer(
            core,
            self.events,
            tally,
            self._clock,
            ClockMonitor(self._config, own, self._clock.wall_us, self.events.record),
            HealthMonitor(
                core,
                self._config.timeouts.crash_ms,
                self._config.timeouts.unanswered_ms,
                self._config.timeouts.slow_request_ms,
            ),
            LogCompactor(self._config.limits.log_entries_max, self._config.limits.log_bytes_max),
            self._server_hooks(),
            audit=self._audit,
            recorder=self._recorder,
            losses_file=CellPaths.of(self._config).state("server", self._id) / LOSSES_FILE,
            pause_mark=self._paths.pause_mark(self._id),
            maintenance=self._maintenance,
        )
        standby = self._open_archive(core)
        self._reloader.follow(self._apply_settings, self._stack)
        self._listeners.streams = self.server.service_watch.streams
        self._ports = ClientPorts(
            self._config,
            self._id,
            self._listeners,
            self.server,
            self._sockets,
            self.lifecycle,
            self._stack,
            self.events.record,
            self._on_listening,
            group_intake(self._config, self.server, core.cell, self.events, self.server.tally),
            self._checked_intake(),
        )
        self._set_aside = SetAside(self._config, core, self.events.record)
        self._audit.open(self._log.member_state.value, core.cell, is_loss=self._log.has_loss)
        self.lifecycle.repeat(SYNC_INTERVAL_S, self._audit.tend)
        self.lifecycle.on_halt.append(self.server.halt)
        # After a rejoin, a new server runs in this process. This one must not keep running next to it.
        self._stack.callback(self.server.halt)
        end_on_failure(self._loop, self.events.report, self.lifecycle.halt)
        # Verify the import before anything is written, so that a refused file leaves no partial cell behind.
        await self._open_import()
        self._make_agreement()
        clean_disks = self._make_domains()
        part_bytes_max = self._config.limits.state_part_bytes_max
        source = StateSource(self._config.cell.name, part_bytes_max, self.domains.service, self._clock.wall_us)
        boot, on_disk_work = self._provisioner.boot, clean_disks.carry_out
        self.server.attach(self.driver, self._channel, self.domains, parts, boot, source, on_disk_work)
        # The following steps are never cancelled, so they never leave a port half open. A server whose log says that it
        # has left starts to rejoin while it is still opening its ports, and the next run would find them taken.
        await open_endpoints(
            self._config,
            self.server,
            storage=self._log.storage,
            specs=self._specs,
            set_aside=self._set_aside,
            clock=self._clock,
            lifecycle=self.lifecycle,
            stack=self._stack,
            audit=self._audit,
            reloader=self._reloader,
            archive=standby.archived,
            standby=standby,
            ports=self._ports,
        )
        await self._open_domains()
        # Not earlier: a learner boots a fresh domain at once, and opening the domains would destroy it as a leftover.
        self.server.begin()
        await self._channel.transport.open()
        self._stack.push_async_callback(self._channel.transport.close)
        self._stack.push_async_callback(self._exchange.close)
        self._exchange.begin()
        if self._log.member_state is MemberState.SERVING and not self.lifecycle.is_over:
            self.lifecycle.booting = asyncio.current_task()
            await self._provisioner.boot_first()
            self._log.marks.end_import()
            await self._ports.open()
            self.lifecycle.booting = None

    def _member_state(self) -> MemberState | None:
        """Return None for the events that are recorded before the server exists."""
        return None if self._core is None else self._core.member_state

    def _apply_settings(self, config: Config) -> None:
        self.server.core.reconfigure(core_settings(config, self._id))
        self.server.monitor.unanswered_ms = config.timeouts.unanswered_ms
        self.server.monitor.slow_request_ms = config.timeouts.slow_request_ms
        self._maintenance.configure(config)

    def _make_core(self, parts: DirectorySpool) -> ManagerCore:
        skew_us = 1000 * self._config.cell.max_clock_skew_ms
        hooks = CoreHooks(
            is_from_the_future=lambda now_us: now_us > self._clock.wall_us() + skew_us,
            frontier=lambda: self.driver.core.accepted_sequence,
            incarnation=lambda: self.driver.core.identity.incarnation,
            on_prefix=self._on_prefix,
            before_skip=self._before_skip,
            new_buffer=self._spool.new_buffer,
            update_store=UpdateSpool(parts),
            backlog_store=UpdateSpool(parts, BACKLOG_FIRST_KEY),
            has_own_disk=lambda domain: self._provisioner.has_own_disk(domain),
        )
        settings, log = core_settings(self._config, self._id), self._log
        core = ManagerCore(settings, hooks, monotonic_ms(), log.member_state, log.start.cell, self._clock.wall_us())
        core.expect_on_disks(log.start.compacted_change)
        return core

    def _server_hooks(self) -> ServerHooks:
        return ServerHooks(
            rejoin=self.lifecycle.rejoin,
            end_outdated=self.lifecycle.end_outdated,
            on_staying=self._stay,
            on_restart_wanted=self.lifecycle.restart,
            before_first_answer=partial(mark_served, self._paths.state_dir),
            on_member_state=self._on_member_state,
            fencing=lambda: self._fencing,
            importing=lambda: None if self._import is None else self._import.report(),
            outage=lambda: None if self._outage is None else self._outage.report(),
            site_certificate=self._listeners.certificate_status,
        )

    def _stay(self) -> None:
        self.lifecycle.stay()
        if not self.lifecycle.stop_reason:
            self._maintenance.cancel_stop()
            self._maintenance.end()

    def _on_prefix(self, record: RequestRecord) -> None:
        if self._recorder is not None:
            self._recorder.record(record)
        if self._archive_feed is not None:
            self._archive_feed.on_prefix(record)
        if self._clean_disks is not None and self._clean_disks.updates is not None:
            self._clean_disks.updates.feed.on_prefix(record)

    def _before_skip(self, prefix: int) -> None:
        if self._archive_feed is not None:
            self._archive_feed.before_skip(prefix)
        if self._clean_disks is not None and self._clean_disks.updates is not None:
            self._clean_disks.updates.feed.before_skip(prefix)

    def _open_archive(self, core: ManagerCore) -> StandbySource:
        def feed(archive: UpdateArchive | None) -> None:
            self._archive_feed = None if archive is None else ArchiveFeed(archive, core)

        host = Host(
            self.server.pause,
            feed,
            lambda: self.domains.service(),
            lambda: core.stable,
            images=lambda: self.domains.images(),
            delivered=lambda: core.cell.sequence,
        )
        start = {"is_born": self._log.member_state is MemberState.SERVING, "has_loss": self._log.has_loss}
        source = StandbySource(self._config, self._id, host, self.events.report, self._stack, **start)
        self.lifecycle.repeat(FLUSH_S, source.tick)
        return source

    def _open_recorder(self) -> Recorder | None:
        if not self._config.service.record:
            return None
        limits = self._config.limits
        recorder = Recorder(
            recording_path(Path(self._config.service.record), self._id),
            RecordingHead(self._id, limits.state_part_bytes_max, limits.frame_bytes_max),
            limits.record_bytes_max,
            self.events.report,
        )
        self._stack.callback(recorder.close)
        return recorder

    def _make_agreement(self) -> None:
        """Create the Paxos node, the links to the peers, and the driver that connects both to the log."""
        own = MemberId.server(self._id)
        node = make_node(self._config, own, self._log, self._options, self._clock.wall_us, self._spool.new_buffer)
        self.server.core.expect_replay(node.delivered_sequence)
        tls = PeerTls(peer_credentials(self._paths.keys, self._config.cell.name, own))
        self.lifecycle.spawn(watch_certificates(member_files(self._paths.keys, own), self.events.report))
        # The greeting is computed per link: it never offers a version below the one that the cell has agreed on.
        hello = partial(self._hello, release())
        directory, is_born = self._paths.state("server", self._id), self._log.member_state is MemberState.SERVING
        addresses = private_addresses(self._config)
        addresses[own] = listening_address(self._config, own, addresses[own])
        self._lookup = lookup = AddressLookup(self._config, own, directory, is_born=is_born)
        handler: ChannelHandler[PeerMessage] = ChannelHandler(
            on_messages=self.server.on_peer_messages,
            on_up=self.server.on_peer_up,
            on_down=self.server.on_peer_down,
            on_event=self.server.on_peer_event,
        )
        self._exchange: ProgressExchange = ProgressExchange(
            directory,
            self._log_report,
            self._on_older_copy,
            PeerMessage,
            handler,
            lambda handler: TlsPeerTransport(
                addresses, own, tls, handler, generator=random.Random(), hello=hello, lookup=lookup
            ),
            is_born=is_born,
        )
        self._channel: PeerChannel[PeerMessage] = self._exchange.channel
        self._others = sorted(addresses.keys() - {own})
        self._log.begin()
        self.driver: AgreementDriver = AgreementDriver(
            node,
            self._log.storage,
            post=self._channel.queue,
            flush=self.server.flush,
            handler=DriverHandler(
                on_deliveries=self.server.on_deliveries,
                on_events=self.server.on_agreement_events,
                on_failure=self._on_storage_failure,
                on_written=None,
            ),
        )
        if self._log.member_state is MemberState.LEARNING:
            self.driver.write_application((delete_all_checkpoints(), put_no_disk_is_empty()), lambda: None)
        if self._import is not None:
            self.driver.write_application((put_import(*self._import.identity),), lambda: None)
        self._stack.callback(self.driver.close)
        self.lifecycle.on_halt.append(self.driver.close)

    def _log_report(self) -> LogReport:
        progress = Progress(self.driver.core.identity.incarnation, self._log.storage.serial, self._log.storage.runs)
        member_state = self.server.core.member_state
        if member_state is MemberState.LEARNING:
            return LogReport(progress, self._log.loss, self._log.can_accept_loss)
        is_joiner = member_state is MemberState.RETURNING and not self.driver.core.is_member
        return LogReport(progress, "it ended before it had joined the cell again" if is_joiner else "")

    def _on_older_copy(self, reason: str) -> None:
        self.events.record("memory_lost", reason=reason)
        self.lifecycle.rejoin(reason, self.driver.core.identity.incarnation)

    def _watch_for_outage(self) -> None:
        servers = [MemberId.server(server.id) for server in self._config.server]
        has_hosts = self._config.cell.kind == "hosts"
        diagnosis = Diagnosis(MemberId.server(self._id), servers, self._options.vouched, has_hosts=has_hosts)
        self._outage = OutageWatch(diagnosis, self.server, self._exchange, self._log_report)
        self.lifecycle.repeat(LOOK_S, self._outage.look)

    async def leave_mark(self) -> None:
        """Mark the log as complete if the server shut down cleanly. Call this after everything else is closed.

        Raises:
            StorageError: the final sync of the log failed.
        """
        is_needless = self.lifecycle.has_to_rejoin or (self.lifecycle.has_to_restart and self._log.marks.is_log_whole)
        if self._log.sync_failure is not None:
            if not self.lifecycle.has_failed:  # the final sync, during close, has failed
                raise self._log.sync_failure
        elif not self.lifecycle.has_failed and not is_needless:
            await asyncio.to_thread(self._log.marks.end)

    def _hello(self, release: str) -> Hello:
        return Hello(max(FLOOR_VERSION, self.server.core.cell.version), self._config.cell.max_protocol_version, release)

    def _on_storage_failure(self, error: Exception) -> None:
        self.events.record("storage_failed", reason=str(error))
        self.lifecycle.fail(f"the agreement log cannot be written: {error}")

    def _make_fencing(self) -> None:
        """Start fencing in a cell without witnesses, where a silent server blocks progress until it is known to be
        down.
        """
        if self._config.cell.witnesses:
            return
        timeouts = self._config.timeouts
        fencing = self._fencing = Fencing(self._id, timeouts.fence_delay_ms, 3 * timeouts.crash_ms)
        runner = FenceRunner(fencing, fence_of(self._config), self.server.declare_fenced, self.events.record)
        self._stack.push_async_callback(runner.close)

        def tick() -> None:
            core = self.server.core
            runner.on_tick(monotonic_ms, core.cell.live_servers, may_fence=core.member_state is MemberState.SERVING)

        self.lifecycle.repeat(FENCE_TICK_S, tick)

    async def _open_import(self) -> None:
        """Verify the state file to import, if there is one. This reads the whole file, so it runs in a thread."""
        imported = self._options.imported
        if imported is None or self._log.member_state is not MemberState.SERVING:
            return
        file = OpenStateFile(imported.path)
        self._stack.callback(file.close)
        state = await asyncio.to_thread(file.verify)
        require_fit(state, file.name, self._config, self._clock.wall_us(), imported.digest)
        self.server.core.clean_disks.note_size(file.size)
        first, timeout_s = list(self.server.core.feeds), self._config.timeouts.state_ms / 1000
        self._log.marks.begin_import()
        connect = wrapper_connector(self._config, self._spool.new_buffer, self.server.service_watch)
        self._import = StateImport(state, file.name, first, connect, timeout_s, self.events.report)
        self.lifecycle.spawn(self._note_import_on_disks())

    async def _note_import_on_disks(self) -> None:
        """Move the cursor of the imported disks beyond 1, so that a restart can tell them from empty ones (L4)."""
        for feed in self.server.core.feeds.values():
            feed.flush_through(1)
        await self._note_filled_disks()

    async def _note_filled_disks(self) -> None:
        """Wait until every disk's cursor is beyond 1. Then note in the log that a restart must refuse an empty disk."""
        feeds = self.server.core.feeds
        first = list(feeds.values())  # One that stops may boot from its disk again.
        while not feeds or any(feed.synced_cursor == 1 for feed in (*first, *feeds.values())):
            await asyncio.sleep(IMPORT_LOOK_S)
        self.driver.write_application((put_disks_seen(may_be_empty=False),), lambda: None)

    def _make_domains(self) -> CleanDiskShell:
        config = self._config
        boot_s = config.timeouts.boot_ms / 1000
        self._specs, storage = DomainSpecs(config, self._id), DomainStorage(config, self._id)
        storage.claim()
        hypervisor = open_hypervisor(
            config, self._id, on_acceleration=self._on_acceleration, record_event=self.events.record
        )
        connect = (
            wrapper_connector(config, self._spool.new_buffer, self.server.service_watch)
            if self._import is None
            else self._import.connect
        )
        if self._log.imported is not None:
            connect = expecting_import(connect, *self._log.imported, config.timeouts.state_ms / 1000)
        unapplied = CellPaths.of(config).state("server", self._id) / UNAPPLIED_FILE
        updater = Updater(self._id, self.server)
        self.domains: LocalDomains = LocalDomains(
            hypervisor,
            lambda *arguments: clean_disks.connect_clone(connect, *arguments),
            updater,
            lambda: background_weight(config, self.server.core),
            boot_s,
            unapplied,
            releases_memory=config.hypervisor.passive_memory == "release",
            stops_passive=config.cell.passive_mode == "stopped",
        )
        host = DiskHost(self.domains, self._specs, updater, self._write_history, self.server.touch)
        self._clean_disks = clean_disks = CleanDiskShell(config, self.server.core, host)
        self._provisioner: Provisioner = Provisioner(
            self.server.core, self.domains, self._specs, storage, self._set_aside, self._log, clean_disks.copy
        )
        self._open_clean_disks(clean_disks)
        return clean_disks

    def _open_clean_disks(self, clean_disks: CleanDiskShell) -> None:
        log = self._log
        history = None if log.member_state is MemberState.LEARNING else self._history
        clean_disks.open(history, is_doubtful=log.has_loss or log.marks.has_doubtful_disks)
        self._stack.push_async_callback(clean_disks.close)

    def _write_history(self, name: str) -> None:
        self.driver.write_application((put_history(name),), lambda: None)

    def _on_acceleration(self, choice: AccelerationChoice) -> None:
        self.events.record("acceleration_chosen", **asdict(choice), is_fallback=choice.is_fallback)
        self.server.monitor.emulation_reason = choice.reason if choice.is_fallback else ""

    async def _open_domains(self) -> None:
        await self.domains.open()
        self._stack.push_async_callback(self._set_aside.delete_unfilled)
        self._stack.push_async_callback(self.domains.close)

    # -- listening ---------------------------------------------------------------------------------------------

    def _make_listeners(self) -> ServerListeners:
        cell = self._config.cell.name
        return ServerListeners(
            self._config,
            self._spool.new_buffer,
            self.events.record,
            self._list_servers,
            CellProxies(cell, peer_credentials(self._paths.keys, cell, MemberId.server(self._id))),
            lambda client: self.server.core.cell.clients.last_request(client),
            lambda client: self.server.monitor.is_running(client, is_cut_off=self.server.driver.core.is_cut_off),
        )

    def _checked_intake(self) -> CheckedIntake | None:
        """Return None during a recording, whose requests any image must be able to replay (N4)."""
        if self._config.service.record:
            return None
        return CheckedIntake(
            self.server,
            self.server.core.cell,
            has_images=any(server.image for server in self._config.server),
            archives_requests=lambda: self._archive_feed is not None and self._archive_feed.keeps_requests,
            order=partial(submit, self.server),
            spawn=self.lifecycle.spawn,
        )

    def _list_servers(self) -> dict[int, Address]:
        """Return none while this server is cut off or retired, so that no proxy counts it as a way into the cell."""
        if self.server.pause.is_retired or any(cause.kind is Kind.NO_QUORUM for cause in self.server.health.conditions):
            return {}
        return self._lookup.framed_addresses(self._channel.transport.is_up)

    def _on_listening(self) -> None:
        self.server.monitor.is_listening = True
        Replacement(self._config, MemberId.server(self._id)).forget()

    def release_ports(self) -> None:
        """Close the listening sockets. During a cell restart they stay open briefly, so that clients are not
        refused.
        """
        if self.lifecycle.has_to_restart:
            self._sockets.kept.close_soon()
        else:
            self._sockets.kept.close()

    def record(self, kind: str, /, **data: Any) -> None:
        """Log an event. This is for the parts that are created before the event log is open."""
        self.events.record(kind, **data)

    def linked_peers(self) -> list[MemberId]:
        return list(filter(self._channel.transport.is_up, self._others))

    def post_maintenance(self, member: MemberId, message: Maintenance) -> None:
        self._channel.post(member, message)

    def _on_spool_failure(self, reason: str) -> None:
        self.events.record("limit_reached", limit="spool", detail=reason)

    # -- serving -----------------------------------------------------------------------------------------------

    async def serve(self) -> int:
        """Serve until the run ends, and return the exit code."""
        if not self.is_over:
            self.lifecycle.repeat(OBSERVE_INTERVAL_S, self._observe)
            self.lifecycle.repeat(STATE_INTERVAL_S, partial(StateWatch(self.events.record).note, self.server))
            self.lifecycle.repeat(OBSERVE_INTERVAL_S, self._set_aside.sweep)
            if self._clean_disks is not None:
                self._clean_disks.begin(self.lifecycle)
            self.lifecycle.repeat(MAINTENANCE_S, partial(self._maintenance.look, lambda: is_back(self.server.facts)))
            self._make_fencing()
            self._watch_for_outage()
        reason = await self.lifecycle.wait()
        self.events.record("manager_stopping", reason=reason)
        return 1 if self.lifecycle.has_failed else 0

    def stop_as_planned(self, reason: str) -> None:
        """End the process; if the server serves, only after it has drained its clients and left the cell."""
        if self.lifecycle.is_built and not self.is_over:
            stop_as_planned(self.server, self._ports, self.lifecycle, self._reloader.config.timeouts, reason)
        else:
            self.lifecycle.stop(reason)

    async def _observe(self) -> None:
        try:
            await self.domains.observe()
        except (HypervisorError, OSError) as error:
            self.events.record("hypervisor_failed", reason=str(error))
        warnings = {warning for seen in self.domains.observed.values() for warning in seen.warnings}
        self.server.monitor.host_warnings = tuple(sorted(warnings))
        cpu_s = {domain: seen.cpu_seconds for domain, seen in self.domains.observed.items()}
        self.server.core.on_host_load(slowdown(), cpu_s, monotonic_ms())

    def _on_member_state(self, member_state: MemberState) -> None:
        if member_state is MemberState.SERVING:
            self.lifecycle.has_served = True
            self.lifecycle.spawn(asyncio.to_thread(self._log.trust))
            self.lifecycle.spawn(self._ports.open())
            if (checkpoint := self._log.start.cell) is not None and checkpoint.mode.has_passive_replicas:
                self.lifecycle.spawn(self._note_filled_disks())  # An earlier release may have compacted the log.
