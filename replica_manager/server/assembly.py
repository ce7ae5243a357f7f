"""Puts one server together: storage, agreement, links, domains, listeners, control; and takes it apart again."""

import asyncio
import contextlib
import os
import random
import signal
import socket
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

from agreement.errors import StorageError
from agreement.identifiers import Identity, MemberId
from agreement.paxos.departure import undo_departure
from agreement.paxos.node import Node
from agreement.paxos.records import PREFIX, PREFIX_END, read_storage
from agreement.progress import Progress
from exec_wrapper.protocol.wire import FromWrapper, WrapperHello
from images.errors import ImageError
from replica_manager.config.key_files import member_files
from replica_manager.config.marks import mark_served
from replica_manager.config.member_addresses import framed_address, private_addresses, public_address
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.core.health.outage import Diagnosis
from replica_manager.core.manager import ManagerCore
from replica_manager.core.membership.fencing import Fencing
from replica_manager.core.recovery.fresh_need import domains_that_stay
from replica_manager.hypervisor.interface import DomainSpec, HypervisorError
from replica_manager.hypervisor.qemu.acceleration import AccelerationChoice
from replica_manager.hypervisor.selection import open_hypervisor
from replica_manager.intake.client_payloads import ClientPayloads
from replica_manager.intake.dead_clients import drop_dead_clients
from replica_manager.intake.framed_listener import FramedListener
from replica_manager.intake.http_listener import HttpListener
from replica_manager.intake.kept_sockets import KeptSockets
from replica_manager.intake.value_spool import ValueSpool
from replica_manager.protocol.addresses import Address, parse_address
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.peer_messages import NOT_SYNCED, LogReport, PeerMessage
from replica_manager.protocol.roles import Role
from replica_manager.protocol.version import ReleaseTooOld
from replica_manager.records.audit.file import AuditFile
from replica_manager.records.events.alarm_hook import AlarmHook
from replica_manager.records.events.file import EventFile
from replica_manager.records.events.log import EventLog
from replica_manager.records.recording.format import RecordingHead
from replica_manager.records.state_files.fitting import ImportedState, require_fit
from replica_manager.records.state_files.state_disk import OpenStateFile
from replica_manager.server.control.commands import OperatorCommands
from replica_manager.server.control.control_socket import ControlSocket, require_unserved
from replica_manager.server.control.fault_commands import FaultCommands
from replica_manager.server.control.health_http import AdminServer
from replica_manager.server.control.outage_watch import LOOK_S, OutageWatch
from replica_manager.server.control.queries import ServerHandlers
from replica_manager.server.control.service_requests import PERIODIC_TICK_S, ServiceRequests
from replica_manager.server.control.state_watch import StateWatch
from replica_manager.server.domains.disks import DomainStorage
from replica_manager.server.domains.local_domains import DomainLink, LocalDomains
from replica_manager.server.domains.set_aside import SetAside
from replica_manager.server.domains.specs import DomainSpecs
from replica_manager.server.domains.wrapper_link import LinkSettings, UnixWrapperLink
from replica_manager.server.domains.wrapper_session import WrapperLimits
from replica_manager.server.listeners import ServerListeners
from replica_manager.server.ordering.agreement_driver import AgreementDriver
from replica_manager.server.ordering.member_driver import DriverHandler
from replica_manager.server.ordering.progress_exchange import ProgressExchange
from replica_manager.server.ordering.settings import agreement_settings, first_members
from replica_manager.server.peers.address_lookup import AddressLookup
from replica_manager.server.peers.certificate_watch import watch_certificates
from replica_manager.server.peers.channel import ChannelHandler, PeerChannel
from replica_manager.server.peers.fence_runner import FenceRunner, fence_of
from replica_manager.server.peers.hello import HELLO_SINCE, Hello
from replica_manager.server.peers.tls import PeerTls, peer_credentials
from replica_manager.server.peers.transport import TlsPeerTransport
from replica_manager.server.replica import ReplicaServer, monotonic_ms
from replica_manager.server.settings import core_settings, lower_timestamp
from replica_manager.server.storage.agreed_settings import keep_agreed_settings
from replica_manager.server.storage.audit_log import SYNC_INTERVAL_S, AuditLog
from replica_manager.server.storage.clean_stop import DAMAGED, FORMER_CELL, LOG, LogMarks, label_for
from replica_manager.server.storage.member_log import open_log, require_readable
from replica_manager.server.storage.recorder import Recorder, recording_path
from replica_manager.server.storage.snapshots import delete_all_checkpoints
from replica_manager.server.storage.stable_log import SqliteStableStorage
from replica_manager.server.storage.stored_state import StartState, read_log, recall
from replica_manager.server.transfer.part_spool import DirectorySpool
from replica_manager.server.transfer.state_export import StateSource
from replica_manager.server.transfer.state_import import StateImport
from replica_manager.system.clock import OffsetClock
from replica_manager.system.errors import CellHasServed, ImportUnfinished
from replica_manager.system.file_limit import admit_connections
from replica_manager.system.host_load import slowdown
from replica_manager.system.loop_failures import end_on_failure, raise_failure
from replica_manager.system.release import release
from replica_manager.system.signals import end_signals

OBSERVE_INTERVAL_S = 1.0
SWEEP_INTERVAL_S = 5.0
STATE_INTERVAL_S = 0.5
FENCE_TICK_S = 0.1
BACKLOG = 1024


class ServerAssembly:
    """The parts of one server; each is closed in the reverse order of its making."""

    def __init__(
        self,
        config: Config,
        server_id: int,
        stack: contextlib.AsyncExitStack,
        standing: MemberState,
        clock: OffsetClock,
    ) -> None:
        """Prepare; `build` does the work.

        Args:
            config: complete configuration.
            server_id: a server of it.
            stack: closes the parts.
            clock: the wall clock, which an order may set wrong.
            standing: `SERVING` in a new cell, `RETURNING` with a memory (or the loss of it), `LEARNING` without.
        """
        self._standing = standing
        self._clock = clock
        self._config = config
        self._id = server_id
        self._stack = stack
        self._paths = CellPaths.of(config)
        self.marks = LogMarks(self._paths.state("server", server_id), config.cell.durability)
        self._loop = asyncio.get_running_loop()
        self._ended: asyncio.Future[str] = self._loop.create_future()
        self._building: asyncio.Task[Any] | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._halting: list[Callable[[], None]] = []
        self.vouched: frozenset[int] = frozenset()
        self.is_loss_accepted = False
        self.loss = ""
        """Why this server began without the log that it had."""
        self.rejoin_reason = ""
        self.has_served = False
        self._opened: SqliteStableStorage | None = None
        self.imported: ImportedState | None = None
        """With what the first domains of a new cell are filled."""
        self.published: int | None = None
        """Descriptor of the listening socket of `publish`."""
        self.listening = KeptSockets()
        self._import: StateImport | None = None
        self.former_incarnation = 0
        """Of this server, the newest that is known: a clock that was set back gives a lower one, which nobody takes."""
        self._has_tidied = False
        """Whether a learner has given up the incomplete log of a former process."""
        self._is_leaving = False
        """Whether the operator wants this server to leave the cell, and its process to end then."""
        self.outdated: ReleaseTooOld | None = None
        """Why this program cannot take part in the cell."""
        self.has_failed = False
        """Whether something went wrong that ends the process."""
        self.has_to_restart = False
        """Whether this server starts again with its log, because the cell has too few domains left."""
        self.has_to_rejoin = False
        """Whether the cell went on without this server, which is to come back as somebody new."""

    @property
    def is_over(self) -> bool:
        """Whether this assembly has nothing more to do: it was told to stop, has failed, or has to rejoin."""
        return self._ended.done()

    # -- building ----------------------------------------------------------------------------------------------

    async def build(self) -> None:
        """Make everything up to and including the boot of the domains.

        Raises:
            CancelledError: see `is_over`.
        """
        # From here on no signal raises KeyboardInterrupt: uvloop would take one that is raised in a protocol's
        # `get_buffer` for an error of that protocol, "unhandled error (or an empty buffer) in get_buffer()".
        for number in (signal.SIGINT, *end_signals()):
            self._loop.add_signal_handler(number, self._stop, f"signal {number.name}")
        # Before anything of it is touched, its events included.
        require_unserved(self._paths.control_socket(self._id))
        self._make_directories()
        self.events = EventLog(self._id, self._clock.wall_us, EventFile(self._paths.event_file(self._id)))
        self._stack.callback(self.events.close)
        if self._config.alarm.command:
            hook = AlarmHook(self._config.alarm, self._config.cell.name, self.events)
            self._stack.push_async_callback(hook.close)
        self.events.record("manager_started", pid=os.getpid(), standing=self._standing.value)
        self._spool = ValueSpool(self._paths.state("server", self._id), self._on_spool_failure)
        self._listeners = ServerListeners(self._config, self._spool.new_buffer, self.events.record)
        self._spawn(self._listeners.watch_certificate())
        self._open_storage()
        self._open_audit()
        settings = core_settings(self._config, self._id)
        core = ManagerCore(settings, monotonic_ms(), self._standing, self._memory.cell, self._clock.wall_us())
        core.use_buffers(self._spool.new_buffer)
        self.server = ReplicaServer(
            core,
            self.events,
            self._fail,
            self._rejoin,
            self._end_outdated,
            partial(mark_served, self._paths.state_dir),
            self._on_standing,
            self._clock,
            self._config.limits.log_entries_max,
            self._config.limits.log_bytes_max,
        )
        self.server.audit = self._audit
        monitor, timeouts = self.server.monitor, self._config.timeouts
        monitor.silence_ms, monitor.unanswered_ms = timeouts.crash_ms, timeouts.unanswered_ms
        monitor.is_listening = False
        self.server.on_staying, self.server.on_restart_wanted = self._stay, self._restart
        self._set_aside = SetAside(self._config, core, self.events.record)
        self._audit.open(self._standing.value, core.cell, is_loss=self._has_loss)
        self._spawn(_every(SYNC_INTERVAL_S, self._audit.tend))
        self._halting.append(self.server.halt)
        # Who rejoins lives on in this process, as another server: this one must not go on beside it.
        self._stack.callback(self.server.halt)
        end_on_failure(self._loop, self._record, self._halt)
        self._maybe_record()
        # Before anything is written: a file that is refused leaves nothing of a cell behind.
        await self._open_import()
        self._make_agreement()
        self._make_domains()
        spool = DirectorySpool(self._paths.state("server", self._id))
        self._stack.callback(spool.close)
        part_bytes_max = self._config.limits.state_part_bytes_max
        source = StateSource(self._config.cell.name, part_bytes_max, self.domains.service, self._clock.wall_us)
        self.server.attach(self.driver, self._channel, self.domains, spool, self._boot_later, source)
        # These are never cancelled, and so never left half open: a server whose log says that it has left rejoins while
        # it still opens its ports, and would find them taken by itself.
        await self._open_control()
        await self._open_domains()
        # Not before: a learner boots a fresh domain at once, and its disk would be deleted with the old ones.
        self.server.begin()
        await self._channel.transport.open()
        self._stack.push_async_callback(self._channel.transport.close)
        self._stack.push_async_callback(self._exchange.close)
        self._exchange.begin()
        if self._standing is MemberState.SERVING and not self._ended.done():
            self._building = asyncio.current_task()
            await self._boot_domains()
            self.marks.end_import()
            await self._open_intake()
            self._building = None

    def _make_directories(self) -> None:
        runtime, state = self._paths.runtime("server", self._id), self._paths.state("server", self._id)
        own = next(server for server in self._config.server if server.id == self._id)
        for directory in (runtime, state, self._paths.state_dir / "log"):
            directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        for storage in map(Path, own.storage):
            # Of two disks one may have failed: whoever is to boot from it says so.
            with contextlib.suppress(OSError):
                storage.mkdir(parents=True, exist_ok=True, mode=0o700)

    def _open_storage(self) -> None:
        directory = self._paths.state("server", self._id)
        is_sole_survivor = self.is_loss_accepted and bool(self.vouched)
        self._has_loss = is_sole_survivor or (self.is_loss_accepted and not self.marks.is_log_whole)
        if self._has_loss:
            self.marks.take_up_former()
        is_complete = self.marks.is_log_whole or self.is_loss_accepted
        self._open_log()
        is_empty = next(iter(self.storage.scan(PREFIX, PREFIX_END)), None) is None
        if self._standing is MemberState.SERVING and (self.marks.has_former or not is_empty):
            raise (ImportUnfinished if self.marks.is_importing else CellHasServed)(self._paths.state_dir)
        require_readable(self.storage, self._config.cell.speak_at_most)
        if is_sole_survivor:
            self.storage.write(undo_departure(read_storage(read_log(self.storage, self._spool.new_buffer()))))
        self._memory = recall(self.storage, self._standing, is_complete=is_complete)
        if self.marks.is_importing and self._memory.standing is MemberState.RETURNING:
            self._memory = StartState(
                MemberState.LEARNING, objection="the import with which the cell began was not finished"
            )
        if self._memory.standing is MemberState.LEARNING and not is_empty:
            self.storage.close()
            if self._memory.objection in ("", NOT_SYNCED):
                self.marks.put_aside(self._memory.objection or self.loss)
            else:
                self.marks.set_log_aside()
            self._open_log()
        self._standing = self._memory.standing
        self.loss = self.marks.former_reason or self._memory.objection or self.loss
        self._has_former_log = self.marks.has_former and not self.loss.startswith(DAMAGED)
        keep_agreed_settings(directory, self._config, is_new=self._standing is MemberState.SERVING)
        if self._memory.objection:
            self.events.record("memory_lost", reason=self.loss)

    def _open_log(self) -> None:
        """Open the log; one that is damaged is put aside, and an empty one takes its place."""
        directory, durability = self._paths.state("server", self._id), self._config.cell.durability
        try:
            log = open_log(directory, durability, accepts_loss=self.is_loss_accepted)
            if isinstance(log, str):
                if self._standing is MemberState.SERVING:
                    raise CellHasServed(self._paths.state_dir)
                if self.marks.has_former:
                    self.marks.set_log_aside(label_for(log))
                else:
                    self.marks.put_aside(log)
                log = SqliteStableStorage(directory / LOG, durability)
        except StorageError as error:
            self.events.record("storage_failed", reason=str(error))
            raise
        self.storage = self._opened = log
        self._stack.callback(log.close)
        log.on_sync_failure = lambda error: self._loop.call_soon_threadsafe(self._on_storage_failure, error)

    def _open_audit(self) -> None:
        """Before the server is made, so that it is closed after it: nothing is recorded behind the last record."""
        self._audit = AuditLog(
            self._id,
            self._clock.wall_us,
            AuditFile(self._paths.audit_log(self._id), self._paths.audit_head(self._id)),
            self._record,
            is_synced=self._config.cell.durability != "none",
        )
        self._stack.callback(self._audit.close)

    def _maybe_record(self) -> None:
        if not self._config.service.record:
            return
        limits = self._config.limits
        recorder = Recorder(
            recording_path(Path(self._config.service.record), self._id),
            RecordingHead(self._id, limits.state_part_bytes_max, limits.frame_bytes_max),
            limits.record_bytes_max,
            lambda kind, data: self.events.record(kind, **data),
        )
        self._stack.callback(recorder.close)
        self.server.recorder = recorder
        self.server.core.voter.on_prefix = recorder.record

    def _make_agreement(self) -> None:
        own = MemberId.server(self._id)
        node = self._make_node(own)
        self.server.core.membership.incarnation = node.identity.incarnation
        newest = self._config.cell.speak_at_most
        tls = PeerTls(peer_credentials(self._paths.keys, self._config.cell.name, own), says_hello=newest >= HELLO_SINCE)
        self._spawn(watch_certificates(member_files(self._paths.keys, own), self._record))
        # A cell never goes back behind the version that it has agreed on.
        hello = partial(self._hello, release())
        addresses, look_up = private_addresses(self._config), AddressLookup(self._config).address_of
        directory, is_born = self._paths.state("server", self._id), self._standing is MemberState.SERVING
        self._exchange: ProgressExchange = ProgressExchange(
            directory, self._log_report, self._on_older_copy, is_born=is_born
        )
        handler: ChannelHandler[PeerMessage] = ChannelHandler(
            on_messages=self.server.on_peer_messages,
            on_up=self.server.on_peer_up,
            on_down=self.server.on_peer_down,
            on_event=self.server.on_peer_event,
        )
        self._channel: PeerChannel[PeerMessage] = PeerChannel(
            PeerMessage | LogReport,
            self._exchange.guard(handler),
            lambda handler: TlsPeerTransport(
                addresses, own, tls, handler, generator=random.Random(), hello=hello, look_up=look_up
            ),
        )
        self._exchange.channel = self._channel
        self._begin_log()
        self.driver: AgreementDriver = AgreementDriver(
            node,
            self.storage,
            post=self._channel.post,
            flush=self.server.flush,
            handler=DriverHandler(
                on_deliveries=self.server.on_deliveries,
                on_events=self.server.on_agreement_events,
                on_failure=self._on_storage_failure,
            ),
        )
        if self._standing is MemberState.LEARNING:
            self.driver.write_application((delete_all_checkpoints(),), lambda: None)
        self._stack.callback(self.driver.close)
        self._halting.append(self.driver.close)

    def _log_report(self) -> LogReport:
        progress = Progress(self.driver.core.identity.incarnation, self.storage.serial, self.storage.runs)
        standing = self.server.core.standing
        if standing is MemberState.LEARNING:
            return LogReport(progress, self.loss, self._has_former_log and not self._has_tidied)
        is_joiner = standing is MemberState.RETURNING and not self.driver.core.is_member
        return LogReport(progress, "it ended before it had joined the cell again" if is_joiner else "")

    def _on_older_copy(self, reason: str) -> None:
        self.events.record("memory_lost", reason=reason)
        self._rejoin(reason, self.driver.core.identity.incarnation)

    def _watch_for_outage(self) -> None:
        servers = [MemberId.server(server.id) for server in self._config.server]
        has_hosts = self._config.cell.kind == "hosts"
        diagnosis = Diagnosis(MemberId.server(self._id), servers, self.vouched, has_hosts=has_hosts)
        watch = OutageWatch(diagnosis, self.server, self._exchange, self._log_report)
        self.server.outage = watch.report
        self._spawn(_every(LOOK_S, watch.look))

    def _begin_log(self) -> None:
        """Not before everything that may refuse this start was asked: a refusal leaves the marks as they are."""
        self.marks.begin()
        if self._has_loss or self._standing is MemberState.SERVING:
            self.marks.trust()

    async def leave_mark(self) -> None:
        """Say that the log is complete, if everything was closed in good order."""
        is_needless = self.has_to_rejoin or (self.has_to_restart and self.marks.is_log_whole)
        if self._opened is not None and self._opened.sync_failure is not None:
            if not self.has_failed:  # the last sync, at the close
                raise self._opened.sync_failure
        elif not self.has_failed and not is_needless:
            await asyncio.to_thread(self.marks.end)

    def _hello(self, release: str) -> Hello:
        return Hello(self.server.core.cell.version, self._config.cell.speak_at_most, release)

    def _on_storage_failure(self, error: Exception) -> None:
        self.events.record("storage_failed", reason=str(error))
        self._fail(f"the agreement log cannot be written: {error}")

    def _make_fencing(self) -> None:
        """Without witnesses a silent server blocks the cell until it has surely stopped."""
        if self._config.cell.witnesses:
            return
        timeouts = self._config.timeouts
        fencing = self.server.fencing = Fencing(self._id, timeouts.fence_delay_ms, 3 * timeouts.crash_ms)
        runner = FenceRunner(fencing, fence_of(self._config), self.server.declare_fenced, self.events.record)
        self._stack.push_async_callback(runner.close)

        def tick() -> None:
            core = self.server.core
            runner.on_tick(monotonic_ms, core.cell.live_servers, may_fence=core.standing is MemberState.SERVING)

        self._spawn(_every(FENCE_TICK_S, tick))

    def _make_node(self, own: MemberId) -> Node:
        settings, members = agreement_settings(self._config), first_members(self._config)
        skew_us = self._config.cell.max_clock_skew_ms * 1000

        def admit(payload: bytes) -> bytes:
            return lower_timestamp(payload, self._clock.wall_us(), skew_us)

        if self._standing is MemberState.SERVING:
            return Node.bootstrap(Identity(own, 1), settings, members, random.Random(), monotonic_ms(), admit)
        known = self._memory.identity
        if known is not None:
            content = read_log(self.storage, self._spool.new_buffer())
            return Node.recovered(
                known, settings, members, content, random.Random(), monotonic_ms(), admit, self.vouched
            )
        incarnation = max(self._clock.wall_us(), self.former_incarnation + 1)
        return Node.without_state(Identity(own, incarnation), settings, members, random.Random(), monotonic_ms(), admit)

    async def _open_import(self) -> None:
        """Read the whole state that is to be imported, in a thread: it may be large."""
        if self.imported is None or self._standing is not MemberState.SERVING:
            return
        file = OpenStateFile(self.imported.path)
        self._stack.callback(file.close)
        state = await asyncio.to_thread(file.verify)
        require_fit(state, file.name, self._config, self._clock.wall_us(), self.imported.digest)
        first, patience_s = list(self.server.core.feeds), self._config.timeouts.state_ms / 1000
        self.marks.begin_import()
        self._import = StateImport(state, file.name, first, self._connect, patience_s, self._record)
        self.server.importing = self._import.report

    def _make_domains(self) -> None:
        limits = self._config.limits
        self._link_settings = LinkSettings(
            WrapperLimits(limits.frame_bytes_max, limits.state_part_bytes_max),
            write_buffer_bytes_max=4 * limits.frame_bytes_max,
            open_timeout_ms=self._config.timeouts.boot_ms,
            new_buffer=self._spool.new_buffer,
        )
        weight, boot_s = self._config.hypervisor.cpu_weight_background, self._config.timeouts.boot_ms / 1000
        self._specs, self._storage = DomainSpecs(self._config, self._id), DomainStorage(self._config, self._id)
        self._storage.claim()
        hypervisor = open_hypervisor(self._config, self._id, on_acceleration=self._on_acceleration)
        connect = self._connect if self._import is None else self._import.connect
        self.domains: LocalDomains = LocalDomains(hypervisor, connect, self.server, weight, boot_s)

    def _on_acceleration(self, choice: AccelerationChoice) -> None:
        self.events.record("acceleration_chosen", **asdict(choice), is_fallback=choice.is_fallback)
        self.server.monitor.emulation_reason = choice.reason if choice.is_fallback else ""

    async def _connect(
        self,
        spec: DomainSpec,
        on_frames: Callable[[Sequence[FromWrapper]], None],
        on_closed: Callable[[str], None],
    ) -> tuple[DomainLink, WrapperHello]:
        link = UnixWrapperLink(spec.channel_path, self._link_settings, on_frames, lambda end: on_closed(str(end)))
        hello = await link.open(os.urandom(16))
        return link, hello

    async def _open_domains(self) -> None:
        await self.domains.open()
        self._stack.push_async_callback(self.domains.close)

    async def _boot_domains(self) -> None:
        for domain in {domain for _, domain in await asyncio.to_thread(self._storage.disks)}:
            await asyncio.to_thread(self._set_aside.clear_name, domain, FORMER_CELL)
        for index, domain in enumerate(list(self.server.core.feeds)):
            # One after the other: with several servers on one machine, more at a time only slow each other down.
            # In a thread: comparing the image's digests takes seconds, in which peers would miss our heartbeats.
            spec = await asyncio.to_thread(self._specs.make, domain, index)
            self.server.core.note_image(domain, spec.image)
            await self.domains.start(spec)

    async def _boot_later(self, domain: DomainId, image: str, is_fresh: bool) -> str | None:
        """Boot a domain from a clean image, or from its own disk; return why that is impossible, or None."""
        try:
            if is_fresh and self._standing is MemberState.LEARNING and not self._has_tidied:
                # A learner boots nothing before a peer serves.  Until then its disks may hold the only state; and also
                # where that peer has lost its own since.
                cell = self.server.core.cell
                if len(cell.domains_in(Role.ACTIVE)) + len(cell.domains_in(Role.PASSIVE)) < cell.threshold:
                    return "too few domains are left in the cell to fill it"
                self._has_tidied = True
                await asyncio.to_thread(self.marks.drop_former)
            if is_fresh:
                await asyncio.to_thread(self._set_aside.clear_name, domain)
            index = self._storage_of_fresh() if is_fresh else self._storage.disk_of(domain)
            if index is None:
                return "its disk is not there"
            await asyncio.to_thread(self._storage.delete_old_consoles, self.server.core.feeds)
            make = partial(self._specs.make, domain, index, image, reuse_disk=not is_fresh)
            spec = await asyncio.to_thread(make)
            if domain not in self.server.core.feeds:
                return "it is not wanted any more"
            self.server.core.note_image(domain, spec.image)
            await self._start_on(index, spec, is_filled=not is_fresh)
        except (HypervisorError, ImageError, OSError) as error:
            return str(error)
        return None

    def _storage_of_fresh(self) -> int:
        return self._storage.choose(self.domains.disks(), domains_that_stay(self.server.core.cell, self._id))

    async def _start_on(self, storage_index: int, spec: DomainSpec, *, is_filled: bool) -> None:
        has_answered = False
        try:
            has_answered = await self.domains.start(spec, is_filled=is_filled)
        finally:
            self._storage.note_boot(storage_index, has_failed=not has_answered)

    # -- listening ---------------------------------------------------------------------------------------------

    async def _open_control(self) -> None:
        handlers = ServerHandlers(self._config, self.server, self.storage, self._channel.transport, self._stop)
        faults = FaultCommands(self._config, self._clock, self.domains, self._specs, self.events)
        service = ServiceRequests(self._config, self.server, self._clock.wall_us)
        self._spawn(_every(PERIODIC_TICK_S, service.tick))
        control = ControlSocket(
            self._paths.control_socket(self._id),
            handlers.by_name()
            | OperatorCommands(self.server, self._leave).by_name()
            | {"run_command": service.run_command}
            | {"inject": faults.inject, "set_aside": self._set_aside.list_all, "prune": self._set_aside.prune},
            self._record,
        )
        await control.open()
        self._stack.push_async_callback(control.close)
        address = next(server for server in self._config.server if server.id == self._id).admin_address
        if address:
            admin = AdminServer(parse_address(address), handlers.status, on_event=self._record)
            await admin.open()
            self._stack.push_async_callback(admin.close)

    async def _open_intake(self) -> None:
        """Listen for clients; a cell that serves HTTP listens for those of the framed protocol beside it."""
        public, framed = public_address(self._config, self._id), framed_address(self._config, self._id)
        if self._config.service.listen == "framed":
            await self._open_listener(
                self._listeners.framed(ClientPayloads(self.server), self._admit_connections(1)), public
            )
            return
        connections_max = self._admit_connections(1 if framed is None else 2)
        if framed is not None:
            await self._open_listener(self._listeners.framed(self.server, connections_max), framed)
        await self._open_listener(self._listeners.http(self.server, connections_max), public)

    def _admit_connections(self, listener_count: int) -> int:
        """Return how many connections each of the listeners may have."""
        wanted = self._config.limits.connections_max
        admitted = admit_connections(wanted * listener_count) // listener_count
        if admitted < wanted:
            detail = f"{admitted} of {wanted}: the system allows no more open files"
            self.events.record("limit_reached", limit="connections_max", detail=detail)
        return admitted

    async def _open_listener(self, listener: HttpListener | FramedListener, address: Address) -> None:
        self._stack.callback(listener.close)
        self._spawn(_every(SWEEP_INTERVAL_S, listener.sweep))
        is_public = address == public_address(self._config, self._id)
        for sock in [self.listening.take(address, _listen), *(self._published_sockets() if is_public else ())]:
            drop_dead_clients(sock)
            server = await self._loop.create_server(listener.connection, sock=sock, backlog=BACKLOG)
            self._stack.callback(server.close)
        self.server.monitor.is_listening |= is_public
        self.events.record("intake_open", address=f"{address.host}:{address.port}")

    def release_ports(self) -> None:
        """Stop listening; clients of a cell that restarts by itself wait for it a moment instead of being refused."""
        if self.has_to_restart:
            self.listening.close_soon()
        else:
            self.listening.close()

    def _published_sockets(self) -> list[socket.socket]:
        # A copy: the inherited one stays open for a later life of this server in the same process.
        return [] if self.published is None else [socket.socket(fileno=os.dup(self.published))]

    def _record(self, kind: str, data: Mapping[str, Any]) -> None:
        self.events.record(kind, **data)

    def _on_spool_failure(self, reason: str) -> None:
        self.events.record("limit_reached", limit="spool", detail=reason)

    # -- serving -----------------------------------------------------------------------------------------------

    async def serve(self) -> int:
        """Serve until told to stop; return the exit code."""
        if not self.is_over:
            self._spawn(_every(OBSERVE_INTERVAL_S, self._observe))
            self._spawn(_every(STATE_INTERVAL_S, partial(StateWatch(self.events.record).note, self.server)))
            self._spawn(_every(OBSERVE_INTERVAL_S, self._set_aside.sweep))
            self._make_fencing()
            self._watch_for_outage()
        reason = await self._ended
        for task in self._tasks:
            task.cancel()
        self.events.record("manager_stopping", reason=reason)
        return 1 if self.has_failed else 0

    async def _observe(self) -> None:
        try:
            await self.domains.observe()
        except (HypervisorError, OSError) as error:
            self.events.record("hypervisor_failed", reason=str(error))
        warnings = {one for seen in self.domains.observed.values() for one in seen.warnings}
        self.server.monitor.host_warnings = tuple(sorted(warnings))
        cpu_s = {domain: seen.cpu_seconds for domain, seen in self.domains.observed.items()}
        self.server.core.on_host_load(slowdown(), cpu_s, monotonic_ms())

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(raise_failure)

    def _stop(self, reason: str) -> None:
        """The operator's word is the last one, also for a server that was about to rejoin."""
        self.has_to_rejoin = self.has_to_restart = False
        self._end(reason)

    def _end(self, reason: str) -> None:
        if self.is_over:
            return
        self._ended.set_result(reason)
        if self._building is not None:
            # What is built may wait for a domain for minutes.
            self._building.cancel()

    def _fail(self, reason: str) -> None:
        self.has_failed = True
        self._end(reason)

    def _rejoin(self, reason: str, former_incarnation: int) -> None:
        if self._is_leaving:
            self._end("the operator had this server leave the cell")
        elif not self.is_over:
            self.has_to_rejoin, self.rejoin_reason = True, reason
            self.former_incarnation = max(self.former_incarnation, former_incarnation)
            self.events.record("rejoining", reason=reason)
            self._end(reason)

    def _restart(self) -> None:
        if not self.is_over:
            self.has_to_restart = True
            self._end("too few domains are left: the cell restarts, and boots those that have ended")

    def _leave(self) -> None:
        self._is_leaving = True
        self.events.record("leaving", reason="the operator wishes it")
        self.server.leave_cell()

    def _stay(self) -> None:
        """All others have left meanwhile; if this server is expelled later it is to come back."""
        self._is_leaving = False

    def _on_standing(self, standing: MemberState) -> None:
        if standing is MemberState.SERVING:
            self.has_served = True
            self._spawn(asyncio.to_thread(self._trust_log))
            self._spawn(self._open_intake())

    def _trust_log(self) -> None:
        """A learner has written its log anew, and its domains hold the state of the others."""
        self.marks.trust()
        self.marks.end_import()

    def _end_outdated(self, error: ReleaseTooOld) -> None:
        self.outdated = error
        self.events.record("program_too_old", reason=str(error))
        self._halt(str(error))

    def _halt(self, reason: str) -> None:
        """A broken invariant: nothing that was computed since may leave the process."""
        for halt in self._halting:
            halt()
        self._fail(reason)


async def _every(interval_s: float, action: Callable[[], Any]) -> None:
    while True:
        await asyncio.sleep(interval_s)
        result = action()
        if asyncio.iscoroutine(result):
            await result


def _listen(address: Address) -> socket.socket:
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    return socket.create_server(address, family=family, backlog=BACKLOG)
