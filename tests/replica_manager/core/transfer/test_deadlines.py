"""A snapshot may take as long as its size requires, but not for ever."""

from collections.abc import Callable
from itertools import pairwise

import pytest

from replica_manager.core.cell.state_points import REPAIR, StatePoint
from replica_manager.core.transfer.deadlines import SLOWEST_FACTOR, TIMEOUT_FACTOR, TransferDeadline
from replica_manager.core.transfer.filling import Filling
from replica_manager.core.transfer.state_vote import StateVote
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.state_digest import part_digest

ONE, OTHER = DomainId("s0.g2"), DomainId("s1.g2")
STEP_MS, TIMEOUT_MS, BEGAN_MS = 500, 1_000, 70_000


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


class Transfer:
    """Two donors that were asked at `BEGAN_MS`, and a fresh domain that loads the parts of the first."""

    def __init__(self, part_count: int = 10, fill_factor: int | None = None) -> None:
        self.digests = [part_digest(9, index, index == part_count - 1, b"") for index in range(part_count)]
        self.vote = StateVote(StatePoint(9, REPAIR, (ONE, OTHER)))
        self.deadline = TransferDeadline(BEGAN_MS, TIMEOUT_MS, fill_factor)
        self.filling = Filling(DomainId("s0.g3"), 9, 1, self.digests, lambda _: [ONE])
        self._loaded = 0

    def finish(self, after_ms: int, *donors: DomainId) -> None:
        """Have donors complete their snapshots."""
        for donor in donors:
            self.vote.report(donor, 0, self.digests, is_complete=True)
        self.vote.judge(2, 1, lambda _: True, lambda _: True)
        self.progress(after_ms)

    def progress(self, after_ms: int) -> tuple[object, ...]:
        return self.deadline.progress(self.vote, self.filling, BEGAN_MS + after_ms)

    def counts_sending(self, after_ms: int) -> bool:
        """Whether one more part from the second donor counts as progress."""
        before = self.progress(after_ms)
        sent = self.vote.part_count - len(self.digests)
        assert self.vote.report(OTHER, sent, [bytes(32)], is_complete=False)
        return self.progress(after_ms) != before

    def counts_loading(self, after_ms: int) -> bool:
        """Whether one more part that arrives for the fresh domain counts as progress."""
        before = self.progress(after_ms)
        self.filling.wanted()
        assert self.filling.take(self._loaded, b"")
        self._loaded += 1
        return self.progress(after_ms) != before


@pytest.mark.parametrize("counts", [Transfer.counts_sending, Transfer.counts_loading])
def test_once_a_donor_has_finished_the_others_get_a_multiple_of_its_time(
    counts: Callable[[Transfer, int], bool],
) -> None:
    transfer = Transfer()
    transfer.finish(300, ONE)
    assert counts(transfer, 301)
    assert counts(transfer, TIMEOUT_FACTOR * 300 - 1)
    assert not counts(transfer, TIMEOUT_FACTOR * 300)


def test_another_complete_snapshot_is_progress_even_after_the_deadline() -> None:
    transfer = Transfer()
    transfer.finish(300, ONE)
    before = transfer.progress(10_000)
    transfer.vote.report(OTHER, 0, [], is_complete=True)
    assert transfer.progress(10_000) != before


def test_the_time_in_which_the_donors_could_not_send_is_not_multiplied() -> None:
    transfer = Transfer()
    transfer.deadline.wait(BEGAN_MS + 200)
    transfer.finish(300, ONE)
    assert transfer.counts_sending(200 + TIMEOUT_FACTOR * 100 - 1)
    assert not transfer.counts_sending(200 + TIMEOUT_FACTOR * 100)


@pytest.mark.parametrize("first_ms", [TIMEOUT_MS // 2, 3 * TIMEOUT_MS])
def test_a_donor_that_overtakes_a_complete_snapshot_gets_the_longer_deadline(first_ms: int) -> None:
    transfer, deadline_ms = Transfer(part_count=1), SLOWEST_FACTOR * max(first_ms, TIMEOUT_MS)
    transfer.finish(first_ms, ONE)
    transfer.vote.report(OTHER, 0, [bytes(32)] * 2, is_complete=False)
    assert transfer.counts_sending(deadline_ms - 1)
    assert not transfer.counts_sending(deadline_ms)


def test_loading_an_agreed_snapshot_may_take_a_multiple_of_the_time_for_sending_it() -> None:
    transfer = Transfer(fill_factor=50)
    transfer.finish(100, ONE)
    transfer.finish(300, OTHER)
    assert transfer.counts_loading(300 + 50 * 300 - 1)
    assert not transfer.counts_loading(300 + 50 * 300)


def test_without_a_factor_loading_has_no_deadline() -> None:
    transfer = Transfer()
    transfer.finish(300, ONE, OTHER)
    assert transfer.counts_loading(10**9)
