"""Rules of servers that come back taken out, one at a time; see `planted`."""

from collections.abc import Callable

from replica_manager.core.cell.effects import CellRestarted
from replica_manager.core.cell.entries import DomainReady, encode_entry
from replica_manager.core.cell.state import CellState
from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.retention import Retention
from replica_manager.core.manager import ManagerCore
from replica_manager.core.membership.cell_restart import CellRestart
from replica_manager.core.membership.membership import Membership
from replica_manager.core.output import CoreOutput
from replica_manager.core.recovery.deletion import DeletionRule
from replica_manager.core.recovery.fresh_domain import FreshDomain, FreshNeed
from replica_manager.core.recovery.repair import Booting, Repair
from replica_manager.core.transfer.filling import Filling
from replica_manager.core.transfer.state_vote import StateVote
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.roles import Role
from replica_manager.server.storage.stored_state import LogCompactor, LogStep
from tests.simulation.cell.canary import Canary, Plant, in_part
from tests.simulation.cell.options import ALL_END, Options
from tests.simulation.cell.server import SimulatedServer


class FeedsEarly(ManagerCore):
    """Feeds domains before all are back."""

    def _pump(self) -> None:
        member_state, self.parts.membership.member_state = self.parts.membership.member_state, MemberState.SERVING
        super()._pump()
        self.parts.membership.member_state = member_state


class SettlesNothing(CellRestart):
    """Has everything voted on again that is not stable here."""

    def on_restarted(self, effect: CellRestarted, output: CoreOutput) -> bool:
        """Take nothing for settled."""
        return super().on_restarted(effect._replace(settled_through=0), output)


class MissesNothing(CellRestart):
    """Waits for its peers to start again, though they serve."""

    def has_missed_the_cell(self) -> bool:
        """Never."""
        return False


class JoinsEmpty(FreshNeed):
    """Counts a domain that has not got its state."""

    def filled(self) -> list[DomainId]:
        """Return whatever runs."""
        own = self._cell.domains_of(self._server)
        return [record.domain for record in own if record.role is Role.STARTING and record.domain in self._feeds]


class UsesNamesAgain(Booting):
    """Counts the domains of its own life alone, and keeps a name that a former life has used."""

    def _new_generation(self) -> int:
        return max(3, self._tried_generation + 1)  # behind the first two, which every server has

    def is_name_taken(self, fresh: FreshDomain) -> bool:
        """Never."""
        return False


class NeverInAHurry(Feed):
    """A fresh domain that syncs with all others."""

    def on_filled(self) -> None:
        """Ask for no sync."""
        super().on_filled()
        self.is_sync_due = False


class ReadyInMemory(Repair):
    """Relies on a state that is not on a disk."""

    def _new_filling(self, domain: DomainId, vote: StateVote) -> Filling:
        filling = super()._new_filling(domain, vote)
        self._feeds[filling.domain].__class__ = NeverInAHurry
        return filling

    def _maybe_order_ready(self, fresh: FreshDomain, output: CoreOutput) -> None:
        filling = fresh.filling
        is_due = filling is not None and filling.is_set and self._buffer.prefix >= filling.point - 1
        if filling is not None and is_due and not fresh.is_ready_ordered:
            fresh.is_ready_ordered = True
            output.proposals.append(encode_entry(DomainReady(filling.domain, filling.point, self._cell.sequence)))


def _ready_in_memory(server) -> None:
    """A restart would refuse the empty disk, and so hide the mistake. This removes both rules."""
    in_part("repair", ReadyInMemory)(server)
    server.core.parts.restart.compacted_change = 0


class ServesTooSoon(Membership):
    """A learner takes itself for a member when anybody joins or leaves while its former self is one."""

    def on_membership_changed(self, output: CoreOutput) -> None:
        """Compare no incarnations."""
        self._incarnation = lambda: self._cell.members[self._server].incarnation
        super().on_membership_changed(output)


class CutsAhead(LogCompactor):
    """Cuts the log where it is now, and not where the cell state was written."""

    def next_step(
        self, cell: CellState, member_state: MemberState, durable_here: int, log_bytes: int
    ) -> LogStep | None:
        """Cut too far."""
        step = super().next_step(cell, member_state, durable_here, log_bytes)
        return step._replace(compact_through=cell.sequence) if step is not None and step.compact_through else step


class CutsWhatDisksLack(LogCompactor):
    """Cuts the log as soon as the cell state is written."""

    def next_step(
        self, cell: CellState, member_state: MemberState, durable_here: int, log_bytes: int
    ) -> LogStep | None:
        """Cut without asking how far disks are."""
        return super().next_step(cell, MemberState.LEARNING, cell.sequence, log_bytes)


class ForgetsWhoIsFilled(Retention):
    """Cuts the log above the state that a fresh domain is being filled with."""

    @property
    def durable(self) -> int:
        """Ask only who is filled."""
        filled = [feed.durable_through(self._buffer) for feed in self._present() if feed.is_filled]
        return min(filled, default=self._buffer.prefix)


class DeletesAtOnce(DeletionRule):
    """Deletes the disk of every retired domain, the last one too."""

    def objection(self, domain: DomainId | None, *, is_forced: bool = False) -> str:
        """Count no copies."""
        return "in use" if domain is not None and self._cell.is_present(domain) else ""


def in_log(planted: type[LogCompactor]) -> Plant:
    """Plant in what decides about the log."""

    def plant(server: SimulatedServer) -> None:
        server.log.__class__ = planted

    return plant


def feed_early(server: SimulatedServer) -> None:
    """See `FeedsEarly`."""
    server.core.__class__ = FeedsEarly


def drop_while_returning(server: SimulatedServer) -> None:
    """What an earlier restart has settled is dropped while this one goes on."""
    server.core.parts.retention._is_whole_log_needed = lambda: False


def loses_power(times: int = 1) -> Callable[[Options], bool]:
    """Runs in which the cell loses power so many times."""
    return lambda options: options.power_losses >= times


def _repairs_before_power_is_lost(options: Options) -> bool:
    has_repairs = options.domain_kills + options.domain_faults + options.returns > 1
    return options.power_losses > 0 and has_repairs and options.checkpoint_entries == 20


def _returns(options: Options) -> bool:
    return options.returns or options.isolation


RESTART_CANARIES = {
    "feeds-early": Canary(
        feed_early, "state|conviction|linearizable|can go on|liveness|rest|asleep", loses_power(times=2)
    ),
    "settles-nothing": Canary(in_part("restart", SettlesNothing), "liveness|rest|can go on", loses_power()),
    "misses-nothing": Canary(in_part("restart", MissesNothing), "rest: .*returning|liveness", lambda o: o.returns),
    "joins-empty": Canary(in_part("need", JoinsEmpty), "state|conviction|can go on|rest|liveness", _returns),
    "uses-names-again": Canary(
        in_part("booting", UsesNamesAgain), "never used again", lambda o: _returns(o) and o.relapses > 0
    ),
    "ready-in-memory": Canary(
        _ready_in_memory, "state|conviction|rest|can go on|liveness", _repairs_before_power_is_lost
    ),
    "serves-too-soon": Canary(in_part("membership", ServesTooSoon), "rest|liveness", lambda o: _returns(o) and o.f > 1),
    "cuts-ahead": Canary(in_log(CutsAhead), "liveness|rest|order|state", loses_power()),
    "cuts-what-disks-lack": Canary(in_log(CutsWhatDisksLack), "state|conviction|liveness|rest", loses_power()),
    "forgets-who-is-filled": Canary(
        in_part("retention", ForgetsWhoIsFilled),
        "the log is kept for fresh domains",
        lambda o: o.checkpoint_entries == 20 and o.domain_kills > 0,
    ),
    "deletes-the-last-disk": Canary(
        in_part("deletion", DeletesAtOnce), "the last copy is never deleted", lambda o: o.common_cause == ALL_END
    ),
    "drops-while-returning": Canary(drop_while_returning, "state|conviction|liveness|rest", loses_power(2)),
}
