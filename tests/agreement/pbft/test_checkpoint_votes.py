"""For which checkpoints one server votes, which votes it counts, and what it repeats (P8)."""

import pytest

from agreement.pbft import records
from agreement.pbft.messages import Checkpoint, Kind, Prepare, Reconfigure, Stable
from tests.agreement.pbft.solo import DIGEST, Solo


def execute(solo: Solo, *slots: int) -> None:
    for slot in slots:
        solo.replica.on_executed(slot)
        solo.flush()


def voted(solo: Solo) -> list[int]:
    return [vote.slot for vote in solo.messages(Checkpoint, to=3)]


@pytest.mark.parametrize(
    ("executed", "expected"),
    [
        ([3], []),
        ([3, 4, 4, 5], [4]),
        ([11], [4, 8]),
        ([12], [8, 12]),
        ([4, 0, 4], [4, 4]),
    ],
)
def test_a_server_votes_for_each_checkpoint_that_it_has_newly_executed_within_the_last_window(
    executed: list[int], expected: list[int]
) -> None:
    solo = Solo()
    solo.learn(count=12)
    execute(solo, *executed)
    assert voted(solo) == expected


def test_an_outcome_goes_only_with_the_vote_for_its_own_slot() -> None:
    solo = Solo()
    solo.learn(count=12)
    solo.replica.on_executed(8, b"outcome")
    execute(solo, 12)
    assert [vote.outcome for vote in solo.messages(Checkpoint, to=3)] == [b"", b"outcome", b""]


def test_a_server_does_not_vote_in_a_new_epoch_for_a_checkpoint_of_the_former_one() -> None:
    solo = Solo()
    solo.learn(*[solo.batch()] * 3, solo.batch(solo.order(Reconfigure(solo.first.successor()))))
    solo.hand_over(4)
    solo.learn(count=4)
    execute(solo, 8)
    assert voted(solo) == [8]


def test_a_restarted_server_votes_for_a_checkpoint_that_it_has_replayed() -> None:
    solo = Solo()
    solo.learn(count=4)
    solo.restart()
    execute(solo, 4)
    assert voted(solo) == [4]


@pytest.mark.parametrize(("view", "expected"), [(0, 4), (1, 0)])
def test_the_own_vote_and_those_of_two_peers_make_a_checkpoint_stable_but_only_with_view_0(
    view: int, expected: int
) -> None:
    solo = Solo()
    solo.learn(count=4)
    execute(solo, 4)
    solo.votes(Checkpoint, [0, 1], solo.messages(Checkpoint)[0].digest, slot=4, view=view)
    assert solo.context.stable_slot == expected


@pytest.mark.parametrize(("slot", "blamed"), [(4, []), (5, [0])])
def test_an_invalid_certificate_is_reported_unless_it_is_too_old_to_be_verified(slot: int, blamed: list[int]) -> None:
    solo = Solo()
    solo.stabilize(4)
    solo.receive(0, Stable(0, solo.certificate(Kind.COMMIT, slot)))
    assert (solo.context.stable_slot, solo.blamed) == (4, blamed)


@pytest.mark.parametrize("slot", [4, 8])
def test_a_checkpoint_in_a_new_view_that_is_not_newer_changes_nothing(slot: int) -> None:
    solo = Solo()
    solo.stabilize(8)
    solo.begin(1, checkpoint=solo.certificate(Kind.CHECKPOINT, slot))
    assert (solo.context.stable_slot, solo.context.timeout_ms) == (8, 2000)


def test_a_stable_checkpoint_is_stored_in_place_of_the_votes_up_to_it() -> None:
    solo = Solo()
    for slot in (4, 5):
        solo.votes(Prepare, [1], solo.propose(slot=slot).digest, slot)
    solo.stabilize(4)
    log = records.read(solo.storage.scan(records.PREFIX, records.PREFIX_END))
    assert (list(log.acceptances), list(log.prepared)) == ([5], [5])
    solo.restart()
    assert (solo.context.stable_slot, solo.context.stable) == (4, solo.certificate(Kind.CHECKPOINT, 4, DIGEST))


@pytest.mark.parametrize(
    ("its_slot", "gets_certificate", "votes"), [(0, True, [8, 12]), (4, False, [8, 12]), (8, False, [12])]
)
def test_a_peer_that_names_the_same_checkpoint_twice_is_sent_what_it_lacks(
    its_slot: int, gets_certificate: bool, votes: list[int]
) -> None:
    solo = Solo()
    solo.learn(count=12)
    execute(solo, 4, 8, 12)
    solo.stabilize(4)
    solo.sent.clear()
    solo.prompt(3, 100, stable_slot=its_slot)
    assert (bool(solo.messages(Stable, to=3)), voted(solo)) == (gets_certificate, votes)


def test_the_last_three_votes_are_repeated() -> None:
    solo = Solo()
    solo.learn(count=16)
    execute(solo, 4, 8, 12, 16)
    solo.sent.clear()
    solo.prompt(3, 100)
    assert voted(solo) == [8, 12, 16]


@pytest.mark.parametrize(("executed", "expected"), [(4, [4]), (0, [])])
def test_a_vote_is_no_longer_repeated_once_the_state_is_lost(executed: int, expected: list[int]) -> None:
    solo = Solo()
    solo.learn(count=4)
    execute(solo, 4, executed)
    solo.sent.clear()
    solo.prompt(3, 100)
    assert voted(solo) == expected


def test_an_own_vote_that_was_beyond_the_window_counts_once_it_is_repeated() -> None:
    solo = Solo()
    solo.learn(count=16)
    execute(solo, 16)
    solo.stabilize(8)
    solo.votes(Checkpoint, [0, 1], solo.messages(Checkpoint)[-1].digest, slot=16)
    assert solo.context.stable_slot == 8
    solo.prompt(3, 100, stable_slot=8)
    assert solo.context.stable_slot == 16
