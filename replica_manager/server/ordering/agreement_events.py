"""Passes what agreement delivers and reports to the core, and keeps the log compacted."""

from collections.abc import Callable, Sequence
from typing import assert_never

from agreement.changes import ServerJoined, ServerLeft
from agreement.identifiers import MemberId
from agreement.output import (
    ChangeRefused,
    ConfigurationChanged,
    Delivery,
    Event,
    LeaderChanged,
    LimitReached,
    RejoinNeeded,
    Removed,
    ServerRestarted,
    ServerSuspected,
    SnapshotInstalled,
    SnapshotWanted,
    WitnessUsed,
)
from replica_manager.core.cell.state import CellState, encode_joiners
from replica_manager.core.cell.transitions.restart import have_last_copies
from replica_manager.core.manager import ManagerCore
from replica_manager.core.membership.fencing import Fencing
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.version import OLDEST_VERSION, ReleaseTooOld
from replica_manager.server.ordering.member_driver import AgreementDriver
from replica_manager.server.storage.audit_log import AuditLog
from replica_manager.server.storage.member_log import put_version
from replica_manager.server.storage.stored_state import LogCompactor, LogStep
from replica_manager.system.clock import monotonic_ms


class AgreementEvents:
    """The part of a server that handles the output of agreement."""

    def __init__(
        self,
        core: ManagerCore,
        driver: AgreementDriver,
        log: LogCompactor,
        audit: AuditLog | None,
        *,
        record: Callable[..., None],
        touch: Callable[[], None],
        rejoin: Callable[[str, int], None],
        end_outdated: Callable[[ReleaseTooOld], None],
        on_staying: Callable[[], None],
        fencing: Callable[[], Fencing | None],
    ) -> None:
        """`record` logs an event; `touch` schedules a flush of the core's output. `ServerHooks` explains the rest."""
        self._core, self._driver, self._log, self._audit = core, driver, log, audit
        self._record, self._touch = record, touch
        self._rejoin, self._end_outdated, self._on_staying = rejoin, end_outdated, on_staying
        self._snapshots = WaitingSnapshots()
        self._submitted_version = OLDEST_VERSION
        self._has_missed = False
        """Whether a snapshot skipped entries that the local domains need. They cannot execute later entries."""
        self.durable_version = OLDEST_VERSION
        """The protocol version recorded in the log. A release that does not support it exits with code 6."""
        self.has_left = False
        self._fencing = fencing
        driver.core.keep_needed_servers(lambda servers: have_last_copies(core.cell, servers))

    def on_tick(self) -> None:
        """Write a checkpoint or compact the log if that is due, and send the snapshots that are due."""
        core = self._core
        self._keep_log(self._log.next_step(core.cell, core.member_state, core.durable, self._driver.core.decided_bytes))
        core.want_on_disk(self._log.wanted_on_disk)
        self._provide_snapshots()
        self._maybe_write_version()

    def on_deliveries(self, deliveries: Sequence[Delivery]) -> None:
        """Pass entries to the core in the agreed order."""
        if self._has_missed:
            return
        try:
            for delivery in deliveries:
                if delivery.sequence > self._core.cell.sequence:  # earlier entries are in the checkpoint
                    self._core.deliver(delivery.sequence, delivery.entry)
        except ReleaseTooOld as error:
            self._end_outdated(error)
        self._maybe_write_version()
        self._touch()

    def _maybe_write_version(self) -> None:
        """Record a raised protocol version in the log, before any checkpoint in the new format is written.

        An older release then refuses the log instead of misreading it.
        """
        version = self._core.cell.version
        if version <= self._submitted_version:
            return
        self._submitted_version = version

        def written() -> None:
            self.durable_version = version

        self._driver.write_application((put_version(version),), written)

    def _keep_log(self, step: LogStep | None) -> None:
        """Carry out a step of `LogCompactor`: write a checkpoint, or compact the log up to one."""
        if step is None:
            return
        if step.compact_through:
            self._driver.compact(step.compact_through)

        def written() -> None:
            if step.position:
                self._log.on_written(step.position)

        self._driver.write_application(self._log.writes_of(step, self._core.last_change), written)

    def on_events(self, events: Sequence[Event]) -> None:
        """Log the events of agreement and act on them."""
        for event in events:
            match event:
                case LeaderChanged(configuration=number, leader=leader):
                    self._record("leader_changed", configuration=number, leader=str(leader or "none"))
                    if (fencing := self._fencing()) is not None and leader is not None:
                        fencing.on_leader()
                case ConfigurationChanged(configuration=configuration):
                    self._record("configuration_changed", number=configuration.number)
                case WitnessUsed(silent=silent):
                    self._record("witness_used", silent=[str(member) for member in silent])
                case ServerSuspected(server=server, silent_ms=silent_ms):
                    self._record("server_suspected", suspect=server, silent_ms=silent_ms)
                    if (fencing := self._fencing()) is not None:
                        fencing.on_suspected(server, monotonic_ms())
                case ServerRestarted(server=server, incarnation=incarnation):
                    self._record("server_restarted", peer=server, incarnation=incarnation)
                case Removed() | RejoinNeeded():
                    self.has_left = True
                    self._record("removed", configuration=event.configuration)
                    latest = event.latest_incarnation if isinstance(event, Removed) else 0
                    self.come_back("the cell went on without this server", latest)
                case SnapshotWanted(member=member):
                    self._snapshots.want(member, monotonic_ms())
                    self._provide_snapshots()
                case SnapshotInstalled(sequence=sequence, application=application):
                    self._on_snapshot(sequence, application)
                case ChangeRefused(change=change, reason=reason):
                    self._record("change_refused", reason=reason)
                    if change == ServerLeft(self._core.settings.server, fenced=False):
                        self._on_staying()
                case LimitReached(limit=limit, detail=detail):
                    self._record("limit_reached", limit=limit, detail=detail)
                case _:
                    assert_never(event)

    def _provide_snapshots(self) -> None:
        cell = self._core.cell
        for member in self._snapshots.take_due(cell, monotonic_ms()):
            self._driver.provide_snapshot(member, cell.sequence, cell.encode())
        self._core.pause_fragments(self._log.awaits_gap or self._snapshots.awaits_gap)

    def _on_snapshot(self, sequence: int, application: bytes) -> None:
        """Install a peer's snapshot of the cell state. The entries that it replaces are no longer available.

        Only a learner can use it. Any other server has domains that need those entries, so it must rejoin.
        """
        self._record("snapshot_installed", sequence=sequence, bytes=len(application))
        if self._core.member_state is not MemberState.LEARNING:
            self._has_missed = True
            self.come_back("the other servers no longer have the requests that this server's domains lack")
            return
        try:
            self._core.install_snapshot(sequence, CellState.decode(application))
        except ReleaseTooOld as error:
            self._end_outdated(error)
            return
        if self._audit is not None:
            self._audit.skip_to(self._core.cell)
        self._keep_log(self._log.write(self._core.cell, self._driver.core.decided_bytes))
        self._touch()

    def come_back(self, reason: str, latest: int = 0) -> None:
        """Rejoin without persistent state, with an incarnation above every one that this server is known to
        have had.
        """
        self._rejoin(reason, max(latest, self._driver.core.identity.incarnation))

    def propose_changes(self, output: CoreOutput) -> None:
        """Propose the joins and departures that the core asks for."""
        own = self._core.settings.server
        if output.joins_with is not None:
            incarnation = self._driver.core.identity.incarnation
            self._driver.propose_change(ServerJoined(own, incarnation, encode_joiners(*output.joins_with)))
        named = {server for server, _ in self._driver.core.configuration.servers}
        if named == set(self._core.cell.live_servers):
            # Otherwise a join or a departure is ordered but has not reached the core, which may then decide
            # differently.
            for server in output.departures:
                self._driver.propose_change(ServerLeft(server, fenced=False))
        if output.is_leaving:
            self._driver.propose_change(ServerLeft(own, fenced=False))


# -- snapshots that wait for a large entry ---------------------------------------------------------------------
# Delays snapshots of the cell state while a large entry is incomplete, so that they omit its fragments. Pure.

GAP_WAIT_MS_MAX = 30_000


class WaitingSnapshots:
    """The members that are waiting for a snapshot from this server."""

    def __init__(self) -> None:
        """Start with no waiting member."""
        self._since_ms: dict[MemberId, int] = {}

    @property
    def awaits_gap(self) -> bool:
        """Whether any member is waiting."""
        return bool(self._since_ms)

    def want(self, member: MemberId, now_ms: int) -> None:
        """Note that a member needs a snapshot. Repeating the request does not restart its wait."""
        self._since_ms.setdefault(member, now_ms)

    def take_due(self, cell: CellState, now_ms: int) -> list[MemberId]:
        """Remove and return the members whose snapshot is due: no large entry is incomplete, or the wait has
        expired.
        """
        wait_ms = GAP_WAIT_MS_MAX if cell.partials.is_large else 0
        due = [member for member, since_ms in self._since_ms.items() if now_ms - since_ms >= wait_ms]
        for member in due:
            del self._since_ms[member]
        return due
