"""The exchange with which a restarted server checks its log against the votes that its peers have (K4)."""

import pytest

from agreement.pbft.messages import (
    AskVotes,
    CastVote,
    Checkpoint,
    Commit,
    Kind,
    LastVotes,
    Prepare,
    PrePrepare,
    Reconfigure,
    Status,
    ViewChange,
)
from agreement.pbft.output import VoteForgotten
from tests.agreement.pbft.solo import DIGEST, OTHER_DIGEST, Solo


def cast(solo: Solo, server: int, kind: Kind, view: int, slot: int, digest: bytes = DIGEST) -> CastVote:
    return CastVote(kind, view, slot, digest, solo.sign(server, kind, view, slot, digest))


def restarted(own: int = 2) -> Solo:
    """Return a server that has restarted at 1000 ms, and has had no answer yet."""
    solo = Solo(own)
    solo.now_ms = 1000
    solo.restart(is_answered=False)
    return solo


def answer_to(solo: Solo, peer: int) -> set[CastVote]:
    solo.receive(peer, AskVotes(solo.context.epoch))
    return set(solo.messages(LastVotes, to=peer)[-1].votes)


# -- asking --------------------------------------------------------------------------------------------------------


def test_a_new_server_and_one_that_accepts_a_loss_ask_nobody() -> None:
    solo = Solo()
    solo.restart(is_answered=False, accepts_loss=True)
    solo.run(200, 100)
    assert solo.messages(AskVotes) == []


def test_a_peer_is_asked_at_every_heartbeat_until_it_answers_for_this_epoch() -> None:
    solo = restarted()
    assert solo.receivers(AskVotes) == [0, 1, 3]
    solo.receive([0, 1], LastVotes(0))
    solo.receive(3, LastVotes(1))
    solo.sent.clear()
    solo.run(400, 50)
    assert solo.receivers(AskVotes) == [3] * 5


@pytest.mark.parametrize(("answering", "expected"), [([1], []), ([1, 2], [1350]), ([1, 2, 3], [1150])])
def test_a_server_votes_when_all_peers_have_answered_or_two_heartbeats_after_a_quorum_has(
    answering: list[int], expected: list[int]
) -> None:
    solo = restarted(0)
    solo.submit()
    solo.now_ms = 1150
    solo.receive(answering, LastVotes(0))
    solo.run(500, 50)
    assert solo.times(PrePrepare, to=1) == expected


def test_the_last_answer_ends_the_wait_without_a_tick() -> None:
    solo = restarted(0)
    solo.submit()
    solo.receive([1, 2, 3], LastVotes(0))
    assert solo.times(PrePrepare, to=1) == [1000]


def test_a_server_that_waits_for_answers_takes_no_part_in_voting_or_in_view_changes() -> None:
    solo = Solo()
    solo.propose()
    solo.restart(is_answered=False)
    solo.sent.clear()
    solo.submit()
    solo.propose(slot=2)
    solo.enter(1)
    solo.prompt(3, 1200)
    assert solo.messages((Prepare, Commit, ViewChange)) == []
    assert {status.wanted_view for status in solo.messages(Status)} == {0}


@pytest.mark.parametrize(("answering", "asked"), [([1, 2], [1, 2, 3]), ([1, 2, 3], [])])
def test_a_new_epoch_voids_the_answers_unless_all_peers_had_answered(answering: list[int], asked: list[int]) -> None:
    solo = restarted(0)
    solo.receive(answering, LastVotes(0))
    solo.hand_over(1)
    solo.sent.clear()
    solo.submit()
    solo.run(0)
    assert solo.receivers(AskVotes) == asked
    solo.run(400, 100)
    assert bool(solo.messages(PrePrepare)) == (not asked)


# -- comparing -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "view", "slot", "digest", "is_lost"),
    [
        (Kind.CHECKPOINT, 0, 3, DIGEST, False),
        (Kind.CHECKPOINT, 0, 4, DIGEST, True),
        (Kind.VIEW_CHANGE, 3, 0, DIGEST, False),
        (Kind.VIEW_CHANGE, 4, 0, DIGEST, True),
        (Kind.PREPARE, 3, 2, OTHER_DIGEST, False),
        (Kind.PREPARE, 4, 2, DIGEST, True),
        (Kind.PREPARE, 0, 4, OTHER_DIGEST, False),
        (Kind.PREPARE, 1, 4, DIGEST, False),
        (Kind.PREPARE, 1, 4, OTHER_DIGEST, True),
        (Kind.PREPARE, 3, 4, DIGEST, True),
        (Kind.PREPARE, 1, 5, DIGEST, True),
        (Kind.PREPARE, 1, 6, DIGEST, True),
        (Kind.COMMIT, 1, 4, DIGEST, True),
        (Kind.COMMIT, 1, 5, DIGEST, False),
    ],
)
def test_a_vote_is_lost_if_the_log_has_neither_it_nor_anything_that_supersedes_it(
    kind: Kind, view: int, slot: int, digest: bytes, is_lost: bool
) -> None:
    """In view 1, the server accepted slot 4 and prepared slot 5. It has delivered slot 3, and is in view 3."""
    solo = Solo()
    solo.learn(count=3)
    solo.stabilize(2)
    solo.begin(1, solo.certificate(Kind.PREPARE, 4))
    solo.votes(Prepare, [0, 1, 3], DIGEST, slot=5)
    solo.enter(3)
    solo.restart(is_answered=False)
    vote = cast(solo, 2, kind, view, slot, digest)
    solo.receive(0, LastVotes(0, (vote,)))
    assert solo.reported(VoteForgotten) == [VoteForgotten(0, vote)] * is_lost
    assert solo.context.is_voter != is_lost


def test_a_loss_is_reported_once() -> None:
    solo = restarted()
    solo.receive([0, 1], LastVotes(0, (cast(solo, 2, Kind.PREPARE, 0, 1), cast(solo, 2, Kind.COMMIT, 0, 1))))
    assert len(solo.reported(VoteForgotten)) == 1


def test_only_the_first_answer_of_a_peer_counts() -> None:
    solo = restarted()
    solo.receive(0, LastVotes(0))
    solo.receive(0, LastVotes(0, (cast(solo, 2, Kind.PREPARE, 0, 1),)))
    assert solo.context.is_voter


def test_a_key_stays_barred_through_restarts_until_the_loss_is_accepted() -> None:
    solo, can_vote = restarted(), []
    solo.receive(0, LastVotes(0, (cast(solo, 2, Kind.PREPARE, 0, 1),)))
    for accepts_loss in (False, False, True, False):
        solo.signer.barred.clear()
        solo.restart(accepts_loss=accepts_loss)
        can_vote.append(solo.context.is_voter)
    assert can_vote == [False, False, True, True]


# -- answering -----------------------------------------------------------------------------------------------------


def test_a_peer_gets_its_own_highest_vote_of_each_kind_even_below_the_stable_checkpoint() -> None:
    solo = Solo()
    solo.votes(Prepare, [0], DIGEST, slot=5, view=1)
    solo.votes(Prepare, [0], DIGEST, slot=6, view=0)
    solo.votes(Prepare, [1], DIGEST, slot=7, view=2)
    solo.votes(Commit, [0], DIGEST, slot=3)
    solo.votes(Checkpoint, [0], DIGEST, slot=8)
    solo.receive(0, change := solo.view_change(0, 1))
    solo.stabilize(4)
    assert answer_to(solo, 0) == {
        cast(solo, 0, Kind.PREPARE, 1, 5),
        cast(solo, 0, Kind.COMMIT, 0, 3),
        cast(solo, 0, Kind.CHECKPOINT, 0, 8),
        cast(solo, 0, Kind.VIEW_CHANGE, 1, 0, change.digest),
    }


def test_the_proposal_of_a_leader_counts_as_its_vote() -> None:
    solo = Solo()
    batch = solo.propose()
    assert answer_to(solo, 0) == {cast(solo, 0, Kind.PREPARE, 0, 1, batch.digest)}
    assert answer_to(solo, 1) == set()


def test_a_restarted_server_finds_the_votes_of_a_peer_in_its_certificates() -> None:
    solo = Solo()
    solo.learn(count=5)
    solo.stabilize(4)
    solo.votes(Prepare, [0, 1, 3], DIGEST, slot=7)
    solo.restart(is_answered=False)
    assert answer_to(solo, 0) == {
        cast(solo, 0, Kind.PREPARE, 0, 7),
        cast(solo, 0, Kind.COMMIT, 0, 5, solo.batch().digest),
        cast(solo, 0, Kind.CHECKPOINT, 0, 4),
    }


@pytest.mark.parametrize(("adopted", "is_found"), [(8, True), (9, False)])
def test_the_search_for_a_commit_goes_back_one_window(adopted: int, is_found: bool) -> None:
    solo = Solo()
    solo.learn(count=1)
    for slot in range(2, 2 + adopted):
        solo.replica.adopt(slot, solo.batch().head, b"")
    assert bool(answer_to(solo, 0)) == is_found


def test_a_peer_gets_one_answer_per_heartbeat_and_only_for_this_epoch() -> None:
    solo = Solo()
    solo.receive(1, AskVotes(1))
    for _ in range(2):
        solo.receive([0, 0], AskVotes(0))
        solo.run(100, 100)
    assert [one for one in solo.sent if isinstance(one.message, LastVotes)] == [
        (0, 0, LastVotes(0)),
        (100, 0, LastVotes(0)),
    ]


def test_in_a_new_epoch_a_peer_is_answered_at_once_and_without_its_former_votes() -> None:
    solo = Solo()
    solo.votes(Commit, [0], DIGEST)
    solo.learn(solo.batch(solo.order(Reconfigure(solo.first.successor()))))
    assert answer_to(solo, 0)
    solo.hand_over(1)
    assert answer_to(solo, 0) == set()
