"""A server that disappears during its repair does not block other repairs."""

import pytest

from agreement.paxos.messages import ServerLeft
from replica_manager.core.cell.entries import CellEntry, Stopped, decode_entry
from replica_manager.core.cell.rollouts import RollOut
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.state_points import RECOVERY, REPAIR, StatePoint
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.core.membership.membership import Abandonment
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.identifiers import DomainId

TIMEOUT_MS, NOW_MS = 1_000, 9_000
DONOR = DomainId("s0.g2")
FRESH = (DomainId("s1.g3"), DomainId("s1.g4"))


class Bench:
    """A cell whose server 1 has left and was about to join again."""

    def __init__(self, server: int = 0, kind: str = REPAIR, host: int = 1) -> None:
        self.cell = CellState(2, 100)
        apply(self.cell, 1, ServerLeft(1, True))
        self.cell.state_point = StatePoint(1, kind, (DONOR,), 0, FRESH, host)
        self.learners: set[int] = set()
        self.abandonment = Abandonment(server, TIMEOUT_MS, self.cell, self.learners)

    def tick(self, now_ms: int) -> list[CellEntry]:
        output = CoreOutput()
        self.abandonment.on_timer(now_ms, output)
        return [decode_entry(proposal) for proposal in output.proposals]


def test_the_lowest_server_retires_the_domains_of_a_vanished_one_and_repeats_that() -> None:
    bench = Bench()
    reason = "server 1 disappeared while it was joining"
    given_up = [Stopped(domain, reason, 1) for domain in FRESH]
    assert bench.tick(NOW_MS) == []
    assert bench.tick(NOW_MS + TIMEOUT_MS - 1) == []
    assert bench.tick(NOW_MS + TIMEOUT_MS) == given_up
    assert bench.tick(NOW_MS + 2 * TIMEOUT_MS - 1) == []
    assert bench.tick(NOW_MS + 2 * TIMEOUT_MS) == given_up


def test_the_others_leave_it_to_the_lowest() -> None:
    bench = Bench(server=2)
    bench.tick(NOW_MS)
    assert bench.tick(NOW_MS + TIMEOUT_MS) == []


def test_a_server_that_reappears_gets_a_new_timeout() -> None:
    bench = Bench()
    bench.tick(NOW_MS)
    bench.learners.add(1)
    assert bench.tick(NOW_MS + TIMEOUT_MS) == []
    bench.learners.clear()
    assert bench.tick(NOW_MS + TIMEOUT_MS + 1) == []
    assert bench.tick(NOW_MS + 2 * TIMEOUT_MS) == []
    assert len(bench.tick(NOW_MS + 2 * TIMEOUT_MS + 1)) == 2


@pytest.mark.parametrize(("kind", "host"), [(RECOVERY, 1), (REPAIR, 2), (REPAIR, 0)])
def test_other_points_and_those_of_live_servers_are_left_alone(kind: str, host: int) -> None:
    """A live server that vanishes leaves the cell, and its point ends with that."""
    bench = Bench(kind=kind, host=host)
    bench.tick(NOW_MS)
    assert bench.tick(NOW_MS + TIMEOUT_MS) == []


def test_a_roll_out_waits_for_no_server_that_has_vanished() -> None:
    """The server was to join with an image that is rolled back. Its domains are retired without an open snapshot."""
    bench = Bench()
    bench.cell.state_point = None
    list(bench.cell.table.begin(FRESH[:1], "to be filled", 1))
    bench.tick(NOW_MS)
    assert bench.tick(NOW_MS + TIMEOUT_MS) == [], "nobody waits for it"
    bench.cell.roll_outs.settled[1] = "old"
    bench.cell.roll_outs.begin(7, {1: "new"}, 1)
    bench.tick(NOW_MS)
    reason = "server 1 disappeared while it was joining"
    assert bench.tick(NOW_MS + TIMEOUT_MS) == [Stopped(FRESH[0], reason, 1)]


def test_without_a_snapshot_position_nothing_is_retired() -> None:
    bench = Bench()
    bench.cell.state_point = None
    bench.tick(NOW_MS)
    assert bench.tick(NOW_MS + TIMEOUT_MS) == []


def test_each_vanished_server_has_its_own_timeout() -> None:
    """A roll-out that goes back waits for several servers at a time."""
    cell, learners = CellState(2, 100), {2}
    for position, server in enumerate((1, 2), 1):
        apply(cell, position, ServerLeft(server, False))
        list(cell.table.begin([f"s{server}.g3"], "to join", 2))
    cell.roll_outs.current = RollOut(1, 5, 2, {1: "next", 2: "next"}, {1: "former", 2: "former"})
    abandonment = Abandonment(0, TIMEOUT_MS, cell, learners)

    def given_up(now_ms: int) -> list[CellEntry]:
        output = CoreOutput()
        abandonment.on_timer(now_ms, output)
        return [decode_entry(proposal) for proposal in output.proposals]

    assert given_up(NOW_MS) == []
    learners.clear()
    assert [entry.domain for entry in given_up(NOW_MS + TIMEOUT_MS) if isinstance(entry, Stopped)] == ["s1.g3"]
