"""Puts one witness together: storage, agreement, links; nothing else.

A witness holds no domain, talks to no client and delivers nothing: it votes while a server is silent.
"""

import asyncio
import contextlib
import random
import signal
import time
from collections.abc import Callable, Mapping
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
from replica_manager.config.member_addresses import private_addresses
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.protocol.peer_messages import NOT_SYNCED, Links, LogReport
from replica_manager.protocol.version import OLDEST_VERSION
from replica_manager.records.events.file import EventFile
from replica_manager.records.events.log import EventLog
from replica_manager.server.ordering.member_driver import DriverHandler, MemberDriver
from replica_manager.server.ordering.progress_exchange import ProgressExchange
from replica_manager.server.ordering.settings import agreement_settings, first_members
from replica_manager.server.peers.address_lookup import AddressLookup
from replica_manager.server.peers.channel import ChannelHandler, PeerChannel
from replica_manager.server.peers.errors import RefusalReason
from replica_manager.server.peers.hello import HELLO_SINCE, Hello
from replica_manager.server.peers.interface import PeerEvent
from replica_manager.server.peers.tls import PeerTls, peer_credentials
from replica_manager.server.peers.transport import TlsPeerTransport
from replica_manager.server.storage.clean_stop import EMPTY, LOG, LogMarks, label_for
from replica_manager.server.storage.member_log import open_log, require_readable
from replica_manager.server.storage.stable_log import SqliteStableStorage
from replica_manager.system.clock import monotonic_ms
from replica_manager.system.errors import CellHasServed
from replica_manager.system.loop_failures import end_on_failure
from replica_manager.system.release import release
from replica_manager.system.signals import end_signals

Report = Callable[[str, Mapping[str, Any]], None]
"""Takes a named event with its data."""


async def run_witness_process(config: Config, witness_id: int, *, is_born: bool, is_loss_accepted: bool) -> int:
    """Run `run_witness` and write its events to the witness's event file."""
    file = EventFile(CellPaths.of(config).witness_event_file(witness_id))
    events = EventLog(witness_id, lambda: time.time_ns() // 1000, file)

    def report(kind: str, data: Mapping[str, Any]) -> None:
        events.record(kind, **data)

    try:
        return await run_witness(config, witness_id, report, is_born=is_born, is_loss_accepted=is_loss_accepted)
    finally:
        events.close()


async def run_witness(
    config: Config, witness_id: int, report: Report, *, is_born: bool, is_loss_accepted: bool = False
) -> int:
    """Run witness `witness_id` until a signal ends it; return the exit code of the process.

    Args:
        config: complete configuration, checked.
        witness_id: a witness of it.
        report: takes what happens, by name.
        is_born: whether the cell starts for the first time; else an empty log is a lost memory.
        is_loss_accepted: take the log for complete although it was not synced before an unclean end.

    Raises:
        AlreadyRuns: another process is this witness.
        StorageError: its log cannot be opened.
        TransportError: its keys cannot be loaded or its peer port cannot be opened.
        ProgramTooOld: a newer program has written its log.
    """
    loss = ""
    while True:
        async with contextlib.AsyncExitStack() as stack:
            server = WitnessServer(
                config, witness_id, report, is_born=is_born, is_loss_accepted=is_loss_accepted, loss=loss
            )
            stack.callback(server.leave_mark)
            stack.callback(server.close_storage)
            loop = asyncio.get_running_loop()
            end_on_failure(loop, report, server.halt)
            for number in (signal.SIGINT, *end_signals()):
                loop.add_signal_handler(number, server.stop, f"signal {number.name}")
            stack.push_async_callback(server.close)
            await server.open()
            reason = await server.ended
            report("witness_stopping", {"reason": reason})
        if server.has_failed or not server.older_copy:
            return 1 if server.has_failed else 0
        is_born, is_loss_accepted, loss = False, False, server.older_copy


class WitnessServer:
    """One running witness."""

    def __init__(
        self,
        config: Config,
        witness_id: int,
        report: Report,
        *,
        is_born: bool,
        is_loss_accepted: bool = False,
        loss: str = "",
    ) -> None:
        """Open the storage and take up its memory, unless `loss` says why not; `open` begins to talk.

        Raises:
                StorageError, TransportError, ProgramTooOld: as for `run_witness`.
        """
        own = MemberId.witness(witness_id)
        paths = CellPaths.of(config)
        directory = paths.state("witness", witness_id)
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        self._report = report
        self.ended: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        """Done with the reason when the witness is to stop."""
        self.has_failed = False
        self.older_copy = ""
        """Why the witness has ended to begin again without its log."""
        newest = config.cell.speak_at_most
        tls = PeerTls(peer_credentials(paths.keys, config.cell.name, own), says_hello=newest >= HELLO_SINCE)
        hello = Hello(OLDEST_VERSION, newest, release())
        self.marks = LogMarks(directory, config.cell.durability)
        is_complete = self.marks.is_log_whole or is_loss_accepted
        log = loss or open_log(directory, config.cell.durability, accepts_loss=is_loss_accepted)
        if isinstance(log, str):
            if is_born:
                raise CellHasServed(Path(config.cell.state_dir))
            self.marks.set_log_aside(label_for(log))
            loss, log = log, SqliteStableStorage(directory / LOG, config.cell.durability)
        self.storage = log
        log.on_sync_failure = lambda error: self.ended.get_loop().call_soon_threadsafe(self._on_failure, error)
        is_empty = next(log.scan(PREFIX, PREFIX_END), None) is None
        self._loss = "" if is_born else loss or (EMPTY if is_empty else "" if is_complete else NOT_SYNCED)
        if self._loss:
            report("memory_lost", {"reason": self._loss})
        self._exchange = ProgressExchange(directory, self._log_report, self._on_older_copy, is_born=is_born)
        try:
            require_readable(self.storage, newest)
            self.core = make_witness(config, own, self.storage, is_born=is_born, is_complete=is_complete)
        except BaseException:
            self.storage.close()
            raise
        addresses, look_up = private_addresses(config), AddressLookup(config).address_of
        self._others = sorted(set(addresses) - {own})
        self.channel: PeerChannel[Message | Links] = PeerChannel(
            Message | Links | LogReport,
            self._exchange.guard(
                ChannelHandler(
                    on_messages=self._on_messages,
                    on_up=lambda member: report("peer_up", {"member": str(member)}),
                    on_down=lambda member: report("peer_down", {"member": str(member)}),
                    on_event=self._on_peer_event,
                )
            ),
            lambda handler: TlsPeerTransport(
                addresses, own, tls, handler, generator=random.Random(), hello=lambda: hello, look_up=look_up
            ),
        )
        self._exchange.channel = self.channel
        # Not before everything that may refuse this start was asked: a refusal leaves the marks as they are.
        self.marks.begin()
        self.driver = MemberDriver(
            self.core,
            self.storage,
            post=self.channel.post,
            flush=self.channel.flush,
            # What is written first replaces a memory that is not to be trusted.  Before that the log must not count as
            # complete: after a crash the witness would vote from what is left of it, under its old identity.
            handler=DriverHandler(lambda _: None, self._on_agreement_events, self._on_failure, self.marks.trust),
        )

    async def open(self) -> None:
        """Begin to talk to the servers."""
        self._report("witness_started", {"identity": str(self.core.identity)})
        await self.channel.transport.open()
        self._exchange.begin()

    async def close(self) -> None:
        """Stop talking and writing; idempotent."""
        self.driver.close()
        await self._exchange.close()
        await self.channel.transport.close()

    def close_storage(self) -> None:
        """Release the log; idempotent."""
        self.driver.close()
        self.storage.close()

    def leave_mark(self) -> None:
        """Say that the log is complete, if everything was closed in good order."""
        if self.has_failed:
            return
        if self.storage.sync_failure is not None:  # the last sync, at the close
            raise self.storage.sync_failure
        self.marks.end()

    def end(self, reason: str) -> None:
        """Let `run_witness` return."""
        if not self.ended.done():
            self.ended.set_result(reason)

    def stop(self, reason: str) -> None:
        """End on the operator's word, also if the witness was about to begin again."""
        self.older_copy = ""
        self.end(reason)

    def halt(self, reason: str) -> None:
        """A broken invariant: nothing may be said or written any more."""
        self.driver.close()
        self.has_failed = True
        self.end(reason)

    def _on_messages(self, member: MemberId, messages: list[Message | Links]) -> None:
        try:
            for message in messages:
                if not isinstance(message, Links):
                    self.driver.receive(member, message)
                elif member.is_server:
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
    """Return the witness with the memory that `storage` holds.

    Its incarnation survives a restart only if the storage is complete; otherwise, and if its disk was lost, it takes
    one that it has never used, votes in nothing, and asks the servers to name it.

    Raises:
        CellHasServed: it is to be born, and has a memory: a former cell's, in whose last word it would believe.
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
    return Witness.without_state(Identity(own, time.time_ns() // 1000), settings, members, monotonic_ms())


def named(event: PeerEvent | Event) -> tuple[str, Mapping[str, Any]]:
    """Return an event's name and data as a log has them: `PeerRefused` is `peer_refused`."""
    words = "".join(f"_{letter.lower()}" if letter.isupper() else letter for letter in type(event).__name__)
    return words.lstrip("_"), {name: str(getattr(event, name)) for name in type(event).__dataclass_fields__}
