"""The entry point of a server process: builds the server, runs it, and closes its parts in reverse order."""

import asyncio
import contextlib
import dataclasses
import os
from functools import partial
from typing import Any

from msgspec.structs import replace

from agreement.identifiers import MemberId
from agreement.pbft.certificates import Signatures
from agreement.pbft.membership import Membership, Role
from agreement.pbft.messages import RANDOM_BYTES
from replica_manager.byzantine.configured import differences, require_same_tpm_use, settings_of
from replica_manager.byzantine.core import ByzantineCore
from replica_manager.byzantine.settings import Application
from replica_manager.config.key_files import member_files
from replica_manager.config.paths import CellPaths, tpm_path
from replica_manager.config.schema import Config
from replica_manager.config.signing_files import read_membership, read_trust
from replica_manager.hypervisor.selection import open_hypervisor
from replica_manager.protocol.large_values import MemoryBuffer
from replica_manager.protocol.member_state import MemberState
from replica_manager.records.events.file import EventFile
from replica_manager.records.events.log import EventLog
from replica_manager.records.state_files.fitting import ImportedState, for_standby
from replica_manager.server.byzantine.control import open_endpoints
from replica_manager.server.byzantine.log import ServerKeys, ServerLog
from replica_manager.server.byzantine.ports import Ports
from replica_manager.server.byzantine.shell import ByzantineServer
from replica_manager.server.byzantine.standby_service import StandbyService
from replica_manager.server.control.control_socket import require_unserved
from replica_manager.server.domains.disks import make_directories
from replica_manager.server.domains.local_domains import ConnectLink, wrapper_connector
from replica_manager.server.domains.lost_writes import LOSSES_FILE
from replica_manager.server.domains.service_watch import ServiceWatch
from replica_manager.server.lifecycle import Lifecycle
from replica_manager.server.maintenance import MaintenanceState
from replica_manager.server.peers.certificate_watch import watch_certificates
from replica_manager.server.reloading import Reloader
from replica_manager.server.storage.audit_log import SYNC_INTERVAL_S, open_audit_log
from replica_manager.server.storage.deployed_role import require_source
from replica_manager.server.storage.member_log import keep_agreed_settings, read_import
from replica_manager.server.storage.standby_source import Host, StandbySource
from replica_manager.server.storage.update_archive import FLUSH_S
from replica_manager.server.transfer.part_spool import DirectorySpool
from replica_manager.system.clock import SystemClock, monotonic_ms
from replica_manager.system.event_loop import end_on_failure, from_any_thread
from replica_manager.system.random_bytes import RandomBytes
from replica_manager.system.service_manager import ServiceManager
from replica_manager.system.signals import handle_member_signals
lazy from replica_manager.server.byzantine.importing import open_import
lazy from replica_manager.server.byzantine.tpm_worker import TpmWorker
lazy from replica_manager.server.transfer.state_import import StateImport, expecting_import

OBSERVE_INTERVAL_S = 1.0
NOTICE_S = 0.2
"""How long a stopping server votes under another leader. The slots that count on it finish in this time."""


async def run_byzantine_server(
    config: Config,
    server_id: int,
    is_born: bool,
    accepts_loss: bool,
    imported: ImportedState | None,
    admits: bool = False,
) -> int:
    """Run a server until it is stopped, and return the exit code of the process.

    Args:
        config: the complete, validated configuration.
        server_id: the server to run. It need not be a member yet.
        is_born: whether to bootstrap a new cell.
        accepts_loss: vote with the log even if its end may be missing.
        imported: the state to load into the domain of a new cell.
        admits: begin an empty log with the key that host recovery has supplied.

    Raises:
        SigningFileError, StorageError, TransportError, HypervisorError: a required resource is unavailable.
        StateFileError, OSError: the state cannot be imported.
    """
    # Refuse a second process for this server before touching any of its files.
    require_unserved(CellPaths.of(config).control_socket(server_id))
    make_directories(config, server_id)
    async with contextlib.AsyncExitStack() as stack:
        assembly = _Assembly(config, server_id, stack)
        server = await assembly.open_server(imported, is_born=is_born, accepts_loss=accepts_loss, admits=admits)
        await assembly.start(server)
        server.record("manager_stopping", reason=await assembly.lifecycle.wait())
    if not assembly.lifecycle.has_failed:
        assembly.maintenance.leave_mark()
    return 1 if assembly.lifecycle.has_failed else 0


class _Assembly:
    def __init__(self, config: Config, server_id: int, stack: contextlib.AsyncExitStack) -> None:
        self._config, self._id, self._stack, self._paths = config, server_id, stack, CellPaths.of(config)
        self._loop, self._wall_us = asyncio.get_running_loop(), SystemClock().wall_us
        self._server: ByzantineServer | None = None
        stack.enter_context(ServiceManager().reporting(self._status_line))
        self._events = events = EventLog(server_id, self._wall_us, EventFile(self._paths.event_file(server_id)))
        stack.callback(events.close)
        own = MemberId.server(server_id)
        self._reloader = Reloader(config, own, events.record)
        self.maintenance = MaintenanceState(config, own, self._opened_server)
        events.is_planned = self.maintenance.explains
        self._reloader.deliver_alarms(events, stack)
        self._reloader.follow(self.maintenance.configure, stack)
        self.lifecycle = Lifecycle(events.record, 0)
        handle_member_signals(stop=self._stop, stop_as_planned=self._stop_as_planned, reload=self._reloader.on_signal)
        end_on_failure(self._loop, self._events.report, self.lifecycle.halt)

    async def open_server(
        self, imported: ImportedState | None, *, is_born: bool, accepts_loss: bool, admits: bool
    ) -> ByzantineServer:
        """Read the server's files, and restore its core from them."""
        config, directory = self._config, self._paths.state("server", self._id)
        keep_agreed_settings(directory, config, is_new=False)
        first = read_membership(self._paths.keys)
        require_same_tpm_use(config, first)
        require_source(config, first.pairing)
        on_sync_failure = from_any_thread(self._on_storage_failure)
        log = ServerLog(config, self._id, is_born=is_born, accepts_loss=accepts_loss, on_sync_failure=on_sync_failure)
        self._stack.push_async_callback(self._close_log, log)
        member_state = MemberState.SERVING if is_born else MemberState.LEARNING if log.is_new else MemberState.RETURNING
        self._events.record("manager_started", pid=os.getpid(), standing=member_state.value)
        keys = ServerKeys(config, self._id, log, self._events.record)
        spool, signatures = DirectorySpool(directory), Signatures(keys.signer)
        self._stack.callback(spool.close)
        if is_born:
            keys.bootstrap(first)
        settings, random = settings_of(config, is_founder=is_born), partial(RandomBytes().take, RANDOM_BYTES)
        trust = read_trust(self._paths.keys, first)
        if admits:
            keys.admit(trust[-1].state.membership if trust else first)
        settings = dataclasses.replace(settings, trust=trust, accepts_loss=accepts_loss, doubted_keys=log.doubted_keys)
        parts = (self._id, first, signatures, settings, log.storage.scan, spool)
        core = ByzantineCore(
            *parts,
            wall_us=self._wall_us,
            random=random,
            is_wrapped=self._is_wrapped,
            now_ms=monotonic_ms(),
        )
        audit = open_audit_log(config, MemberId.server(self._id), self._wall_us, self._events.report, self._stack)
        audit.open(member_state.value, None, is_loss=log.has_accepted_loss)
        self.lifecycle.repeat(SYNC_INTERVAL_S, audit.tend)
        self._report_differences(core.membership)
        losses_file = CellPaths.of(config).state("server", self._id) / LOSSES_FILE
        watch = ServiceWatch(self._events.record, on_failed_fill=None, losses_file=losses_file)
        connect, state_import = await self._connector(core.membership, watch, log, imported)
        self._server = server = ByzantineServer(
            config,
            core,
            log,
            keys,
            self._events,
            audit,
            self._on_storage_failure,
            hypervisor=open_hypervisor(
                config, self._id, on_acceleration=self._on_acceleration, record_event=self._events.record
            ),
            connect=connect,
            service_watch=watch,
            state_import=state_import,
            maintenance=self.maintenance,
            tpm=self._open_tpm() if first.is_attested else None,
        )
        host = Host(
            server.pause,
            core.archive_to,
            lambda: server.service,
            until_logged=self._until_logged,
            images=server.domains.images,
            has_handed_over=lambda: core.membership.pairing.role is Role.ENDED,
            waits=lambda: core.membership.pairing.awaits is not None,
            on_checked=server.on_history_checked,
            on_must_wait=server.on_must_wait,
        )
        self._standby = StandbySource(
            config, self._id, host, self._events.report, self._stack, is_born=is_born, has_loss=log.has_accepted_loss
        )
        self.lifecycle.repeat(FLUSH_S, self._standby.tick)
        self._reloader.follow(lambda config: core.reconfigure(settings_of(config, is_founder=is_born)), self._stack)
        self._stack.callback(server.worker.close)
        self.lifecycle.on_halt.append(server.halt)
        if self.lifecycle.has_failed:  # while the state file was verified
            server.halt()
        return server

    def _open_tpm(self) -> TpmWorker:
        worker = TpmWorker(tpm_path(self._config, self._id))
        self._stack.push_async_callback(worker.close)
        return worker

    async def _until_logged(self) -> None:
        """An update leaves no earlier than its reply: once its slot is in the log (rules X2 and Y1)."""
        is_logged = asyncio.Event()
        self._opened_server().core.when_durable(is_logged.set)
        await is_logged.wait()

    def _opened_server(self) -> ByzantineServer:
        assert self._server is not None, "maintenance is announced and followed only after `open_server`"
        return self._server

    def _report_differences(self, membership: Membership) -> None:
        if names := differences(self._config, membership):
            text = (
                f"the file differs from the membership of epoch {membership.epoch}, which applies: {', '.join(names)}"
            )
            self._events.record("settings_differ", settings=names, text=text)

    async def start(self, server: ByzantineServer) -> None:
        """Connect to the hypervisor and open the ports."""
        config = self._config
        await server.domains.open()
        self._stack.push_async_callback(server.domains.close)
        await open_endpoints(
            config, server, self.lifecycle, self._stack, self._reloader, self._standby.archived, self._standby
        )
        self._stack.callback(server.halt)
        server.begin()
        ports = Ports(config, self._id, server.links, self.lifecycle, server.record, server.pause.look_if_finished)
        await ports.open(self._stack)
        self.lifecycle.repeat(OBSERVE_INTERVAL_S, server.observe)
        self.lifecycle.spawn(
            watch_certificates(member_files(self._paths.keys, MemberId.server(self._id)), self._events.report)
        )

    def _stop(self, reason: str) -> None:
        """Stop the server. With selective execution or a standby, first let it finish its writes."""
        server = self._server
        is_open = server is not None and server.is_running and not self.lifecycle.is_over
        if server is None or not is_open or not (server.core.status().selection or self._standby.is_followed):
            self.lifecycle.stop(reason)
        else:
            self.lifecycle.begin_stopping(reason)
            self.lifecycle.spawn(self._commit_and_stop(server, reason))

    async def _commit_and_stop(self, server: ByzantineServer, reason: str) -> None:
        """Stop once the domain has committed all delivered writes, or after `election_ms`. With a standby, also drain.

        Selective execution acknowledges writes before any domain commits them, but a dump reads only the disks.
        """
        server.core.end_selection()
        server.touch()
        status, deadline_ms = server.core.status(), monotonic_ms() + self._config.timeouts.election_ms
        last = status.delivered_sequence
        while status.selection and status.has_state and monotonic_ms() < deadline_ms:
            if any(domain.role == "active" and domain.cursor > last for domain in status.domains):
                break
            await asyncio.sleep(NOTICE_S / 10)
            status = server.core.status()
        if self._standby.is_followed and status.has_state:
            # An operation that the domain executes during the stop loses its update, and the standby would have a gap.
            await server.pause.before_stop((deadline_ms - monotonic_ms()) / 1000)
        self.lifecycle.stop(reason)

    def _stop_as_planned(self, reason: str) -> None:
        server = self._server
        if server is None or not server.is_running or self.lifecycle.is_over:
            self.lifecycle.stop(reason)
        elif self.lifecycle.begin_stopping(reason):
            self.lifecycle.spawn(self._hand_over(server, reason))

    async def _hand_over(self, server: ByzantineServer, reason: str) -> None:
        """Announce the stop, and go on voting until another server leads. Clients send each request to all servers."""
        self.maintenance.announce()
        server.core.begin_stop(monotonic_ms())
        server.touch()
        deadline_ms = monotonic_ms() + self._config.timeouts.election_ms
        while monotonic_ms() < deadline_ms:
            status = server.core.status()
            if status.has_view_begun and status.leader != self._id:
                break
            await asyncio.sleep(NOTICE_S / 10)
        await asyncio.sleep(NOTICE_S)
        await self._commit_and_stop(server, reason)

    async def _connector(
        self, membership: Membership, watch: ServiceWatch, log: ServerLog, imported: ImportedState | None
    ) -> tuple[ConnectLink, StateImport | None]:
        """Return the function that connects to a domain's wrapper, and the import if the cell starts from a file."""
        agreed = Application.of(membership)
        sizes = {"frame_bytes_max": agreed.frame_bytes_max, "state_part_bytes_max": agreed.state_part_bytes_max}
        config = replace(self._config, limits=replace(self._config.limits, **sizes))
        connect = wrapper_connector(config, MemoryBuffer, watch)
        if membership.pairing.role is Role.STANDBY:
            directory = self._paths.state("server", self._id)
            connect = StandbyService(directory, connect, is_new=imported is not None).connect
        if imported is None:
            if (began_with := read_import(log.storage)) is not None:
                connect = expecting_import(connect, *began_with, config.timeouts.state_ms / 1000)
            return connect, None
        config = for_standby(config) if membership.pairing.source else config
        return connect, await open_import(config, log, self._events, imported, connect, self.lifecycle, self._stack)

    async def _close_log(self, log: ServerLog) -> None:
        await asyncio.to_thread(log.storage.close if self.lifecycle.has_failed else log.close)

    def _status_line(self) -> str:
        """Return the line for `systemctl status`. It is empty until the server runs."""
        if self._server is None or not self._server.is_running:
            return ""
        status = self._server.core.status()
        return f"{status.member} in epoch {status.epoch}, view {status.view}; slot {status.executed_slot} executed"

    def _is_wrapped(self) -> bool:
        return self._server is not None and self._server.booting.is_wrapped

    def _on_acceleration(self, choice: Any) -> None:
        self._events.record("acceleration_chosen", **dataclasses.asdict(choice), is_fallback=choice.is_fallback)

    def _on_storage_failure(self, error: Exception) -> None:
        self._events.record("storage_failed", reason=str(error))
        self.lifecycle.halt(f"the agreement log cannot be written: {error}")
