"""Builds and runs a witness, which consists only of a log, an acceptor and links to the other members.

A witness hosts no domain, serves no client and delivers no entry. It votes while a server is unresponsive.
"""

import asyncio
import contextlib
import random
import time
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

from agreement.errors import MalformedMessage
from agreement.identifiers import Identity, MemberId
from agreement.output import Event
from agreement.paxos.messages import Message
from agreement.paxos.records import PREFIX, PREFIX_END, read_storage
from agreement.paxos.witness import Witness
from agreement.progress import Progress
from agreement.storage import StableStorage
from replica_manager.config.key_files import member_files
from replica_manager.config.member_addresses import private_addresses
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.protocol.addresses import parse_address
from replica_manager.protocol.control_methods import Control
from replica_manager.protocol.health import ClockReading
from replica_manager.protocol.maintenance import Maintenance
from replica_manager.protocol.member_state import NOT_SYNCED
from replica_manager.protocol.peer_messages import Links, LogReport
from replica_manager.protocol.status import Status
from replica_manager.protocol.version import FLOOR_VERSION
from replica_manager.records.events.file import EventFile
from replica_manager.records.events.log import EventLog
from replica_manager.server.control.event_stream import log_handlers
from replica_manager.server.control.management_port import start_management
from replica_manager.server.control.member_status import member_report, member_status
from replica_manager.server.maintenance import LOOK_S, MaintenanceState
from replica_manager.server.ordering.member_driver import DriverHandler, MemberDriver
from replica_manager.server.ordering.progress_exchange import ProgressExchange
from replica_manager.server.ordering.settings import agreement_settings, first_members
from replica_manager.server.own_name import listening_address
from replica_manager.server.peers.address_lookup import AddressLookup
from replica_manager.server.peers.certificate_watch import watch_certificates
from replica_manager.server.peers.channel import PeerChannel
from replica_manager.server.peers.errors import RefusalReason
from replica_manager.server.peers.hello import Hello
from replica_manager.server.peers.interface import ChannelHandler, PeerEvent, named
from replica_manager.server.peers.tls import PeerTls, peer_credentials
from replica_manager.server.peers.transport import TlsPeerTransport
from replica_manager.server.reloading import Reloader
from replica_manager.server.storage.audit_log import SYNC_INTERVAL_S, open_audit_log
from replica_manager.server.storage.clean_stop import EMPTY, LOG, LogMarks, label_for
from replica_manager.server.storage.member_log import open_member_log, require_readable
from replica_manager.server.storage.stable_log import SqliteStableStorage
from replica_manager.system.clock import monotonic_ms, wall_us
from replica_manager.system.errors import CellHasServed
from replica_manager.system.event_loop import Report, end_on_failure, from_any_thread, raise_failure
from replica_manager.system.release import release
from replica_manager.system.service_manager import ServiceManager
from replica_manager.system.signals import handle_member_signals
lazy from replica_manager.server.control.health_http import serve_health

ToWitness = Message | Links | ClockReading | Maintenance


async def run_witness_process(config: Config, witness_id: int, *, is_born: bool, is_loss_accepted: bool) -> int:
    """Run `run_witness` and write its events to the witness's event file."""
    file = EventFile(CellPaths.of(config).witness_event_file(witness_id))
    with contextlib.closing(EventLog(witness_id, wall_us, file)) as events:
        return await run_witness(
            config, witness_id, events.report, is_born=is_born, is_loss_accepted=is_loss_accepted, events=events
        )


async def run_witness(
    config: Config,
    witness_id: int,
    report: Report,
    *,
    is_born: bool,
    is_loss_accepted: bool = False,
    events: EventLog | None = None,
) -> int:
    """Run witness `witness_id` until a signal stops it, and return the exit code of the process.

    If a peer shows that the log is an older copy, the witness starts again without it, in the same process.

    Args:
        config: the complete, validated configuration.
        witness_id: the witness to run.
        report: logs an event.
        is_born: whether to bootstrap a new cell. Otherwise an empty log counts as lost state.
        is_loss_accepted: use the log even if it was not synced before an unclean shutdown.
        events: the log that `report` writes to. Without it, the witness does not answer operators.

    Raises:
        AlreadyRuns: another process is running this witness.
        StorageError: the log cannot be opened.
        TransportError: the keys cannot be loaded, or the peer port cannot be opened.
        ReleaseTooOld: a newer release wrote the log.
    """
    loss, systemd, loop = "", ServiceManager(), asyncio.get_running_loop()
    own = MemberId.witness(witness_id)
    server: WitnessServer
    reloader = Reloader(config, own, lambda kind, **data: report(kind, data))
    maintenance = MaintenanceState(config, own, lambda: server)
    if events is not None:
        events.is_planned = maintenance.explains
    # The handlers look up the current server when they run, so a signal that arrives between two runs stops the next.
    handle_member_signals(
        stop=lambda reason: server.stop(reason),
        stop_as_planned=lambda reason: server.stop_as_planned(reason),
        reload=reloader.on_signal,
    )
    while True:
        async with contextlib.AsyncExitStack() as stack:
            server = WitnessServer(
                config,
                witness_id,
                report,
                is_born=is_born,
                is_loss_accepted=is_loss_accepted,
                loss=loss,
                maintenance=maintenance,
            )
            reloader.follow(maintenance.configure, stack)
            stack.enter_context(systemd.reporting(server.status_line))
            stack.callback(server.leave_mark)
            stack.callback(server.close_storage)
            end_on_failure(loop, report, server.halt)
            stack.push_async_callback(server.close)
            await server.open()
            if events is not None:
                await _open_endpoints(config, server, events, report, reloader, stack)
            if address := next(witness.admin_address for witness in config.witness if witness.id == witness_id):
                bound = listening_address(config, MemberId.witness(witness_id), parse_address(address))
                await serve_health(bound.text, server.status, report, stack)
            reason = await server.ended
            report("witness_stopping", {"reason": reason})
        if server.has_failed or not server.older_copy:
            if not server.has_failed:
                maintenance.leave_mark()
            return 1 if server.has_failed else 0
        is_born, is_loss_accepted, loss = False, False, server.older_copy


async def _open_endpoints(
    config: Config,
    witness: WitnessServer,
    events: EventLog,
    report: Report,
    reloader: Reloader,
    stack: contextlib.AsyncExitStack,
) -> None:
    """Open the audit log, the control socket and the management port. The witness votes even if that fails."""
    own, paths = witness.core.identity.member, CellPaths.of(config)
    handlers = Control.status.served_by(witness.status) | Control.reload.served_by(reloader.reload)
    handlers |= log_handlers(events, paths, own)

    def spawn(work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        task.add_done_callback(raise_failure)
        stack.callback(task.cancel)

    async def tend_audit() -> None:
        while True:
            await audit.tend()
            await asyncio.sleep(SYNC_INTERVAL_S)

    spawn(watch_certificates(member_files(paths.keys, own), report))
    try:
        audit = open_audit_log(config, own, wall_us, report, stack)
        audit.open("witness", None, is_loss=False)
        spawn(tend_audit())
        transport = witness.channel.transport
        await start_management(
            config,
            own,
            handlers,
            audit=audit,
            disconnect_keys=transport.disconnect_keys,
            stop=witness.stop,
            report=report,
            stack=stack,
        ).open()
    except OSError as error:
        report("management_unavailable", {"reason": str(error)})


class WitnessServer:
    """One running witness. Implements `Run`."""

    def __init__(
        self,
        config: Config,
        witness_id: int,
        report: Report,
        *,
        is_born: bool,
        is_loss_accepted: bool = False,
        loss: str = "",
        maintenance: MaintenanceState | None = None,
    ) -> None:
        """Open the log and resume from it. If `loss` gives a reason, set the log aside instead. `open` starts the
        links.

        Raises:
            StorageError, TransportError, ReleaseTooOld: see `run_witness`.
        """
        own = MemberId.witness(witness_id)
        paths = CellPaths.of(config)
        directory = paths.state("witness", witness_id)
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._report, self._config, self._started_s = report, config, time.monotonic()
        self.ended: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        """Resolves to the reason when the witness must stop."""
        self._maintenance = maintenance or MaintenanceState(config, own, lambda: self)
        self._look_timer: asyncio.TimerHandle | None = None
        self.has_failed = self._is_open = self._has_met_server = False
        self.older_copy = ""
        """Set to the reason if the log is an older copy and the witness must start again without it."""
        newest = config.cell.max_protocol_version
        tls = PeerTls(peer_credentials(paths.keys, config.cell.name, own))
        hello = Hello(FLOOR_VERSION, newest, release())
        self.marks = LogMarks(directory, config.cell.durability)
        is_complete = self.marks.is_log_whole or is_loss_accepted
        durability = config.cell.durability
        on_sync_failure = from_any_thread(self._on_failure)
        log = loss or open_member_log(
            directory, durability, accepts_loss=is_loss_accepted, on_sync_failure=on_sync_failure
        )
        if isinstance(log, str):
            if is_born:
                raise CellHasServed(Path(config.cell.state_dir))
            self.marks.set_log_aside(label_for(log))
            loss, log = log, SqliteStableStorage(directory / LOG, durability, on_sync_failure=on_sync_failure)
        self.storage = log
        is_empty = next(log.scan(PREFIX, PREFIX_END), None) is None
        self._loss = "" if is_born else loss or (EMPTY if is_empty else "" if is_complete else NOT_SYNCED)
        if self._loss:
            report("memory_lost", {"reason": self._loss})
        try:
            require_readable(self.storage, newest)
            self.core = make_witness(config, own, self.storage, is_born=is_born, is_complete=is_complete)
        except BaseException:
            self.storage.close()
            raise
        addresses, lookup = private_addresses(config), AddressLookup(config, own, directory, is_born=is_born)
        addresses[own] = listening_address(config, own, addresses[own])
        self._others = sorted(set(addresses) - {own})
        self._exchange = ProgressExchange(
            directory,
            self._log_report,
            self._on_older_copy,
            ToWitness,
            ChannelHandler(
                on_messages=self._on_messages,
                on_up=lambda member: report("peer_up", {"member": str(member)}),
                on_down=lambda member: report("peer_down", {"member": str(member)}),
                on_event=self._on_peer_event,
            ),
            lambda handler: TlsPeerTransport(
                addresses, own, tls, handler, generator=random.Random(), hello=lambda: hello, lookup=lookup
            ),
            is_born=is_born,
        )
        self.channel: PeerChannel[ToWitness] = self._exchange.channel
        # Change the markers only after every check that may refuse this start, so that a refusal changes nothing.
        self.marks.begin()
        self.driver = MemberDriver(
            self.core,
            self.storage,
            post=self.channel.post,
            flush=self.channel.flush,
            # The first write replaces any untrusted contents of the log, and only then may the log count as complete.
            # Otherwise, after a crash, the witness would vote from an incomplete log under its old identity.
            handler=DriverHandler(lambda _: None, self._on_agreement_events, self._on_failure, self.marks.trust),
        )

    async def open(self) -> None:
        """Open the links to the other members."""
        self._report("witness_started", {"identity": str(self.core.identity)})
        await self.channel.transport.open()
        self._exchange.begin()
        self._is_open = True
        self._look()

    def record(self, kind: str, /, **data: Any) -> None:
        """Log an event."""
        self._report(kind, data)

    def linked_peers(self) -> list[MemberId]:
        return list(filter(self.channel.transport.is_up, self._others))

    def post_maintenance(self, member: MemberId, message: Maintenance) -> None:
        self.channel.post(member, message)

    def _look(self) -> None:
        self._look_timer = asyncio.get_running_loop().call_later(LOOK_S, self._look)
        self._maintenance.look(lambda: self._has_met_server)

    def status_line(self) -> str:
        """Return the line for `systemctl status`. It is empty until the peer port is open."""
        linked = sum(map(self.channel.transport.is_up, self._others))
        return f"linked to {linked} of {len(self._others)} other members" if self._is_open else ""

    def status(self) -> Status:
        """Return the witness's status, for `spare status`, `/metrics` and `/healthz`."""
        own, transport = self.core.identity.member, self.channel.transport
        has_server = any(member.is_server and transport.is_up(member) for member in self._others)
        facts = Status.of(incarnation=self.core.identity.incarnation, state="serving" if has_server else "not_serving")
        facts |= self._maintenance.report()
        facts |= member_report(self._config, own, transport.is_up, self.driver.counters.write_ms)
        return member_status(self._config, own, self._started_s, facts)

    async def close(self) -> None:
        """Stop the driver and close the links. Idempotent."""
        if self._look_timer is not None:
            self._look_timer.cancel()
        self.driver.close()
        await self._exchange.close()
        await self.channel.transport.close()

    def close_storage(self) -> None:
        """Close the log. Idempotent."""
        self.driver.close()
        self.storage.close()

    def leave_mark(self) -> None:
        """Mark the log as complete if the witness shut down cleanly."""
        if self.has_failed:
            return
        if self.storage.sync_failure is not None:  # the final sync, during close, has failed
            raise self.storage.sync_failure
        self.marks.end()

    def end(self, reason: str) -> None:
        """End this run. Only the first reason is kept."""
        if not self.ended.done():
            self.ended.set_result(reason)

    def stop(self, reason: str) -> None:
        """End the process at the operator's request. This overrides a pending restart."""
        self.older_copy = ""
        self.end(reason)

    def stop_as_planned(self, reason: str) -> None:
        """Announce the stop, and end the process. The servers are a quorum without a witness, so it need not leave."""
        if not self.ended.done():
            self._maintenance.announce()
        self.stop(reason)

    def halt(self, reason: str) -> None:
        """Fail after a broken invariant. The driver sends and writes nothing more."""
        self.driver.close()
        self.has_failed = True
        self.end(reason)

    def _on_messages(self, member: MemberId, messages: list[ToWitness]) -> None:
        try:
            for message in messages:
                if isinstance(message, ClockReading):
                    self.channel.post(member, message.answered_at(wall_us()))
                elif isinstance(message, Maintenance):
                    self._maintenance.on_message(member, message)
                elif not isinstance(message, Links):
                    self.driver.receive(member, message)
                elif member.is_server:
                    self._has_met_server = True
                    heard = list(filter(self.channel.transport.is_up, self._others))
                    self.channel.post(member, Links(self.core.identity.incarnation, heard))
        except MalformedMessage as error:
            self.channel.transport.disconnect(member, RefusalReason.MESSAGE, str(error))

    def _log_report(self) -> LogReport:
        progress = Progress(self.core.identity.incarnation, self.storage.serial, self.storage.runs)
        return LogReport(progress, self._loss)

    def _on_older_copy(self, reason: str) -> None:
        if not self.ended.done():
            self.older_copy = reason
            self.driver.close()
            self.end(reason)

    def _on_peer_event(self, event: PeerEvent) -> None:
        self._report(*named(event))

    def _on_agreement_events(self, events: tuple[Event, ...]) -> None:
        for event in events:
            self._report(*named(event))

    def _on_failure(self, error: Exception) -> None:
        self._report("storage_failed", {"reason": str(error)})
        self.has_failed = True
        self.end(f"the agreement log cannot be written: {error}")


def make_witness(config: Config, own: MemberId, storage: StableStorage, *, is_born: bool, is_complete: bool) -> Witness:
    """Return the witness's acceptor, with the persistent state in `storage`.

    The witness keeps its incarnation across a restart only if the log is complete, because an acceptor that has
    forgotten a promise or a vote could help choose two values for one slot. Otherwise it takes a new incarnation, and
    does not vote until the servers have added that incarnation to the configuration.

    Raises:
        CellHasServed: `is_born` is set, but the log is not empty. The witness would act on a former cell's votes.
    """
    settings, members = agreement_settings(config), first_members(config)
    content = list(storage.scan(PREFIX, PREFIX_END))
    if content and is_born:
        raise CellHasServed(Path(config.cell.state_dir))
    if is_born:
        return Witness.bootstrap(Identity(own, 1), settings, members, monotonic_ms())
    known = read_storage(content).identity
    if is_complete and known is not None:
        return Witness.recovered(known, settings, members, content, monotonic_ms())
    return Witness.without_state(Identity(own, wall_us()), settings, members, monotonic_ms())
