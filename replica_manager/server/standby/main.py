"""Runs a server as an applier, until it is stopped or promoted."""

import asyncio
import contextlib
import os
import time
from collections.abc import Collection
from typing import Any

from agreement.identifiers import MemberId
from replica_manager.config.key_files import member_files
from replica_manager.config.paths import CellPaths, mark_served
from replica_manager.config.schema import Config
from replica_manager.protocol.addresses import parse_address
from replica_manager.protocol.applying import STANDBY, Place
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.control_methods import RULES, Control
from replica_manager.protocol.large_values import MemoryBuffer
from replica_manager.protocol.status import Domain, Status
from replica_manager.records.audit.chain import BORN
from replica_manager.records.events.file import EventFile
from replica_manager.records.events.log import EventLog
from replica_manager.records.state_files.fitting import ImportedState, for_standby, require_fit
from replica_manager.records.state_files.state_disk import OpenStateFile
from replica_manager.server.control.event_stream import log_handlers
from replica_manager.server.control.health_http import serve_health
from replica_manager.server.control.image_requests import image_handlers
from replica_manager.server.control.management_port import start_management
from replica_manager.server.control.member_status import health_report, member_report, member_status
from replica_manager.server.domains.clean_disk_removal import delete_clean_disks
from replica_manager.server.domains.disks import DomainStorage, make_directories
from replica_manager.server.domains.local_domains import wrapper_connector
from replica_manager.server.own_name import listening_address
from replica_manager.server.peers.certificate_watch import watch_certificates
from replica_manager.server.reloading import Reloader
from replica_manager.server.standby.applier import Applier
from replica_manager.server.standby.first_log import new_cell, write_first_log
from replica_manager.server.standby.journal import Journal
from replica_manager.server.standby.replicas import Replicas, first_domains
from replica_manager.server.storage.audit_log import SYNC_INTERVAL_S, open_audit_log
from replica_manager.server.storage.clean_stop import ASIDE, FORMER_CELL, LOG, LogMarks, aside_path
from replica_manager.server.storage.deployed_role import note_origin
from replica_manager.server.storage.member_log import keep_agreed_settings
from replica_manager.server.transfer.state_import import StateImport
from replica_manager.system.clock import wall_us
from replica_manager.system.durable_files import remove_mark, sync_directory
from replica_manager.system.errors import CellHasServed
from replica_manager.system.event_loop import cancel_all, end_on_failure, start_task
from replica_manager.system.histogram import DurationHistogram
from replica_manager.system.service_manager import ServiceManager
from replica_manager.system.signals import handle_member_signals


class StandbyServer:
    """The parts of one run of an applier."""

    def __init__(self, config: Config, server: int) -> None:
        """Nothing is touched before `run`."""
        self._config, self._id, self._own = config, server, MemberId.server(server)
        self._paths, self._storage = CellPaths.of(config), DomainStorage(config, server)
        self._directory, self._started_s = self._paths.state("server", server), time.monotonic()
        self._marks = LogMarks(self._directory, config.cell.durability, list(map(str, self._storage.directories)))
        self._ended = asyncio.Event()
        self._exit_code: int | None = None
        self._import: StateImport | None = None
        self._is_listening = False
        self._unloaded = first_domains(server)
        self.reloader = Reloader(config, self._own, lambda kind, **data: self._events.record(kind, **data))

    async def run(self, systemd: ServiceManager, *, is_born: bool, imported: ImportedState | None) -> int | None:
        """Return the exit code, or None if the server is promoted and its manager is to start.

        Raises what `run_server` does, and `ArchiveError` if the journal is damaged.
        """
        if is_born and (self._paths.standby_notes(self._id).exists() or (self._directory / LOG).exists()):
            raise CellHasServed(self._paths.state_dir)
        make_directories(self._config, self._id)
        self._events = EventLog(self._id, wall_us, EventFile(self._paths.event_file(self._id)))
        handle_member_signals(stop=self._stop, stop_as_planned=self._stop, reload=self.reloader.on_signal)
        end_on_failure(asyncio.get_running_loop(), self._events.report, lambda reason: self._stop(reason, 1))
        with contextlib.closing(self._events), systemd.reporting(lambda: STANDBY if self._is_listening else ""):
            self._events.record("manager_started", pid=os.getpid(), standing=STANDBY)
            async with contextlib.AsyncExitStack() as stack:
                self.reloader.deliver_alarms(self._events, stack)
                await self._open_journal(imported, stack)
                if not self._journal.notes.is_promoted:
                    await self._apply(stack)
            await asyncio.to_thread(self._finish)
            if self._journal.notes.is_promoted:
                self._events.record("applier_promoted", domains=self._journal.notes.kept)
        return self._exit_code

    def _stop(self, reason: str, exit_code: int = 0) -> None:
        self._exit_code = self._exit_code or exit_code
        self._ended.set()
        self._events.record("manager_stopping", reason=reason)

    async def _open_journal(self, imported: ImportedState | None, stack: contextlib.AsyncExitStack) -> None:
        config = self._config
        self._storage.claim()
        await asyncio.to_thread(delete_clean_disks, config, self._id)  # from its time as a primary
        keep_agreed_settings(self._directory, config, is_new=imported is not None)
        first = None if imported is None else await self._open_import(imported, stack)
        self._journal = Journal(self._paths.standby_notes(self._id), config.backup.archive_bytes_max, first)
        self._marks.begin()
        has_machines = config.hypervisor.driver == "libvirt"
        self._marks.begin_disks(are_syncs_ignored=has_machines and config.cell.durability == "none")

    async def _open_import(self, imported: ImportedState, stack: contextlib.AsyncExitStack) -> Place:
        self._state_file = stack.enter_context(contextlib.ExitStack())
        config, file = self._config, self._state_file.enter_context(OpenStateFile(imported.path))
        state = await asyncio.to_thread(file.verify)
        require_fit(state, file.name, for_standby(config), wall_us(), imported.digest)
        self._marks.begin_import()
        remove_mark(self._paths.pause_mark(self._id))  # from the switch in which this cell ceased to be the primary
        connect, timeout_s = wrapper_connector(config, MemoryBuffer), config.timeouts.state_ms / 1000
        self._import = StateImport(state, file.name, self._unloaded, connect, timeout_s, self._events.report)
        return Place(imported.standby, state.head.point - 1, imported.standby, state.head.service_time_us)

    async def _apply(self, stack: contextlib.AsyncExitStack) -> None:
        """Open the endpoints and keep the domains current, until the server is stopped or promoted."""
        config, record = self._config, self._events.record
        connect = wrapper_connector(config, MemoryBuffer) if self._import is None else self._import.connect
        self._replicas = replicas = Replicas(config, self._id, self._journal, connect, record)
        self._applier = Applier(config, self._journal, replicas, record, self._ended.set)
        await replicas.domains.open()
        stack.push_async_callback(replicas.domains.close)
        if self._marks.has_doubtful_disks:
            self._set_disks_aside(ASIDE if self._import is None else FORMER_CELL)
        await self._open_endpoints(stack)
        starting, ending = asyncio.create_task(self._start_domains()), asyncio.create_task(self._wait())
        stack.push_async_callback(cancel_all, (starting, ending))
        await asyncio.wait((starting, ending), return_when=asyncio.FIRST_COMPLETED)
        if starting.done():
            starting.result()
        await ending

    async def _wait(self) -> None:
        await self._ended.wait()

    async def _start_domains(self) -> None:
        if self._import is not None:
            await self._replicas.create()
            self._unloaded.clear()
            self._state_file.close()  # or its space would stay in use after its deletion
            await self._replicas.require_lasting_state()
            self._marks.end_import()
        self._replicas.begin()

    async def _open_endpoints(self, stack: contextlib.AsyncExitStack) -> None:
        config, own, report = self._config, self._own, self._events.report
        audit = open_audit_log(config, own, wall_us, report, stack)
        audit.open(STANDBY if self._import is None else BORN, new_cell(config), is_loss=False)

        async def tend_audit() -> None:
            while True:
                await audit.tend()
                await asyncio.sleep(SYNC_INTERVAL_S)

        tasks: set[asyncio.Task[None]] = set()
        stack.push_async_callback(cancel_all, tasks)
        start_task(tend_audit(), tasks)
        start_task(watch_certificates(member_files(self._paths.keys, own), report), tasks)
        handlers = {
            # From the missing `follow_*` methods, a follower learns that this cell is no primary any more.
            **{name: self._refuse for name in RULES if not name.startswith("follow_")},
            **self._applier.handlers(),
            **image_handlers(config, self._id),
            **log_handlers(self._events, self._paths, own),
            **Control.status.served_by(self._status),
            **Control.reload.served_by(self.reloader.reload),
            **Control.stop.served_by(lambda *, reason="": self._stop("the operator requested it")),
        }
        await start_management(
            config,
            own,
            handlers,
            audit=audit,
            disconnect_keys=lambda _: None,
            stop=self._stop,
            report=report,
            stack=stack,
        ).open()
        if address := next(server for server in config.server if server.id == self._id).admin_address:
            await serve_health(listening_address(config, own, parse_address(address)).text, self._status, report, stack)
        self._is_listening = True

    def _refuse(self, _parameters: dict[str, Any]) -> None:
        message = f"cell {self._config.cell.name} is a standby, which does not take this command"
        raise RequestRefused("refused", message, "run it for the primary, or after the promotion")

    def _status(self) -> Status:
        domains = [
            Domain.of(
                replica.domain, self._id, "starting" if replica.synced < 0 else "passive", cursor=replica.synced + 1
            )
            for replica in self._replicas.all.values()
        ]
        facts = health_report(self._applier.health())
        facts |= member_report(self._config, self._own, lambda _: False, DurationHistogram())
        facts |= Status.of(
            is_standby=True,
            copied=self._journal.place.through,
            applier=self._applier.progress(),
            importing=None if self._import is None else self._import.report(),
            domains=domains,
            links=[],
        )
        return member_status(self._config, self._own, self._started_s, facts)

    def _finish(self) -> None:
        """Sync the disks, and carry out a recorded promotion. After a crash, the next start repeats all of this."""
        notes = self._journal.notes
        if notes.is_promoted:
            mark_served(self._paths.state_dir)
            # A restart takes every disk to cover the start of the log, so one that is behind must not be found.
            self._set_disks_aside(ASIDE, () if self._marks.has_doubtful_disks else notes.kept)
        if notes.cut is not None and notes.kept:
            write_first_log(self._config, self._id, notes.cut)
        self._marks.end()
        if notes.is_promoted:
            note_origin(self._config, self._id, notes.place.history)
            self._journal.remove()

    def _set_disks_aside(self, label: str, kept: Collection[str] = ()) -> None:
        for disk, domain in self._storage.disks():
            if domain not in kept:
                disk.rename(aside_path(disk, label))
                sync_directory(disk.parent)
