"""Under best-effort determinism, the log decides each request once and replaces one dissenter at a time.

Source: docs/internals/rules.md, L14.
"""

import pytest

from replica_manager.core.cell.domain_table import DomainTable
from replica_manager.core.cell.effects import DomainSuspected, RequestDecided
from replica_manager.core.cell.entries import (
    Dissented,
    Promote,
    RestartBegun,
    Restarted,
    RollOutBegun,
    Settle,
    SettleImage,
    Stopped,
    Suspected,
    Void,
)
from replica_manager.core.cell.settlement import Settlement
from replica_manager.core.cell.state import CellState
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.modes import Determinism
from replica_manager.protocol.reasons import DISSENT
from tests.replica_manager.core.cell.ordered_cell import OrderedCell

A0, P0, A1, P1 = (DomainId(name) for name in ("s0.g1", "s0.g2", "s1.g1", "s1.g2"))


class Cell(OrderedCell):
    """A cell that has ordered ten entries."""

    def __init__(self, determinism: Determinism = "best-effort") -> None:
        self.state = CellState(1, 10, determinism=determinism)
        self.advance(10)


@pytest.mark.parametrize(("sequence", "is_decided"), [(4, False), (5, False), (6, True), (11, True), (12, False)])
def test_a_decision_counts_only_for_an_ordered_request_after_the_last_decided_one(
    sequence: int, is_decided: bool
) -> None:
    cell = Cell()
    cell.order(Settle(5, "", b"reply", b"update"))
    void = Void(sequence, "timeout")
    assert cell.order(void) == ((RequestDecided(void),) if is_decided else ())


def test_the_first_entry_of_a_cell_can_be_decided() -> None:
    assert Cell().order(Void(1, "timeout")) == (RequestDecided(Void(1, "timeout")),)


@pytest.mark.parametrize(("determinism", "closed"), [("best-effort", 15), ("strict", 0)])
def test_a_restart_closes_all_earlier_requests_of_a_best_effort_cell(determinism: Determinism, closed: int) -> None:
    cell = Cell(determinism)
    cell.order(RestartBegun(11))
    for domain in (A0, P0, A1, P1):
        cell.order(Restarted(domain, 1, 11, 7))
    cell.advance(1)
    assert cell.state.settlement.closed_through == closed


def test_a_dissenter_is_suspected_only_by_a_proposer_that_has_seen_the_previous_one() -> None:
    settlement, table = Settlement(), DomainTable((0, 1))
    assert settlement.apply_dissent(5, Dissented(A0, 0), table) == (DomainSuspected(A0, DISSENT),)
    assert settlement.apply_dissent(6, Dissented(A1, 4), table) == ()
    assert settlement.apply_dissent(7, Dissented(A1, 5), table) == (DomainSuspected(A1, DISSENT),)


@pytest.mark.parametrize("earlier", [Stopped(P0, "killed", 0), Suspected(P0, "late", 0)])
def test_the_dissent_of_a_retired_or_suspected_domain_is_ignored(earlier: Stopped | Suspected) -> None:
    cell = Cell()
    cell.order(earlier)
    assert cell.order(Dissented(P0, cell.state.sequence)) == ()
    assert cell.order(Dissented(P1, cell.state.sequence)) == (DomainSuspected(P1, DISSENT),)


@pytest.mark.parametrize(("proving", "is_suspected"), [(A0, True), (A1, False)])
def test_a_stale_report_of_dissent_counts_only_against_a_domain_that_is_proving_an_image(
    proving: DomainId, is_suspected: bool
) -> None:
    cell = Cell()
    cell.order(SettleImage(0, "old", 1))
    cell.order(RollOutBegun(5, [(0, "new")]))
    assert cell.state.roll_outs.current is not None
    cell.state.roll_outs.current.proving = proving
    seen = cell.state.sequence
    cell.order(Promote(P1, seen))
    assert cell.order(Dissented(A0, seen))[:1] == ((DomainSuspected(A0, DISSENT),) if is_suspected else ())
