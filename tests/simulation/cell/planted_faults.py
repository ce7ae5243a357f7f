"""Rules of fault handling taken out, one at a time; see `planted`."""

from collections.abc import Callable, Iterator, Mapping

from agreement.changes import Change, Entry
from replica_manager.core.admission.gate import IntakeGate
from replica_manager.core.cell.domain_table import DomainTable
from replica_manager.core.cell.effects import DomainSuspected, Effect, RequestHeld, RequestKilled, RoleChanged
from replica_manager.core.cell.entries import (
    Convicted,
    Demote,
    DomainReady,
    Promote,
    Stopped,
    encode_entry,
)
from replica_manager.core.cell.poison import Death, Poison
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.state_points import StatePoint
from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.faults.fault_handling import FaultHandling
from replica_manager.core.faults.resolution import Resolver
from replica_manager.core.faults.watch import DomainWatch
from replica_manager.core.handlers.domains import DomainHandler
from replica_manager.core.handlers.entries import EntryHandler
from replica_manager.core.membership.lag_monitor import LagMonitor
from replica_manager.core.membership.membership import Membership
from replica_manager.core.membership.version_upgrade import VersionUpgrade
from replica_manager.core.named_events import NamedEvent
from replica_manager.core.output import CoreOutput
from replica_manager.core.recovery.fresh_domain import FreshDomain
from replica_manager.core.recovery.repair import Booting, Repair
from replica_manager.core.transfer.export import Export
from replica_manager.core.transfer.filling import Filling
from replica_manager.core.transfer.state_vote import StateVote
from replica_manager.core.voting.catch_up import CatchUp
from replica_manager.core.voting.vote_count import Pending, VoteOutcome
from replica_manager.core.voting.voter import Contradiction
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.roles import Role
from tests.simulation.cell.canary import Canary, Plant, in_part
from tests.simulation.cell.options import Options
from tests.simulation.cell.server import SimulatedServer


class NeverStalls(FaultHandling):
    """Waits for votes for ever."""

    def _order_stalled(self, record: RequestRecord, is_late: bool, output: CoreOutput) -> None:
        """Order nothing."""


class NeverOffers(FaultHandling):
    """Keeps its sleepers to itself."""

    def _wants_offers(self) -> bool:
        return False


class IgnoresLies(FaultHandling):
    """Convicts nobody."""

    def on_contradiction(self, finding: Contradiction, output: CoreOutput) -> None:
        """Let it pass."""


class ActivatesWithoutNeed(FaultHandling):
    """Promotes a sleeper where nobody is missing."""

    def _plan(self, now_ms: int, output: CoreOutput) -> None:
        super()._plan(now_ms, output)
        clean = [record for record in self._cell.domains_in(Role.PASSIVE) if record.is_clean_passive]
        is_enough = len(self._cell.domains_in(Role.ACTIVE)) == self._cell.threshold
        if clean and is_enough and self._planned_at != self._cell.sequence:
            self._planned_at = self._cell.sequence
            output.proposals.append(encode_entry(Promote(clean[0].domain, self._cell.sequence)))


class DemotesBelowThreshold(FaultHandling):
    """Plans as if one domain less were enough."""

    def _plan(self, now_ms: int, output: CoreOutput) -> None:
        active = self._cell.domains_in(Role.ACTIVE)
        if len(active) == self._cell.threshold and self._planned_at != self._cell.sequence:
            self._planned_at = self._cell.sequence
            output.proposals.append(encode_entry(Demote(active[-1].domain, self._cell.sequence)))


class Unguarded(CellState):
    """A demotion is never void."""

    def can_demote(self, seen: int) -> bool:
        """Always."""
        return True


class KeepsSurplus(DomainTable):
    """Who was replaced stays."""

    def retire_surplus(self, position: int, image_sets: object = None) -> Iterator[RoleChanged]:
        """Retire nobody."""
        return iter(())


class HoldsNothing(Poison):
    """However many domains a request kills."""

    def note_death(self, sequence: int, f_prime: int, death: Death | None = None) -> bool:
        """Never mind."""
        return False


class HopesForSurvivors(FaultHandling):
    """Also when nobody is left who could live through a request."""

    def _is_deadly(self, record: RequestRecord, now_ms: int, output: CoreOutput) -> bool:
        """Wait."""
        return record.deadly_at > 0 and not record.votes


def hold_nothing(server: SimulatedServer) -> None:
    """Neither what more domains than the bound allows have died of, nor what nobody can survive any more."""
    in_cell("poison", HoldsNothing)(server)
    in_part("faults", HopesForSurvivors)(server)


class FeedsHeld(Resolver):
    """Says that a request is held, and feeds it on."""

    def on_killed(self, effect: RequestKilled | RequestHeld) -> None:
        """Nobody waits for a survivor."""

    def on_held(self, effect: RequestHeld, output: CoreOutput) -> None:
        """Say so."""
        output.events.append(NamedEvent("request_held", {"sequence": effect.sequence}))


class FeedsSuccessors(Resolver):
    """Has whoever steps in for the dead execute what they have died of."""

    def on_killed(self, effect: RequestKilled | RequestHeld) -> None:
        """Forget it, until the request is held."""
        super().on_killed(effect)
        for record in self._requests.records(1):
            record.deadly_at = record.deadly_at if record.is_held else 0


class ConvictsOnSuspicion(EntryHandler):
    """Late is guilty."""

    def _on_effect(self, sequence: int, effect: Effect, agreed: Entry | Change, now_ms: int) -> None:
        super()._on_effect(sequence, effect, agreed, now_ms)
        if isinstance(effect, DomainSuspected):
            self._core.propose(Convicted(effect.domain, 0, "late", sequence))


class GivesUpOnSuspicion(EntryHandler):
    """Late is dead."""

    def _on_effect(self, sequence: int, effect: Effect, agreed: Entry | Change, now_ms: int) -> None:
        super()._on_effect(sequence, effect, agreed, now_ms)
        if isinstance(effect, DomainSuspected):
            self._core.propose(Stopped(effect.domain, "late", sequence))


class Forgives(DomainHandler):
    """Notices what no domain may send, and goes on."""

    def on_misuse(self, domain: DomainId, reason: str, now_ms: int) -> None:
        """Only log it."""
        self._core.emit("domain_misbehaved", domain=domain, reason=reason)


class Stays(Membership):
    """A server without domains stays in the cell."""

    def maybe_leave(self, output: CoreOutput) -> None:
        """Stay."""


class WatchesNobody(DomainWatch):
    """Whatever domains owe."""

    def on_timer(self, now_ms: int, stall_limit_ms: int, output: CoreOutput) -> list[tuple[DomainId, str]]:
        """Look away."""
        return []


class NeverRepairs(Booting):
    """What is gone is gone."""

    def maybe_begin(self, now_ms: int, output: CoreOutput) -> None:
        """Begin nothing."""


class ReadyTooEarly(Repair):
    """Relies on a fresh domain while numbers before its state are open."""

    def _maybe_order_ready(self, fresh: FreshDomain, output: CoreOutput) -> None:
        filling = fresh.filling
        if filling is not None and filling.is_set and not fresh.is_ready_ordered:
            fresh.is_ready_ordered = True
            output.proposals.append(encode_entry(DomainReady(filling.domain, filling.point, self._cell.sequence)))


class FirstState(StateVote):
    """One state is enough."""

    def judge(self, *_: object) -> VoteOutcome:
        """Take what is the longest so far."""
        first = max(self._reported.values(), key=lambda reported: len(reported.parts))
        self.agreed[:], self.is_whole = first.parts, first.is_complete
        return Pending()

    def dissenters(self) -> list[DomainId]:
        """Nobody."""
        return []


class BelievesFirstState(Repair):
    """Fills with whatever state comes first."""

    def on_state_wanted(self, point: StatePoint, now_ms: int) -> None:
        """Plant `FirstState`."""
        super().on_state_wanted(point, now_ms)
        fresh = self._need.fresh
        if fresh is not None and fresh.vote is not None:
            fresh.vote.__class__ = FirstState


class ExportsFirstState(Export):
    """Writes whatever state comes first."""

    def on_state_wanted(self, point: StatePoint) -> None:
        """Plant `FirstState`."""
        super().on_state_wanted(point)
        if self._vote is not None:
            self._vote.__class__ = FirstState


class NeverCloses(Export):
    """Leaves its point open when the file is whole."""

    def _close_unused_point(self, output: CoreOutput) -> None:
        """Order nothing."""


class AnyPart(Filling):
    """Hands on whatever was read."""

    def take(self, index: int, data: bytes) -> bool:
        """Take it."""
        if self._handed <= index < self._asked and index not in self._arrived:
            self._arrived[index] = (self.is_whole and index == len(self._digests) - 1, data)
            self.moved += 1
        return True


class AcceptsAnyPart(Repair):
    """Checks no part."""

    def _new_filling(self, domain: DomainId, vote: StateVote) -> Filling:
        filling = super()._new_filling(domain, vote)
        filling.__class__ = AnyPart
        return filling


class FetchesEverything(Repair):
    """Prefers the copies of other servers."""

    def _new_filling(self, domain: DomainId, vote: StateVote) -> Filling:
        point, own = vote.point, self._server
        return Filling(domain, point.point, point.state_format, vote.agreed, lambda at: vote.copies(at, own)[::-1])


class SaysNothingInRounds(FaultHandling):
    """Neither votes again nor what is stable."""

    def _send_again(self, effect: object, output: CoreOutput) -> None:
        """Send nothing."""


class HelpsNobodyEver(CatchUp):
    """Nothing is said twice."""

    def resend(self, server: int, requests: RequestLog, feeds: Mapping[DomainId, Feed], output: CoreOutput) -> None:
        """Send nothing."""

    def on_timer(
        self,
        now_ms: int,
        requests: RequestLog,
        buffer: UpdateBuffer,
        feeds: Mapping[DomainId, Feed],
        output: CoreOutput,
    ) -> None:
        """Send nothing."""


def say_nothing_twice(server: SimulatedServer) -> None:
    """Votes and notices that were lost stay lost."""
    server.core.parts.faults.__class__ = SaysNothingInRounds
    server.core.parts.catch_up.__class__ = HelpsNobodyEver


class GivesUpNobody(LagMonitor):
    """A server that stands still is waited for."""

    def on_timer(self, now_ms: int, stable_request: int, output: CoreOutput) -> None:
        """Nobody is behind."""


class KeepsEverything(IntakeGate):
    """What is kept for others is no reason to refuse anything."""

    @property
    def is_full(self) -> bool:
        """Whether another bound is reached."""
        counted = self._requests.kept_count
        self._requests.kept_count = 0
        try:
            return super().is_full
        finally:
            self._requests.kept_count = counted


def keep_for_whoever_stands_still(server: SimulatedServer) -> None:
    """Neither bound."""
    server.core.parts.lag_monitor.__class__ = GivesUpNobody
    server.core.parts.gate.__class__ = KeepsEverything


class RaisesUnheard(VersionUpgrade):
    """It is enough that this server speaks a version."""

    def _compare(self) -> None:
        self.common = self._newest


class HoldsNothingBack(VersionUpgrade):
    """Proposes other entries below the floor."""

    def reach_floor(self, now_ms: int, member_state: MemberState, output: CoreOutput) -> None:
        if not output.proposals and now_ms > 100:
            super().reach_floor(now_ms, member_state, output)


def plan_without_guards(server: SimulatedServer) -> None:
    """A planner that demotes too many, and a cell that lets it."""
    server.core.parts.faults.__class__ = DemotesBelowThreshold
    server.core.cell.__class__ = Unguarded


def in_cell(name: str, planted: type[object]) -> Plant:
    """Plant in a part of the cell state, on every server alike."""

    def plant(server: SimulatedServer) -> None:
        getattr(server.core.cell, name).__class__ = planted

    return plant


def has(kind: str) -> Callable[[Options], bool]:
    """Runs in which domains show this class of misbehaviour."""
    return lambda options: kind in options.kinds and options.domain_faults > 0


def _is_silent_and_not_renewed(options: Options) -> bool:
    """Domains fall silent, and no recovery or roll-out replaces whoever is suspected."""
    renews = options.recoveries + options.recovery_updates + options.roll_outs + options.bad_roll_outs
    return "silence" in options.kinds and not renews


def _is_slow(options: Options) -> bool:
    return options.slow_domain > 10


def _is_lossy(options: Options) -> bool:
    return options.loss > 0


def _has_kills(options: Options) -> bool:
    return options.domain_kills > 0


def _has_many_with_bad_states(options: Options) -> bool:
    return has("states")(options) and _has_many(options) and options.latent_faults > 0


def _has_many(options: Options) -> bool:
    return options.domain_faults + options.domain_kills > 2


FAULT_CANARIES = {
    "never-stalls": Canary(in_part("faults", NeverStalls), "liveness|rest|can go on", has("silence")),
    "never-offers": Canary(in_part("faults", NeverOffers), "liveness|rest", has("votes")),
    "ignores-lies": Canary(in_part("faults", IgnoresLies), "liars are", has("votes")),
    "activates-without-need": Canary(in_part("faults", ActivatesWithoutNeed), "^quiet"),
    "plans-without-guards": Canary(plan_without_guards, "rest|liveness"),
    "keeps-surplus": Canary(in_cell("table", KeepsSurplus), "rest: .*suspected", _is_silent_and_not_renewed),
    "holds-nothing": Canary(hold_nothing, "held|liveness", lambda options: options.is_poisoned),
    "feeds-held": Canary(in_part("resolver", FeedsHeld), "held", lambda options: options.is_poisoned),
    "feeds-successors": Canary(
        in_part("resolver", FeedsSuccessors), "met one too", lambda options: options.is_poisoned
    ),
    "convicts-on-suspicion": Canary(in_part("entry_handler", ConvictsOnSuspicion), "no conviction", _is_slow),
    "gives-up-on-suspicion": Canary(in_part("entry_handler", GivesUpOnSuspicion), "suspicion alone", _is_slow),
    "forgives": Canary(in_part("domain_handler", Forgives), "liars are", has("frames")),
    "stays-without-domains": Canary(
        in_part("membership", Stays), "rest", lambda options: options.domain_faults + options.domain_kills > 2
    ),
    "watches-nobody": Canary(in_part("watch", WatchesNobody), "rest|liveness", has("silence")),
    "never-repairs": Canary(
        in_part("booting", NeverRepairs), "no clean sleeper", lambda options: options.domain_kills > 0
    ),
    "ready-too-early": Canary(
        in_part("repair", ReadyTooEarly), "can go on|liveness|rest", lambda options: options.loss > 0
    ),
    "believes-first-state": Canary(
        in_part("repair", BelievesFirstState), "state|conviction", _has_many_with_bad_states
    ),
    "exports-first-state": Canary(
        in_part("export", ExportsFirstState),
        "exports: the file",
        lambda options: has("states")(options) and _has_many(options) and options.exports > 0,
    ),
    "never-closes-exports": Canary(
        in_part("export", NeverCloses), "rest|liveness", lambda options: not options.is_faulty and options.exports > 0
    ),
    "fetches-everything": Canary(
        in_part("repair", FetchesEverything), "^M12", lambda options: options.domain_kills > 0
    ),
    "accepts-any-part": Canary(in_part("repair", AcceptsAnyPart), "state", lambda options: options.full_disks > 0),
    "keeps-for-whoever-stands-still": Canary(
        keep_for_whoever_stands_still, "kept", lambda options: options.still_servers > 0
    ),
    "orders-below-the-floor": Canary(in_part("upgrade", HoldsNothingBack), "^V4"),
    "raises-unheard": Canary(
        in_part("upgrade", RaisesUnheard), "version", lambda options: options.is_upgraded and bool(options.old_servers)
    ),
    "says-nothing-twice": Canary(say_nothing_twice, "liveness|rest", _is_lossy),
}
