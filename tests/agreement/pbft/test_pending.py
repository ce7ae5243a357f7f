"""When a pending request is passed on (B4), how long it may wait (P7), and when the leader proposes it."""

import pytest

from agreement.pbft.context import Settings
from agreement.pbft.membership import Client
from agreement.pbft.messages import AgreementState, Command, Forward, PrePrepare
from agreement.pbft.pending import Pending
from tests.agreement.pbft.fake_signer import key_of
from tests.agreement.pbft.solo import DIGEST, Solo, payload_for

LEADER, OTHER_BACKUP = 0, 3


def started(own: int = 2) -> Solo:
    """Return a replica whose clocks are at 100 ms."""
    solo = Solo(own)
    solo.run(100, 50)
    return solo


def proposed_sessions(solo: Solo) -> list[list[int]]:
    batches = {one.slot: one.batch for one in solo.messages(PrePrepare)}
    return [[request.session for request in batch.requests] for batch in batches.values()]


# -- passing requests on -------------------------------------------------------------------------------------------


def test_a_request_goes_to_the_leader_at_once_and_to_all_with_pauses_that_double_up_to_four_timeouts() -> None:
    solo = started()
    solo.submit(solo.request(number=0))
    solo.run(12_000, 100)
    assert solo.times(Forward, to=OTHER_BACKUP) == [600, 1600, 3600, 7600, 11_600]
    assert solo.times(Forward, to=LEADER) == [100, 600, 1600, 3600, 7600, 11_600]


@pytest.mark.parametrize(
    ("client", "replier", "to_leader_ms", "to_all_ms"),
    [
        pytest.param("alice", 2, 100, 1500, id="the replier"),
        pytest.param("alice", 3, 800, 1500, id="another backup"),
        pytest.param("operator", 3, 100, 800, id="a command"),
    ],
)
def test_a_large_request_is_passed_on_later(client: str, replier: int, to_leader_ms: int, to_all_ms: int) -> None:
    solo, command = started(), Command(b"") if client == "operator" else None
    solo.submit(solo.request(payload_for(400), client, replier=replier, command=command))
    solo.run(1500, 50)
    assert solo.times(Forward, to=LEADER) == [to_leader_ms, to_all_ms]
    assert solo.times(Forward, to=OTHER_BACKUP) == [to_all_ms]


@pytest.mark.parametrize(
    ("payload", "can_propose", "is_broadcast"),
    [(payload_for(100), True, False), (payload_for(100), False, True), (b"small", True, True)],
    ids=["large", "large, without a key", "small"],
)
def test_the_leader_broadcasts_a_late_request_unless_it_is_large_and_in_its_proposal(
    payload: bytes, can_propose: bool, is_broadcast: bool
) -> None:
    solo = started(LEADER)
    if not can_propose:
        solo.signer.bar(key_of(LEADER))
    solo.submit(solo.request(payload))
    solo.run(1200, 100)
    assert solo.receivers(Forward) == [1, 2, 3] * is_broadcast


@pytest.mark.parametrize(("number", "is_forwarded"), [(4, False), (5, False), (6, True)])
def test_a_request_is_not_forwarded_if_the_leader_has_proposed_it_or_a_later_one(
    number: int, is_forwarded: bool
) -> None:
    solo = started()
    solo.propose(solo.batch(solo.request(number=5)))
    solo.submit(solo.request(number=number))
    assert solo.receivers(Forward) == [LEADER] * is_forwarded


def test_a_new_leader_is_sent_the_requests_that_the_former_one_had_proposed() -> None:
    solo = started()
    solo.submit(solo.propose().requests[0])
    solo.begin(1)
    assert solo.receivers(Forward) == [1]


def test_only_the_newest_replacement_is_forwarded_half_a_timeout_after_the_first() -> None:
    solo = started()
    solo.submit()
    solo.run(600, 50)
    solo.sent.clear()
    solo.submit()
    solo.run(200, 50)
    newest = solo.submit()
    solo.run(600, 50)
    assert solo.times(Forward) == [1200]
    assert solo.messages(Forward, to=LEADER) == [Forward(0, newest)]


def test_a_broadcast_makes_the_postponed_forward_of_a_replacement_unnecessary() -> None:
    solo = started()
    solo.submit()
    solo.run(200, 50)
    solo.submit()
    solo.run(1000, 50)
    assert solo.times(Forward, to=LEADER) == [100, 600]


def test_while_the_view_timer_is_paused_only_commands_are_broadcast() -> None:
    solo = started()
    solo.stabilize(4)
    solo.submit()
    command = solo.submit(solo.order(Command(b"")))
    solo.run(600, 100)
    assert solo.messages(Forward, to=OTHER_BACKUP) == [Forward(0, command)]


def test_a_request_that_earns_a_single_millisecond_counts_as_large() -> None:
    solo = Solo(settings=Settings(election_ms=100, timely_bytes=6400))
    solo.submit(solo.request(bytes(100)))
    assert solo.messages(Forward) == []


def test_a_repeated_request_is_neither_verified_nor_passed_on_again() -> None:
    solo = started()
    solo.submit(solo.request(number=5))
    solo.run(600, 50)
    solo.sent.clear()
    verified = solo.signer.verified
    solo.submit(solo.request(b"other", number=5))
    solo.run(600, 50)
    assert (solo.signer.verified, solo.messages(Forward)) == (verified, [])


# -- the wait for delivery -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(("size", "extra_ms"), [(2**16 - 1, 0), (2**16, 15), (2**22, 1000), (2**23, 2000)])
def test_by_default_a_request_is_large_from_64_kib_on_and_earns_a_second_for_4_mib(size: int, extra_ms: int) -> None:
    assert Pending(Solo(settings=Settings()).context).transfer_ms(size) == extra_ms


@pytest.mark.parametrize(
    ("large", "expected_ms"),
    [
        ([], 1100),
        ([(0, 200)], 1300),
        ([(0, 200), (1, 400)], 1700),
        ([(0, 200), (0, 400)], 1500),
        ([(0, 400), (0, 200)], 1500),
    ],
)
@pytest.mark.parametrize("is_first", [False, True])
def test_a_request_may_wait_longer_by_the_largest_request_of_each_session(
    large: list[tuple[int, int]], expected_ms: int, is_first: bool
) -> None:
    solo = started()
    small = [solo.request(client="bob")]
    others = [solo.request(payload_for(extra_ms), session=session) for session, extra_ms in large]
    for request in small + others if is_first else others + small:
        solo.submit(request)
    solo.learn(solo.batch(*{one.session: one for one in others}.values()))
    solo.run(1700, 50)
    assert solo.asked_for_view_ms() == expected_ms


@pytest.mark.parametrize(("fate", "expected_ms"), [("open", 1500), ("delivered", 1100), ("delivered first", 1100)])
def test_a_large_proposal_extends_new_waits_until_it_is_delivered(fate: str, expected_ms: int) -> None:
    solo = started()
    batch = solo.batch(solo.request(payload_for(400)))
    if fate == "delivered first":
        solo.learn(batch)
    solo.propose(batch)
    if fate == "delivered":
        solo.complete(batch.digest)
    solo.submit(solo.request(client="bob"))
    solo.run(1500, 50)
    assert solo.asked_for_view_ms() == expected_ms


def test_a_new_leader_gets_the_whole_timeout_but_no_time_for_the_proposals_of_the_former_one() -> None:
    solo = started()
    solo.submit(solo.request(client="bob"))
    solo.propose(solo.batch(solo.request(payload_for(400))))
    solo.run(400, 100)
    solo.begin(1)
    solo.run(2500, 100)
    assert solo.asked_for_view_ms(2) == 2500


@pytest.mark.parametrize(("delivered", "expected_ms"), [(4, 1100), (5, 1500), (6, 1500), (7, None), (8, None)])
def test_the_wait_of_a_session_restarts_only_if_a_request_that_it_has_waited_for_is_delivered(
    delivered: int, expected_ms: int | None
) -> None:
    solo = started()
    solo.submit(solo.request(number=5))
    solo.submit(solo.request(number=7))
    solo.run(400, 50)
    solo.learn(solo.batch(solo.request(number=delivered)))
    solo.run(1100, 50)
    assert solo.asked_for_view_ms() == expected_ms


def test_a_new_epoch_drops_only_the_requests_that_it_makes_invalid() -> None:
    solo = started()
    solo.submit(solo.request(client="alice"))
    kept = solo.submit(solo.request(client="bob"))
    solo.sent.clear()
    solo.hand_over(1, clients=(Client("bob", key_of("bob")),))
    assert solo.replica.pending == [kept]
    assert solo.messages(Forward) == [Forward(1, kept)]


def test_a_jump_keeps_the_extra_time_only_of_the_requests_that_remain_pending() -> None:
    solo = started()
    pending = Pending(solo.context)
    for session, extra_ms in enumerate((200, 400)):
        pending.add(solo.request(payload_for(extra_ms), session=session, number=5))
    solo.context.history.skip_to(AgreementState(solo.first, slot=4, sessions=(("alice", 0, 5, DIGEST),)))
    pending.drop_obsolete()
    assert pending.extra_ms == 400


# -- batching ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("sizes", "batches"),
    [([4096, 4096, 0], [[0, 1, 2]]), ([4096, 4096, 1], [[0, 1], [2]]), ([4096, 4000, 97, 96], [[0, 1, 3], [2]])],
)
def test_a_batch_takes_the_oldest_requests_that_fit_into_twice_the_size_limit(
    sizes: list[int], batches: list[list[int]]
) -> None:
    solo = started(LEADER)
    for session, size in enumerate(sizes):
        solo.replica.submit(solo.request(bytes(size), session=session), solo.now_ms)
    solo.flush()
    assert proposed_sessions(solo) == batches


def test_a_session_whose_request_was_proposed_goes_to_the_end_of_the_queue() -> None:
    solo = started(LEADER)
    for session in (0, 1, 2, 0):
        solo.submit(solo.request(session=session))
    solo.complete(solo.messages(PrePrepare)[0].batch.digest)
    assert proposed_sessions(solo) == [[0], [1], [2, 0]]
