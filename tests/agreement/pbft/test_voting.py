"""Which votes one server sends for a slot, to whom and when (P3, P4, P10)."""

import dataclasses
from typing import Any

import pytest
from msgspec.structs import replace

from agreement.pbft import records, voting
from agreement.pbft.messages import Batch, Commit, Fetch, Fetched, Kind, Prepare, PrePrepare, Reconfigure
from agreement.pbft.output import Equivocated
from agreement.pbft.state import Delivery
from tests.agreement.pbft.fake_signer import key_of, membership_of
from tests.agreement.pbft.lockstep import REBFT
from tests.agreement.pbft.solo import DIGEST, OTHER_DIGEST, SETTINGS, Solo, payload_for

VOTES = (PrePrepare, Prepare, Commit)


def voted(solo: Solo, kind: type = Prepare, to: int = 3) -> list[int]:
    """Return the slots of the votes that a peer was sent."""
    return [vote.slot for vote in solo.messages(kind, to)]


def kinds(solo: Solo, to: int) -> list[type]:
    return [type(vote) for vote in solo.messages(VOTES, to)]


def sized(solo: Solo, size: int) -> Batch:
    return solo.batch(solo.request(bytes(size)))


# -- the leader ----------------------------------------------------------------------------------------------------


def test_a_leader_opens_a_third_slot_when_either_open_one_is_decided() -> None:
    solo = Solo(0)
    for session in range(3):
        solo.submit(solo.request(session=session))
    assert voted(solo, PrePrepare) == [1, 2]
    solo.complete(solo.messages(PrePrepare)[-1].batch.digest, slot=2)
    assert voted(solo, PrePrepare) == [1, 2, 3]


@pytest.mark.parametrize("cause", ["adopted", "stable"])
def test_a_leader_continues_after_slots_that_were_completed_without_it(cause: str) -> None:
    solo = Solo(0)
    for session in range(2):
        solo.submit(solo.request(session=session))
    if cause == "stable":
        solo.stabilize(2)
    else:
        for slot in (1, 2):
            solo.replica.adopt(slot, solo.batch().head, b"")
    for session in (2, 3):
        solo.submit(solo.request(session=session))
    assert voted(solo, PrePrepare) == [1, 2, 3, 4]


def test_a_leader_proposes_up_to_the_end_of_the_window() -> None:
    solo = Solo(0)
    solo.learn(count=7)
    for session in range(2):
        solo.submit(solo.request(session=session))
    assert voted(solo, PrePrepare) == [8]
    solo.stabilize(4)
    assert voted(solo, PrePrepare) == [8, 9]


def test_a_server_that_leads_again_reuses_the_slots_that_it_had_left_open() -> None:
    solo = Solo(0)
    for session in range(2):
        solo.submit(solo.request(session=session))
    solo.begin(4)
    assert [(one.view, one.slot) for one in solo.messages(PrePrepare, to=3)] == [(0, 1), (0, 2), (4, 1)]


def test_a_new_leader_sends_no_batch_for_a_bound_slot_and_proposes_after_it() -> None:
    solo = Solo(1)
    batch = solo.propose()
    solo.sent.clear()
    solo.submit(solo.request(client="bob"))
    solo.begin(1, solo.certificate(Kind.PREPARE, 1, batch.digest))
    assert [(type(vote), vote.slot) for vote in solo.messages(VOTES, to=3)] == [(Prepare, 1), (PrePrepare, 2)]


def test_a_leader_that_may_not_sign_stores_no_batch() -> None:
    solo = Solo(0)
    solo.signer.bar(key_of(0))
    solo.replica.submit(solo.request(), 0)
    assert solo.replica.take_output().writes == []


def test_a_restarted_leader_proposes_after_its_earlier_proposals() -> None:
    solo = Solo(0)
    solo.submit()
    solo.restart()
    solo.submit()
    assert voted(solo, PrePrepare) == [1, 2]


# -- proposals -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("flaw", ["from a backup", "earlier view", "later view", "view not begun", "below the bound"])
def test_a_proposal_counts_only_from_the_leader_of_the_begun_view_and_for_a_free_slot(flaw: str) -> None:
    solo = Solo()
    if flaw == "view not begun":
        solo.enter(1)
    else:
        solo.begin(1, checkpoint=solo.certificate(Kind.CHECKPOINT, 4) if flaw == "below the bound" else None)
    view, batch = {"earlier view": 0, "later view": 5}.get(flaw, 1), solo.batch()
    proposal = PrePrepare(0, view, 4, batch, solo.sign(1, Kind.PREPARE, view, 4, batch.digest))
    solo.receive(3 if flaw == "from a backup" else 1, proposal)
    assert (solo.messages(VOTES), solo.blamed) == ([], [])


def test_a_proposal_for_a_bound_slot_is_not_even_counted_as_a_vote() -> None:
    solo = Solo()
    batch = solo.batch()
    solo.begin(1, solo.certificate(Kind.PREPARE, 1, batch.digest))
    solo.propose(sized(solo, 1))
    solo.votes(Prepare, [1, 3], batch.digest)
    assert kinds(solo, to=3) == [Prepare, Commit]


@pytest.mark.parametrize(
    ("size", "pending_ms", "ahead_us", "is_accepted"),
    [
        (1, 0, 1_000_000, True),
        (1, 0, 1_000_001, False),
        (1, 0, -2_000_000, True),
        (1, 0, -2_000_001, False),
        (1280, 400, -2_600_000, True),
        (1280, 400, -2_600_001, False),
    ],
)
def test_a_batch_may_be_behind_by_the_skew_the_timeout_and_the_time_to_send_it_but_ahead_only_by_the_skew(
    size: int, pending_ms: int, ahead_us: int, is_accepted: bool
) -> None:
    solo = Solo()
    solo.submit(solo.request(payload_for(pending_ms), "bob"))
    solo.propose(replace(sized(solo, size), time_us=solo.wall_us + ahead_us))
    assert (voted(solo), solo.blamed) == ([1] * is_accepted, [])


@pytest.mark.parametrize(("last_size", "is_accepted"), [(0, True), (1, False)])
def test_a_batch_may_hold_twice_the_size_limit_of_a_request(last_size: int, is_accepted: bool) -> None:
    solo = Solo()
    sizes = (4096, 4096, last_size)
    solo.propose(solo.batch(*(solo.request(bytes(size), session=session) for session, size in enumerate(sizes))))
    assert (voted(solo), solo.blamed) == (([1], []) if is_accepted else ([], [0]))


@pytest.mark.parametrize(
    ("size", "fate", "slot", "is_accepted"),
    [
        (50, "open", 4, True),
        (51, "open", 4, False),
        (51, "open", 1, True),
        (51, "decided", 4, True),
        (51, "earlier view", 4, True),
        (51, "restarted", 4, False),
        (51, "first is next", 4, False),
    ],
)
def test_only_the_undecided_batches_of_this_view_count_towards_the_limit_on_accepted_bytes(
    size: int, fate: str, slot: int, is_accepted: bool
) -> None:
    solo = Solo(settings=dataclasses.replace(SETTINGS, undecided_bytes_max=100))
    solo.propose(sized(solo, 50), slot=2)
    batch = solo.propose(sized(solo, size), slot=3)
    if fate == "decided":
        solo.complete(batch.digest, slot=3)
    elif fate == "earlier view":
        solo.begin(1)
    elif fate == "restarted":
        solo.restart()
    elif fate == "first is next":
        solo.learn(count=1)
    solo.propose(slot=slot)
    assert voted(solo) == [2, 3] + [slot] * is_accepted


def test_the_limit_on_accepted_bytes_is_not_reached_by_bound_slots_whose_batch_is_missing() -> None:
    solo = Solo(settings=dataclasses.replace(SETTINGS, undecided_bytes_max=0))
    solo.begin(1, solo.certificate(Kind.PREPARE, 1))
    solo.propose(slot=2)
    assert voted(solo) == [1, 2]


@pytest.mark.parametrize(("slot", "at_once", "later"), [(8, [8], [8]), (9, [], [9]), (12, [], [12]), (13, [], [])])
def test_a_proposal_up_to_one_interval_beyond_the_window_is_held_until_the_window_moves(
    slot: int, at_once: list[int], later: list[int]
) -> None:
    solo = Solo()
    solo.propose(slot=slot)
    assert voted(solo) == at_once
    solo.stabilize(4)
    assert voted(solo) == later
    solo.stabilize(7)
    assert voted(solo) == later


def test_only_the_first_proposal_for_a_slot_is_held() -> None:
    solo = Solo()
    first = solo.propose(slot=9)
    solo.propose(slot=9)
    solo.stabilize(4)
    assert [vote.digest for vote in solo.messages(Prepare, to=3)] == [first.digest]


def test_held_proposals_may_fill_their_limit_exactly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(voting, "HELD_BYTES_MAX", 30)
    solo = Solo()
    for slot, size in ((9, 10), (10, 21), (11, 20)):
        solo.propose(sized(solo, size), slot)
    solo.stabilize(4)
    assert voted(solo) == [9, 11]


def test_a_held_proposal_of_an_earlier_view_does_not_block_its_slot() -> None:
    solo = Solo()
    solo.propose(slot=9)
    solo.begin(1)
    batch = solo.propose(slot=9)
    solo.stabilize(4)
    assert [(vote.view, vote.digest) for vote in solo.messages(Prepare, to=3)] == [(1, batch.digest)]


# -- the two rounds ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("slot", "at_once"), [(8, [8]), (9, []), (12, [])])
def test_a_quorum_of_prepares_gets_a_commit_without_the_batch_but_only_in_the_window(
    slot: int, at_once: list[int]
) -> None:
    solo = Solo()
    solo.votes(Prepare, [0, 1, 3], DIGEST, slot)
    assert voted(solo, Commit) == at_once
    solo.stabilize(4)
    assert voted(solo, Commit) == [slot]


def test_a_proposal_that_is_too_late_for_a_vote_still_counts_as_the_prepare_of_the_leader() -> None:
    solo = Solo()
    batch = solo.propose(solo.batch(time_us=0))
    solo.votes(Prepare, [1, 3], batch.digest)
    assert kinds(solo, to=3) == [Commit]


def test_prepares_that_arrive_before_the_proposal_count() -> None:
    solo = Solo()
    batch = solo.batch()
    solo.votes(Prepare, [1], batch.digest)
    solo.propose(batch)
    assert kinds(solo, to=3) == [Prepare, Commit]


def test_prepares_of_a_view_count_only_once_it_has_begun() -> None:
    solo = Solo()
    prepared = solo.certificate(Kind.PREPARE, 1)
    solo.enter(1)
    solo.votes(Prepare, [0, 1, 3], DIGEST)
    assert solo.messages(VOTES) == []
    solo.begin(1, prepared)
    assert kinds(solo, to=3) == [Prepare, Commit]


def test_a_server_counts_its_own_commit_only_when_the_prepared_certificate_is_synced() -> None:
    solo = Solo()
    batch = solo.propose()
    solo.is_syncing = False
    for kind in (Prepare, Commit):
        solo.votes(kind, [0, 1], batch.digest)
    assert solo.context.delivered_slot == 0
    solo.is_syncing = True
    solo.flush()
    assert solo.context.delivered_slot == 1


def test_a_commit_that_is_synced_after_its_epoch_has_ended_does_not_count_in_the_next() -> None:
    solo = Solo()
    solo.is_syncing = False
    solo.complete(DIGEST, slot=2)
    solo.hand_over(1)
    solo.is_syncing = True
    solo.flush()
    solo.votes(Commit, [0, 1], DIGEST, slot=2)
    assert solo.blamed == []


def test_a_proposal_for_a_slot_that_is_decided_already_delivers_it() -> None:
    solo = Solo()
    batch = solo.batch(solo.request())
    solo.votes(Commit, [0, 1, 3], batch.digest)
    solo.propose(batch)
    assert solo.context.delivered_slot == 1


def test_a_later_vote_for_another_batch_does_not_undo_a_decision() -> None:
    solo = Solo()
    batch = solo.batch()
    solo.votes(Commit, [0, 1, 3], batch.digest)
    solo.votes(Commit, [3], OTHER_DIGEST, view=1)
    solo.propose(batch)
    assert solo.context.delivered_slot == 1


def test_a_vote_of_an_earlier_view_neither_replaces_a_later_one_nor_conflicts_with_it() -> None:
    solo = Solo()
    batch = solo.propose()
    solo.votes(Commit, [0, 1], batch.digest, view=1)
    solo.votes(Commit, [0, 1], OTHER_DIGEST, view=0)
    solo.votes(Commit, [3], batch.digest, view=1)
    assert (solo.context.delivered_slot, solo.reported(Equivocated)) == (1, [])


def test_votes_for_another_batch_or_view_do_not_complete_a_quorum() -> None:
    solo = Solo()
    batch = solo.batch()
    solo.votes(Prepare, [1], OTHER_DIGEST)
    solo.votes(Prepare, [3], batch.digest, view=1)
    solo.propose(batch)
    assert kinds(solo, to=3) == [Prepare]


def test_a_certificate_prefers_the_signatures_that_need_no_further_verification() -> None:
    solo = Solo()
    batch = solo.batch()
    solo.votes(Prepare, [1, 3], batch.digest)
    solo.propose(batch)
    assert (voted(solo, Commit), solo.signer.verified) == ([1], 2)


def test_a_vote_with_a_bad_signature_is_reported_once_and_makes_room_for_a_valid_one() -> None:
    solo = Solo()
    batch = solo.propose()
    solo.receive(1, Prepare(0, 0, 1, batch.digest, b"bad"))
    solo.votes(Prepare, [1], batch.digest)
    assert (solo.blamed, voted(solo, Commit)) == ([1], [1])


@pytest.mark.parametrize("is_first_forged", [False, True])
def test_two_conflicting_votes_prove_nothing_unless_both_are_signed(is_first_forged: bool) -> None:
    solo = Solo()
    votes = [Commit(0, 0, 1, DIGEST, solo.sign(1, Kind.COMMIT, 0, 1, DIGEST)), Commit(0, 0, 1, OTHER_DIGEST, b"bad")]
    for vote in reversed(votes) if is_first_forged else votes:
        solo.receive(1, vote)
    assert (solo.reported(Equivocated), solo.blamed) == ([], [1])


@pytest.mark.parametrize(("last_slot", "expected"), [(1, [1]), (2, [1, 2]), (3, [1, 2])])
def test_a_server_votes_for_no_bound_slot_beyond_the_end_of_its_epoch(last_slot: int, expected: list[int]) -> None:
    solo = Solo()
    solo.learn(solo.batch(), solo.batch(solo.order(Reconfigure(solo.first.successor()))))
    solo.begin(1, solo.certificate(Kind.PREPARE, last_slot))
    assert voted(solo) == expected


# -- repetition ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("extra_ms", "expected"), [(0, [100, 200, 300, 500, 800, 1100]), (400, [100, 400, 900])], ids=["small", "large"]
)
def test_a_vote_is_repeated_for_a_peer_that_lacks_the_slot_with_pauses_that_double_up_to_a_quarter_timeout(
    extra_ms: int, expected: list[int]
) -> None:
    solo = Solo()
    solo.run(100, 100)
    solo.propose(solo.batch(solo.request(payload_for(extra_ms))))
    solo.prompt(3, 1000)
    assert solo.times(Prepare, to=3) == expected
    assert solo.times(Prepare, to=1) == [100]


def test_the_pauses_between_repetitions_follow_a_longer_timeout() -> None:
    solo = Solo(settings=dataclasses.replace(SETTINGS, election_ms=2000))
    solo.propose()
    solo.prompt(3, 1800)
    assert solo.times(Prepare, to=3) == [0, 100, 200, 400, 800, 1300, 1800]


@pytest.mark.parametrize("status", [{"delivered_slot": 1}, {"stable_slot": 1}, {"view": 1}, {"has_begun": False}])
def test_no_vote_is_repeated_for_a_peer_that_has_no_use_for_it(status: dict[str, Any]) -> None:
    solo = Solo()
    solo.propose()
    solo.prompt(3, 300, **status)
    assert voted(solo) == [1]


@pytest.mark.parametrize("fate", ["delivered", "left view"])
def test_no_vote_is_repeated_for_a_slot_that_can_be_fetched_or_from_an_earlier_view(fate: str) -> None:
    solo = Solo()
    batch = solo.propose()
    if fate == "delivered":
        solo.complete(batch.digest)
    else:
        solo.begin(1)
    solo.prompt(3, 300)
    assert voted(solo) == [1]


def test_the_pauses_start_again_in_a_new_view() -> None:
    solo = Solo()
    batch = solo.propose()
    solo.prompt(3, 400)
    solo.begin(1, solo.certificate(Kind.PREPARE, 1, batch.digest))
    solo.sent.clear()
    solo.prompt(3, 100)
    assert solo.times(Prepare, to=3) == [500]


@pytest.mark.parametrize(("can_sign", "expected"), [(True, [Prepare, Commit]), (False, [])])
def test_a_restarted_server_repeats_both_votes_after_a_heartbeat_if_it_may_still_sign(
    can_sign: bool, expected: list[type]
) -> None:
    solo = Solo()
    solo.votes(Prepare, [1], solo.propose().digest)
    solo.now_ms = 1000
    if not can_sign:
        solo.signer.bar(key_of(2))
    solo.restart()
    solo.sent.clear()
    solo.hear(3)
    solo.prompt(3, 100)
    assert (kinds(solo, to=3), solo.times(VOTES)) == (expected, [1100] * len(expected))


def test_a_restarted_server_does_not_sign_the_votes_of_an_earlier_view_for_the_current_one() -> None:
    solo = Solo()
    solo.votes(Prepare, [1], solo.propose().digest)
    solo.begin(1)
    solo.restart()
    solo.sent.clear()
    solo.prompt(3, 300)
    assert solo.messages(VOTES) == []


# -- passive servers -----------------------------------------------------------------------------------------------


def test_a_passive_server_gets_the_votes_for_a_slot_only_when_it_stalls() -> None:
    solo = Solo(2, REBFT)
    solo.run(100, 100)
    solo.votes(Prepare, [1], solo.propose(solo.batch(passive=(3,))).digest)
    solo.prompt(3, 200)
    solo.run(90)
    assert (kinds(solo, to=3), solo.times(VOTES, to=3)) == ([Prepare, Commit], [350, 350])


def test_a_decided_slot_that_waits_for_its_predecessor_does_not_stall() -> None:
    solo = Solo(2, REBFT)
    solo.complete(solo.propose(solo.batch(passive=(3,)), slot=2).digest, slot=2)
    solo.run(300, 50)
    assert kinds(solo, to=3) == []


@pytest.mark.parametrize("cause", ["bound", "restarted"])
def test_after_a_view_change_or_a_restart_the_votes_for_an_open_slot_go_to_all(cause: str) -> None:
    solo = Solo(2, REBFT)
    batch = solo.propose(solo.batch(passive=(3,)))
    if cause == "bound":
        solo.begin(1, solo.certificate(Kind.PREPARE, 1, batch.digest))
    else:
        solo.restart()
    solo.votes(Prepare, [0, 1], batch.digest)
    assert solo.receivers(Commit) == [0, 1, 3]


def test_the_votes_for_a_bound_slot_go_to_all_even_if_its_batch_arrives_later() -> None:
    solo = Solo(2, REBFT)
    batch = solo.batch(passive=(3,))
    solo.begin(1, solo.certificate(Kind.PREPARE, 2, batch.digest))
    solo.receive(0, solo.decided(2, batch, view=0))
    solo.votes(Prepare, [0, 1], batch.digest, slot=2)
    assert solo.receivers(Commit) == [0, 1, 3]


def test_a_passive_server_that_is_drawn_into_a_slot_votes_to_all() -> None:
    solo = Solo(5, membership_of([1] * 7, 2, rules=REBFT.rules))
    solo.propose(solo.batch(passive=(5, 6)))
    assert solo.receivers(Prepare) == [0, 1, 2, 3, 4, 6]


@pytest.mark.parametrize(
    ("step", "is_passive"),
    [("none", True), ("accept", False), ("prepare", False), ("enter", False), ("deliver", False)],
)
def test_a_server_is_passive_until_it_votes_enters_a_view_or_delivers_a_batch_that_involves_it(
    step: str, is_passive: bool
) -> None:
    solo = Solo(3, REBFT)
    solo.learn(solo.batch(passive=(3,)))
    steps = {
        "none": solo.flush,
        "accept": lambda: solo.propose(slot=2),
        "prepare": lambda: solo.votes(Prepare, [0, 1, 2], DIGEST, slot=2),
        "enter": lambda: solo.enter(1),
        "deliver": lambda: solo.learn(count=1),
    }
    steps[step]()
    assert solo.context.is_passive == is_passive


@pytest.mark.parametrize("vote", ["accept", "prepare", "accept and restart"])
def test_delivering_a_slot_on_which_it_has_voted_does_not_make_a_server_passive(vote: str) -> None:
    solo = Solo(3, REBFT)
    batch = solo.batch(passive=(3,))
    if vote == "prepare":
        solo.votes(Prepare, [0, 1, 2], batch.digest)
    else:
        solo.propose(batch)
    if "restart" in vote:
        solo.restart()
    solo.learn(batch)
    assert not solo.context.is_passive


# -- delivery ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("way", ["proof", "adoption", "proof of an earlier epoch"])
def test_filling_a_gap_ends_the_wait_for_its_request_and_delivers_the_decided_slots_behind_it(way: str) -> None:
    solo = Solo()
    first = solo.decided(1, solo.batch(solo.submit(), solo.order(Reconfigure(solo.first.successor()))))
    if way == "proof of an earlier epoch":
        solo.hand_over(1)
    else:
        first = solo.decided(1, solo.batch(*solo.replica.pending))
    solo.receive(0, solo.decided(2))
    assert solo.context.delivered_slot == 0
    if way == "adoption":
        solo.replica.adopt(1, first.batch.head, b"")
    else:
        solo.receive(0, first)
    assert (solo.context.delivered_slot, solo.replica.pending) == (2, [])


@pytest.mark.parametrize("way", ["in the window", "beyond the window", "behind a checkpoint", "empty"])
def test_a_slot_that_was_learned_without_a_proposal_survives_a_restart(way: str) -> None:
    solo = Solo()
    if way == "behind a checkpoint":
        solo.stabilize(4)
    if way == "empty":
        solo.begin(1, solo.certificate(Kind.PREPARE, 2))
        solo.complete(solo.messages(Prepare)[0].digest)
    else:
        solo.learn(count=13 if way == "beyond the window" else 1)
    before = solo.reported(Delivery)
    solo.events.clear()
    solo.restart()
    assert solo.reported(Delivery) == before != []


def test_a_batch_is_written_only_once() -> None:
    solo = Solo()
    batch = solo.propose()
    solo.replica.receive(0, solo.decided(1, batch), 0)
    writes = solo.replica.take_output().writes
    assert solo.context.delivered_slot == 1
    assert records.put(records.BATCH, 1, batch, batch.digest) not in writes


@pytest.mark.parametrize(("epoch", "slot"), [(0, 1), (0, 14), (1, 2), (1, 3)])
def test_a_proof_that_is_of_no_use_yet_or_any_more_is_not_even_verified(epoch: int, slot: int) -> None:
    solo = Solo()
    solo.learn(count=1)
    useless = replace(solo.decided(slot), epoch=epoch, batch=sized(solo, 1))
    solo.receive(0, useless)
    assert (solo.context.delivered_slot, solo.blamed) == (1, [])


def test_a_proof_of_the_next_epoch_waits_for_the_handover() -> None:
    solo = Solo()
    solo.learn(solo.batch(solo.order(Reconfigure(solo.first.successor()))))
    solo.receive(0, replace(solo.decided(2), epoch=1))
    assert (solo.context.delivered_slot, solo.blamed) == (1, [])


@pytest.mark.parametrize("is_decided", [False, True])
def test_a_fetched_batch_is_kept_only_if_it_is_the_decided_one(is_decided: bool) -> None:
    solo = Solo()
    solo.votes(Commit, [0, 1, 3] if is_decided else [0], DIGEST)
    solo.hear(0, delivered_slot=1)
    solo.run(100, 50)
    solo.receive(3, Fetched(1, batch=(other := solo.batch())))
    solo.receive(3, Fetch(1, other.digest))
    assert solo.messages(Fetched) == [Fetched(1)]
