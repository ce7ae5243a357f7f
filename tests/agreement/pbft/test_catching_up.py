"""When a server fetches slots, whom it asks, when it jumps over them, and what its peers answer (P9)."""

import dataclasses

import pytest

from agreement.pbft.messages import AgreementState, Commit, Decided, Fetch, Fetched, Reconfigure
from agreement.pbft.output import SlotsSkipped
from tests.agreement.pbft.fake_signer import membership_of
from tests.agreement.pbft.lockstep import REBFT
from tests.agreement.pbft.solo import DIGEST, SETTINGS, Solo, payload_for

KIB = 1024
FAST_LINKS = dataclasses.replace(SETTINGS, timely_bytes=2**40)
"""No batch is large enough to earn extra time."""


def fetches(solo: Solo) -> list[tuple[int, int]]:
    """Return the time and the receiver of each request."""
    return list(zip(solo.times(Fetch), solo.receivers(Fetch), strict=True))


def decisions(solo: Solo, count: int, size: int = 0) -> tuple[Decided, ...]:
    """Return the proofs of the next slots. Each is empty, or takes up exactly `size` bytes of the log."""
    batch, first = solo.batch(), solo.context.delivered_slot + 1
    if size:
        probe = Solo()
        probe.learn(probe.batch(probe.request(b"")))
        batch = solo.batch(solo.request(bytes(size - probe.context.history.bytes_after(0))))
    return tuple(solo.decided(slot, batch) for slot in range(first, first + count))


def passive() -> Solo:
    """Return a passive server that has adopted slot 1, at 100 ms."""
    solo = Solo(3, REBFT)
    solo.replica.adopt(1, solo.batch(passive=(3,)).head, b"")
    solo.run(100, 50)
    return solo


def behind(slot: int = 4) -> tuple[Solo, AgreementState]:
    """Return a server that knows a stable checkpoint but none of its slots, and the state at that checkpoint."""
    solo = Solo(settings=FAST_LINKS)
    state = AgreementState(solo.first, slot=slot, sessions=(("alice", 0, 5, DIGEST),))
    solo.stabilize(slot, state.digest)
    return solo, state


def refuse(solo: Solo, duration_ms: int, peers: tuple[int, ...] = (0, 1, 3)) -> None:
    """Let time pass, while these peers answer every request with nothing."""
    for _ in range(duration_ms // 50):
        count = len(solo.sent)
        solo.run(50, 50)
        for _, peer, fetch in solo.sent[count:]:
            if isinstance(fetch, Fetch) and peer in peers:
                solo.receive(peer, Fetched(fetch.slot))


def asks_for_state(solo: Solo) -> bool:
    return any(fetch.wants_state for fetch in solo.messages(Fetch))


# -- when to ask ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("sign", ["claim", "later decision", "stable checkpoint"])
def test_a_heartbeat_after_the_sign_of_a_missed_slot_the_peers_are_asked_in_turn(sign: str) -> None:
    solo = Solo()
    solo.run(200, 50)
    if sign == "claim":
        solo.hear(0, delivered_slot=1)
    elif sign == "later decision":
        solo.receive(0, solo.decided(2))
    else:
        solo.stabilize(4)
    solo.run(900)
    assert fetches(solo) == [(300, 3), (550, 0), (800, 1), (1050, 3)]
    assert set(solo.messages(Fetch)) == {Fetch(1, b"", wants_state=False)}


def test_a_server_that_has_every_known_decision_asks_nobody() -> None:
    solo = Solo()
    solo.learn(count=4)
    solo.stabilize(4)
    solo.propose(slot=5)
    solo.hear([0, 1, 3], delivered_slot=4, executed_slot=4)
    solo.run(500, 50)
    assert fetches(solo) == []


def test_a_decision_beyond_the_end_of_the_epoch_is_no_missed_slot() -> None:
    solo = Solo()
    solo.receive(0, solo.decided(2))
    solo.learn(solo.batch(solo.order(Reconfigure(solo.first.successor()))))
    solo.run(500, 50)
    assert (solo.context.delivered_slot, fetches(solo)) == (1, [])


def test_a_delivery_restarts_the_wait() -> None:
    solo = Solo()
    solo.hear(0, delivered_slot=9)
    solo.run(50)
    solo.learn(count=1)
    solo.run(200)
    assert fetches(solo) == [(150, 3)]


@pytest.mark.parametrize(("count", "expected_ms"), [(1, 100), (63, 100), (64, 150)])
def test_behind_a_stable_checkpoint_only_a_full_answer_of_slots_restarts_the_wait(count: int, expected_ms: int) -> None:
    solo, _ = behind(100)
    solo.run(50)
    solo.learn(count=count)
    solo.run(100)
    assert solo.times(Fetch) == [expected_ms]


def test_reaching_the_stable_checkpoint_restarts_the_wait() -> None:
    solo, _ = behind(4)
    solo.hear(0, delivered_slot=9)
    solo.run(50)
    solo.learn(count=4)
    solo.run(100)
    assert solo.times(Fetch) == [150]


@pytest.mark.parametrize(
    ("pending_ms", "last_ms", "expected"), [(400, 0, [300, 750]), (0, 400, [500, 1150]), (600, 100, [400, 950])]
)
def test_the_waits_are_longer_while_a_large_batch_may_be_in_transit(
    pending_ms: int, last_ms: int, expected: list[int]
) -> None:
    solo = Solo()
    solo.learn(solo.batch(solo.request(payload_for(last_ms))))
    solo.submit(solo.request(payload_for(pending_ms)))
    solo.hear(0, delivered_slot=2)
    solo.run(1150, 50)
    assert solo.times(Fetch) == expected


@pytest.mark.parametrize(
    ("executors", "is_decided", "expected_ms"),
    [([], False, 5100), ([0], False, 5100), ([0, 1], False, 450), ([], True, 450)],
)
def test_a_passive_server_waits_for_a_stall_once_the_slot_is_surely_decided_and_otherwise_much_longer(
    executors: list[int], is_decided: bool, expected_ms: int
) -> None:
    solo = passive()
    solo.hear([0, 1, 2], delivered_slot=2, executed_slot=1)
    solo.run(100, 50)
    solo.hear(executors, delivered_slot=2, executed_slot=2)
    if is_decided:
        solo.receive(0, solo.decided(3))
    solo.run(expected_ms - solo.now_ms, 50)
    assert solo.times(Fetch) == [expected_ms]


def test_a_passive_server_also_allows_for_a_large_batch() -> None:
    solo = passive()
    solo.submit(solo.request(payload_for(400)))
    solo.stabilize(4)
    solo.run(500, 50)
    assert solo.times(Fetch) == [550]


# -- answers -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("peer", "slot", "next_ms"), [(0, 1, 450), (3, 1, 600), (0, 2, 600), (1, 1, 600)])
def test_only_a_refusal_by_the_peer_that_was_asked_last_brings_the_next_request_forward(
    peer: int, slot: int, next_ms: int
) -> None:
    solo = Solo()
    solo.hear(0, delivered_slot=1)
    solo.run(400)
    solo.receive(peer, Fetched(slot))
    solo.run(200)
    assert fetches(solo) == [(100, 3), (350, 0), (next_ms, 1)]


def test_a_peer_can_answer_a_request_only_once() -> None:
    solo, _ = behind()
    solo.run(100, 50)
    solo.receive(3, Fetched(1))
    solo.receive(3, Fetched(1, decisions(solo, 1)))
    assert solo.context.delivered_slot == 0


@pytest.mark.parametrize(
    ("count", "size", "next_peer"), [(64, 0, 3), (63, 0, 1), (1, 512 * KIB, 3), (1, 512 * KIB - 1, 1)]
)
def test_a_peer_is_asked_again_at_once_after_a_full_answer_and_the_next_peer_after_a_short_one(
    count: int, size: int, next_peer: int
) -> None:
    solo, _ = behind(100)
    solo.learn(count=2)
    solo.run(350, 50)
    solo.receive(3, Fetched(3, decisions(solo, count, size)))
    assert fetches(solo) == [(100, 3), (350, 0), (350, next_peer)]
    assert solo.messages(Fetch)[-1].slot == 3 + count


@pytest.mark.parametrize(("has_gap", "next_ms"), [(False, 200), (True, 100)])
def test_after_a_short_answer_the_next_request_waits_unless_a_later_slot_is_surely_decided(
    has_gap: bool, next_ms: int
) -> None:
    solo, _ = behind(4)
    solo.hear(0, delivered_slot=9)
    solo.run(100, 50)
    if has_gap:
        solo.receive(0, solo.decided(6))
    solo.receive(3, Fetched(1, decisions(solo, 4)))
    solo.run(100, 50)
    assert fetches(solo) == [(100, 3), (next_ms, 0)]


def test_a_batch_for_a_slot_about_which_nothing_is_known_is_ignored() -> None:
    solo = Solo()
    solo.hear(0, delivered_slot=1)
    solo.run(100, 50)
    solo.receive(3, Fetched(1, batch=solo.batch()))
    assert solo.context.delivered_slot == 0


# -- jumping over slots --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("refusing", "is_asked"), [((), False), ((0,), False), ((0, 3), True), ((0, 1, 3), True)])
def test_the_state_is_asked_for_once_all_peers_were_asked_and_a_quorum_lacks_the_slot(
    refusing: tuple[int, ...], is_asked: bool
) -> None:
    solo, state = behind()
    refuse(solo, 900, refusing)
    slots, checkpoint = Fetch(1), Fetch(4, state.digest, wants_state=True)
    assert solo.messages(Fetch)[:4] == [slots, slots, slots, checkpoint if is_asked else slots]


def test_refusals_from_before_the_checkpoint_was_stable_do_not_count() -> None:
    solo = Solo()
    solo.hear(0, delivered_slot=1)
    refuse(solo, 400)
    solo.stabilize(4)
    refuse(solo, 1200, peers=())
    assert not asks_for_state(solo)


def test_a_refusal_no_longer_counts_once_the_peer_has_supplied_a_slot() -> None:
    solo, _ = behind()
    refuse(solo, 600, peers=(3,))
    assert solo.receivers(Fetch) == [3, 0, 1]
    solo.run(50, 50)
    solo.receive(3, Fetched(1, decisions(solo, 1)))
    refuse(solo, 900, peers=(0,))
    assert solo.context.delivered_slot == 1
    assert not asks_for_state(solo)


def test_a_full_answer_voids_the_earlier_refusals_at_once() -> None:
    solo, _ = behind(100)
    refuse(solo, 400, peers=(0, 1))
    assert solo.receivers(Fetch) == [3, 0, 1]
    for count in (64, 1):
        solo.receive(3, Fetched(solo.context.delivered_slot + 1, decisions(solo, count)))
    assert solo.messages(Fetch)[-1] == Fetch(66)


def test_a_late_refusal_of_a_slot_that_has_arrived_since_does_not_count() -> None:
    solo, _ = behind(1)
    solo.run(600, 50)
    solo.learn(count=1)
    solo.run(0)
    solo.stabilize(8)
    solo.run(100, 50)
    solo.receive([0, 1], Fetched(1))
    solo.run(1000, 50)
    assert not asks_for_state(solo)


def test_a_jump_drops_the_requests_that_it_covers_and_delivers_the_decided_slots_behind_it() -> None:
    solo, state = behind()
    solo.submit(solo.request(number=5))
    kept = solo.submit(solo.request(client="bob"))
    solo.receive(0, solo.decided(5))
    refuse(solo, 200)
    solo.run(50, 50)
    solo.receive(solo.receivers(Fetch)[-1], Fetched(4, state=state))
    assert solo.reported(SlotsSkipped) == [SlotsSkipped(state)]
    assert (solo.context.delivered_slot, solo.replica.pending) == (5, [kept])


def test_the_state_is_ignored_if_the_slots_have_arrived_in_the_meantime() -> None:
    solo, state = behind()
    refuse(solo, 200)
    solo.run(50, 50)
    assert asks_for_state(solo)
    solo.learn(count=4)
    solo.receive(solo.receivers(Fetch)[-1], Fetched(4, state=state))
    assert solo.reported(SlotsSkipped) == []


def test_after_a_jump_all_peers_are_asked_again_before_the_next_jump() -> None:
    solo, state = behind()
    refuse(solo, 200)
    solo.run(50, 50)
    solo.stabilize(8)
    solo.receive(solo.receivers(Fetch)[-1], Fetched(4, state=state))
    solo.run(1000, 50)
    assert solo.messages(Fetch)[4:7] == [Fetch(5)] * 3


def test_a_server_jumps_to_the_state_in_a_handover_without_asking_for_it() -> None:
    solo = Solo()
    solo.hand_over(3)
    handover = solo.hand_over(7)
    refuse(solo, 300)
    assert solo.reported(SlotsSkipped) == [SlotsSkipped(handover.state)]
    assert solo.messages(Fetch) == [Fetch(1)] * 3


def test_a_server_without_peers_asks_nobody() -> None:
    solo = Solo(0, membership_of([1, 1], f=0))
    solo.hand_over(7, servers=solo.first.servers[:1])
    solo.run(300, 50)
    assert fetches(solo) == []


# -- supplying -----------------------------------------------------------------------------------------------------


def supplier(count: int, size: int = 0) -> Solo:
    solo = Solo(settings=FAST_LINKS)
    for decided in decisions(solo, count, size):
        solo.receive(0, decided)
    return solo


@pytest.mark.parametrize(
    ("count", "size", "expected"),
    [(3, 0, 2), (70, 0, 64), (5, 512 * KIB, 2), (5, 512 * KIB + 1, 1), (3, 1100 * KIB, 1)],
)
def test_an_answer_has_at_most_64_slots_and_1_mib_unless_it_is_a_single_slot(
    count: int, size: int, expected: int
) -> None:
    solo = supplier(count, size)
    solo.receive(3, Fetch(2))
    [answer] = solo.messages(Fetched, to=3)
    assert [one.certificate.slot for one in answer.decisions] == list(range(2, 2 + expected))


def test_an_answer_ends_before_an_adopted_slot() -> None:
    solo = supplier(1)
    solo.replica.adopt(2, solo.batch().head, b"")
    solo.learn(count=1)
    solo.receive(3, Fetch(1))
    assert [len(answer.decisions) for answer in solo.messages(Fetched)] == [1]


def test_an_accepted_batch_is_supplied_by_its_digest_until_its_proof_can_be() -> None:
    solo = Solo()
    batch = solo.propose()
    solo.receive(3, Fetch(1, DIGEST))
    solo.receive(3, Fetch(1, batch.digest))
    solo.votes(Commit, [0, 1, 3], batch.digest)
    solo.receive(3, Fetch(1, batch.digest))
    assert solo.messages(Fetched) == [Fetched(1), Fetched(1, batch=batch), Fetched(1, (solo.decided(1, batch),))]


@pytest.mark.parametrize(
    ("size", "answers"),
    [
        (0, [16, 16, 16]),
        (1024 * KIB, [4, 4, 4]),
        (1024 * KIB - 1, [5, 4, 4]),
        (3000 * KIB, [2, 1, 2]),
        (9000 * KIB, [1, 0, 1]),
    ],
)
def test_a_peer_is_sent_4_mib_or_16_answers_per_heartbeat_and_pays_off_an_overdraft(
    size: int, answers: list[int]
) -> None:
    solo = supplier(1, size)
    solo.run(0)
    for now_ms in (0, 100, 200):
        solo.run(now_ms - solo.now_ms, 100)
        solo.receive([3] * 20, Fetch(1))
    assert [solo.times(Fetched).count(now_ms) for now_ms in (0, 100, 200)] == answers


def test_a_batch_without_a_proof_counts_towards_the_budget() -> None:
    solo = Solo(settings=FAST_LINKS)
    solo.receive(0, decided := solo.decided(2, solo.batch(solo.request(bytes(1024 * KIB)))))
    solo.receive([3] * 20, Fetch(2, decided.batch.digest))
    assert solo.messages(Fetched) == [Fetched(2, batch=decided.batch)] * 4


def test_only_the_newest_request_beyond_the_budget_is_answered_at_the_next_heartbeat() -> None:
    solo = Solo()
    solo.run(0)
    for slot in range(1, 21):
        solo.receive(3, Fetch(slot))
    solo.sent.clear()
    solo.receive(1, Fetch(1))
    solo.run(300, 50)
    assert [one for one in solo.sent if isinstance(one.message, Fetched)] == [(0, 1, Fetched(1)), (100, 3, Fetched(20))]
