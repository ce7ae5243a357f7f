"""One server of a cell with what repairs it, fed by hand."""

from agreement.paxos.messages import Entry, ServerLeft
from exec_wrapper.protocol.wire import Pong, StateSet
from replica_manager.core.cell.effects import DomainSuspected, RoleChanged, StateEnded, StateWanted
from replica_manager.core.cell.entries import (
    CellEntry,
    DomainReady,
    RecoveryBegun,
    RepairPoint,
    Stopped,
    decode_entry,
    encode_entry,
)
from replica_manager.core.cell.recoveries import RESILIENT
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.core.execution.feed import Feed, FeedSettings
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.output import CoreOutput
from replica_manager.core.recovery.fresh_domain import FreshNeed
from replica_manager.core.recovery.repair import Booting, Repair
from replica_manager.core.transfer.settings import RepairSettings
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.peer_messages import FetchPart, Part, StateDigests
from replica_manager.protocol.roles import Role
from replica_manager.protocol.state_digest import part_digest

A0, P0, A1, P1 = (DomainId(name) for name in ("s0.g1", "s0.g2", "s1.g1", "s1.g2"))
FRESH, NEXT, OTHER_FRESH = DomainId("s0.g3"), DomainId("s0.g4"), DomainId("s1.g3")
TIMEOUT_MS, SETTLE_MS, NOW_MS = 1_000, 200, 10_000
FEED = FeedSettings(10, 10_000, 1000, 5_000, False)
GOOD, BAD = [b"part 0", b"part 1"], [b"part 0", b"other"]


class Bench:
    """A server, mostly the first one, of a cell with two servers or more."""

    def __init__(self, f: int = 1, *, is_immediate: bool = True, server: int = 0, extra_active: int = 0) -> None:
        self.cell = CellState(f, 100)
        self.buffer = UpdateBuffer()
        self.feeds = {
            record.domain: Feed(record.domain, record.role, FEED, 10) for record in self.cell.domains_of(server)
        }
        for feed in self.feeds.values():
            feed.on_linked(1, 0)
        settings = RepairSettings(is_immediate, TIMEOUT_MS, FEED, settle_ms=SETTLE_MS, extra_active=extra_active)
        self.need = FreshNeed(server, settings, self.cell, self.feeds, self.buffer)
        self.booting = Booting(server, settings, self.cell, self.feeds, self.need, lambda: None)
        self.repair = Repair(server, settings, self.cell, self.feeds, self.buffer, self.need, self.booting)
        self.output = CoreOutput()
        self.now_ms = NOW_MS

    def order(self, entry: CellEntry | ServerLeft, *, is_stable: bool = True) -> None:
        """Deliver an entry, and handle its effects as `EntryHandler` does."""
        sequence = self.cell.sequence + 1
        agreed = entry if isinstance(entry, ServerLeft) else Entry(0, 1, sequence, encode_entry(entry))
        for effect in apply(self.cell, sequence, agreed):
            if isinstance(effect, StateWanted):
                self.repair.on_state_wanted(effect.point, self.now_ms)
            elif isinstance(effect, RoleChanged):
                if effect.role is Role.RETIRED and effect.domain in self.feeds:
                    self.feeds.pop(effect.domain).on_gone()
                self.repair.on_role_changed(effect.domain, effect.role, self.output)
            elif isinstance(effect, DomainSuspected):
                self.repair.on_suspected(effect.domain, self.output)
            elif isinstance(effect, StateEnded):
                self.repair.on_point_ended(effect.point, self.output)
        if is_stable:
            self.settle()

    def settle(self) -> None:
        """Everything that is delivered is stable here."""
        while self.buffer.prefix < self.cell.sequence:
            self.buffer.take_in(self.buffer.prefix + 1, b"")

    def tick(self, after_ms: int = 0) -> list[CellEntry]:
        self.now_ms += after_ms
        self.repair.on_timer(self.now_ms, self.output)
        return self.ordered()

    def ordered(self) -> list[CellEntry]:
        found = [decode_entry(proposal) for proposal in self.output.proposals]
        self.output.proposals.clear()
        return found

    def booted(self) -> list[DomainId]:
        found = [boot.domain for boot in self.output.boots]
        self.output.boots.clear()
        return found

    def told(self) -> list[str]:
        found = [event.kind for event in self.output.events]
        self.output.events.clear()
        return found

    def lose_passive(self) -> None:
        self.order(Stopped(P0, "killed", 0, 0))

    def boot(self) -> DomainId:
        """Lose the passive replica, and boot a fresh domain; return it."""
        self.lose_passive()
        self.tick()
        self.tick(SETTLE_MS)
        (fresh,) = self.booted()
        return fresh

    def link(self, fresh: DomainId) -> list[CellEntry]:
        """The fresh domain says Hello; return what is ordered."""
        self.feeds[fresh].on_linked(1, self.cell.sequence)
        self.repair.on_linked(fresh, self.now_ms, self.output)
        return self.ordered()

    def begin_point(self) -> int:
        """Boot, and have the point delivered; return it."""
        (entry,) = self.link(self.boot())
        self.order(entry)
        self.told()
        return self.cell.sequence

    def give(self, domain: DomainId, parts: list[bytes], *, count: int | None = None) -> list[CellEntry]:
        """A domain sends its snapshot, or the first parts of it; return what is ordered then."""
        point = self.cell.open_point
        digests = [part_digest(point, index, index == len(parts) - 1, data) for index, data in enumerate(parts)]
        taken = digests[:count]
        report = StateDigests(domain, point, 0, taken, len(taken) == len(parts), b"")
        self.repair.on_state_digests(report, self.output)
        return self.ordered()

    def asked(self) -> list[tuple[DomainId, int]]:
        """Return whose copies of which parts were asked for."""
        near = [(want.domain, want.part_index) for want in self.output.parts_wanted]
        far = [
            (DomainId(message.domain), message.index)
            for _, message in self.output.sends
            if isinstance(message, FetchPart)
        ]
        self.output.parts_wanted.clear()
        self.output.sends.clear()
        return near + far

    def part(self, domain: DomainId, index: int, data: bytes) -> list[CellEntry]:
        self.repair.on_part(Part(self.cell.open_point, domain, index, data), self.output)
        return self.ordered()

    def agree(self) -> None:
        """Passive replica and own active domain give the same state."""
        for donor in (A0, P1):
            self.give(donor, GOOD)

    def put_in(self) -> None:
        """The fresh domain takes in the agreed state, from the own active domain's copy."""
        fresh = self.repair.fresh
        assert fresh is not None
        for index, data in enumerate(GOOD):
            self.part(A0, index, data)
        self.repair.on_frame(fresh, Pong(0), self.output)
        self.repair.on_frame(fresh, StateSet(self.cell.open_point), self.output)

    def fill(self) -> list[CellEntry]:
        """Fill the fresh domain to the end; return what is ordered."""
        self.agree()
        self.put_in()
        return self.ordered()

    def sync(self) -> None:
        """What the fresh domain holds is on its disk."""
        fresh = self.repair.fresh
        assert fresh is not None
        feed = self.feeds[fresh]
        feed.is_syncing = True
        feed.on_synced(feed.cursor)


def begin_recovery(bench: Bench, kind: str = RESILIENT) -> DomainId:
    """Have a recovery begun and this server's next generation booted; return it."""
    bench.order(RecoveryBegun(kind, bench.cell.recoveries.begun_count + 1, 0))
    bench.tick()
    (fresh,) = bench.booted()
    return fresh


def disagree(bench: Bench) -> list[CellEntry]:
    """Every donor gives a state of its own; return what is ordered by then."""
    assert bench.cell.state_point is not None
    return [entry for donor in bench.cell.state_point.donors for entry in bench.give(donor, [donor.encode()])]


def joining(former_through: int | None = 1) -> Bench:
    """Server 0 has left and is to join again."""
    bench = Bench()
    bench.order(ServerLeft(0, True))
    bench.feeds.clear()
    bench.need.is_joining = True
    bench.need.earlier_runs_through = former_through
    bench.ordered()
    return bench


def fill_one(bench: Bench, *donors: DomainId) -> DomainId:
    """Boot and fill one domain of a server that is to join; return it."""
    bench.tick()
    (fresh,) = bench.booted()
    (entry,) = [entry for entry in bench.link(fresh) if isinstance(entry, RepairPoint)]
    bench.order(entry)
    point = bench.cell.sequence
    for donor in donors:
        bench.give(donor, GOOD)
    givers = bench.asked()
    for index, data in enumerate(GOOD):
        bench.part(givers[0][0], index, data)
    bench.repair.on_frame(fresh, Pong(0), bench.output)
    bench.repair.on_frame(fresh, StateSet(point), bench.output)
    bench.sync()
    assert [type(one) for one in bench.tick()] == [DomainReady]
    apply(bench.cell, point + 1, Entry(0, 1, point + 1, encode_entry(DomainReady(fresh, point, point))))
    bench.settle()
    bench.repair.on_filled(fresh, bench.output)
    return fresh
