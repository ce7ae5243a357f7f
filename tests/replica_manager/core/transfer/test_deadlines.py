"""A snapshot may take as long as its size requires, but not for ever."""

from itertools import pairwise

from replica_manager.core.cell.state_points import REPAIR, StatePoint
from replica_manager.core.transfer.deadlines import SLOWEST_FACTOR, TransferDeadline
from replica_manager.core.transfer.state_vote import StateVote
from replica_manager.protocol.identifiers import DomainId

ONE, OTHER = DomainId("s0.g2"), DomainId("s1.g2")
STEP_MS, TIMEOUT_MS = 500, 1_000


def last_move_ms(whole_parts: int) -> int:
    """Have one domain give `whole_parts`, and another one a part at every step, without end."""
    vote, pace = StateVote(StatePoint(9, REPAIR, (ONE, OTHER))), TransferDeadline(0, TIMEOUT_MS)
    if whole_parts:
        vote.report(ONE, 0, [bytes(32)] * whole_parts, is_complete=True)
    seen = []
    for index in range(200):
        vote.report(OTHER, index, [bytes(32)], is_complete=False)
        seen.append(pace.progress(vote, None, STEP_MS * (index + 1)))
    return max(STEP_MS * (index + 2) for index, (former, later) in enumerate(pairwise(seen)) if former != later)


def test_every_part_is_progress_until_a_snapshot_is_complete() -> None:
    """A large state has all the time that it needs."""
    assert last_move_ms(0) == 200 * STEP_MS


def test_a_donor_that_sends_more_than_a_complete_snapshot_has_a_deadline() -> None:
    """Either the complete snapshot or the endless one may be a lie (seed 80002784)."""
    assert last_move_ms(1) == SLOWEST_FACTOR * TIMEOUT_MS
