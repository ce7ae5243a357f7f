"""A fresh domain may be silent after the last part, for a time that grows with the state."""

from replica_manager.core.cell.state_points import REPAIR, StatePoint
from replica_manager.core.transfer.deadlines import FILL_FACTOR, TransferDeadline
from replica_manager.core.transfer.filling import Filling
from replica_manager.core.transfer.state_vote import StateVote
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.state_digest import part_digest

DONOR, FRESH = DomainId("s0.g1"), DomainId("s0.g3")
SENT_MS = 60_000


def test_silence_after_the_last_part_is_progress_only_until_the_deadline_for_loading() -> None:
    deadline = TransferDeadline(0, 1_000, FILL_FACTOR)
    vote = StateVote(StatePoint(point=5, kind=REPAIR, token=0, donors=(DONOR,), domains=(FRESH,)))
    vote.report(DONOR, 0, [part_digest(5, 0, False, b"a"), part_digest(5, 1, True, b"b")], is_complete=True)
    vote.judge(1, 0, lambda _: True, lambda _: True)
    filling = Filling(FRESH, 5, 1, vote.agreed, lambda _: [DONOR])
    filling.is_whole = True
    filling.wanted()
    assert filling.take(0, b"a")
    assert filling.take(1, b"b")
    filling.frames()

    def moves_after(now_ms: int) -> bool:
        return deadline.progress(vote, filling, now_ms) != deadline.progress(vote, filling, now_ms + 1)

    assert not moves_after(SENT_MS), "it has not confirmed the first part"
    filling.on_pong(0)
    assert moves_after(FILL_FACTOR * SENT_MS)
    assert not moves_after((FILL_FACTOR + 1) * SENT_MS)
