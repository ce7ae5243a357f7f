"""A donor that differs is proven faulty only when no more than `f'` donors can turn out to differ.

Source: docs/internals/rules.md, L10.
"""

import pytest

from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.state_points import REPAIR, StatePoint
from replica_manager.core.output import CoreOutput
from replica_manager.core.transfer.agreed_parts import has_open_dissent, mark_proven_faulty
from replica_manager.core.transfer.state_vote import StateVote


@pytest.mark.parametrize(
    ("differing", "silent", "is_open"), [(1, 0, False), (1, 1, False), (1, 2, True), (2, 0, False), (2, 1, True)]
)
def test_a_dissenter_is_judged_unless_the_silent_donors_could_exceed_two_faults(
    differing: int, silent: int, is_open: bool
) -> None:
    cell, output = CellState(2, 100), CoreOutput()
    donors = tuple(cell.domains)[: 3 + differing + silent]
    vote = StateVote(StatePoint(9, REPAIR, donors))
    for donor, digest in zip(donors, [b"g" * 32] * 3 + [b"x" * 32] * differing, strict=False):
        vote.report(donor, 0, [digest], is_complete=True)
    vote.judge(cell.threshold, cell.f_prime, cell.is_counted, cell.is_present)
    mark_proven_faulty(vote, cell, output)
    assert has_open_dissent(vote, cell) is is_open
    assert len(output.proposals) == (0 if is_open else differing)
