"""What waste costs a server's session and a leader (B3)."""

from collections.abc import Callable, Mapping
from typing import Any

import pytest

from agreement.pbft.messages import Command, Kind, PrePrepare, Request
from agreement.pbft.pacing import Pacing
from agreement.pbft.state import Delivery
from tests.agreement.pbft.solo import Solo

SESSION = ("s1", 0)
SECOND_OF_BYTES = bytes(800)
"""An eighth of `timely_bytes`, which costs one `election_ms`."""


def command(solo: Solo, attachment: bytes | None = None, client: str = "s1", **fields: Any) -> Request:
    return solo.request(attachment, client, command=Command(b""), **fields)


def delivered(solo: Solo, *requests: Request) -> Delivery:
    solo.learn(solo.batch(*requests))
    return solo.reported(Delivery)[-1]


def without_credit(solo: Solo) -> Pacing:
    pacing = Pacing(solo.context)
    for _ in range(8):
        pacing.charge(delivered(solo, command(solo)), {})
    return pacing


def rest_ms(solo: Solo, pacing: Pacing) -> int:
    """Let time pass until the session's rest is over, and return how long that took."""
    start_ms = solo.now_ms
    while pacing.is_resting(SESSION):
        solo.context.now_ms = solo.now_ms = solo.now_ms + 1
    return solo.now_ms - start_ms


def tolerated(pacing: Pacing, delivery: Delivery, used_bytes: Mapping[bytes, int] | None) -> int | None:
    """Return how many slots like this one a leader may order at one instant; None if there is no limit."""
    for count in range(100):
        pacing.charge(delivery, used_bytes)
        if pacing.is_leader_wasteful:
            return count
    return None


@pytest.mark.parametrize("now_ms", [0, 50_000])
def test_a_session_rests_only_after_a_burst_of_eight_commands(now_ms: int) -> None:
    solo = Solo()
    solo.now_ms = now_ms
    pacing = without_credit(solo)
    assert not pacing.is_resting(SESSION)
    pacing.charge(delivered(solo, command(solo)), {})
    assert not pacing.is_resting(("s1", 1))
    assert rest_ms(solo, pacing) == 1000


def test_the_credit_refills_by_a_second_each_second() -> None:
    solo, rests = Solo(), []
    pacing = without_credit(solo)
    solo.now_ms = 2300
    for _ in range(4):
        pacing.charge(delivered(solo, command(solo)), {})
        rests.append(rest_ms(solo, pacing))
    assert rests == [0, 0, 700, 1000]


def test_a_rest_counts_from_the_last_command_even_if_the_leader_ignored_earlier_rests() -> None:
    solo = Solo()
    pacing = without_credit(solo)
    for _ in range(3):
        pacing.charge(delivered(solo, command(solo)), {})
    assert rest_ms(solo, pacing) == 1000


@pytest.mark.parametrize(("used", "expected_ms"), [(None, 2000), (0, 1000), (600, 250), (800, 0), (900, 0)])
def test_a_useful_command_pays_only_for_the_bytes_that_it_did_not_need(used: int | None, expected_ms: int) -> None:
    solo = Solo()
    pacing, request = without_credit(solo), command(solo, SECOND_OF_BYTES)
    pacing.charge(delivered(solo, request), {} if used is None else {request.digest: used})
    assert rest_ms(solo, pacing) == expected_ms


def test_a_command_in_an_adopted_slot_pays_nothing_for_its_unseen_attachments() -> None:
    solo = Solo()
    pacing = without_credit(solo)
    assert solo.replica.adopt(9, solo.batch(command(solo, SECOND_OF_BYTES)).head, b"")
    solo.flush()
    pacing.charge(solo.reported(Delivery)[-1], None)
    assert rest_ms(solo, pacing) == 1000


def test_the_requests_of_clients_and_the_commands_of_the_operator_are_free() -> None:
    solo = Solo()
    pacing = Pacing(solo.context)
    for request in (solo.request(), solo.order(Command(b""))):
        assert tolerated(pacing, delivered(solo, request), {}) is None
    assert not pacing.is_resting(("alice", 0))
    assert not pacing.is_resting(("operator", 0))


@pytest.mark.parametrize(
    ("waste", "expected"),
    [
        pytest.param(lambda solo, old: [], 67, id="an empty batch"),
        pytest.param(lambda solo, old: [command(solo)], 67, id="a command"),
        pytest.param(lambda solo, old: [command(solo), command(solo, session=1)], 67, id="commands of two sessions"),
        pytest.param(lambda solo, old: [command(solo, SECOND_OF_BYTES)], 35, id="a command with attachments"),
        pytest.param(lambda solo, old: [old], 35, id="a repeated request"),
        pytest.param(lambda solo, old: [old, solo.request(bytes(2000), "bob")], 35, id="one beside a new request"),
    ],
)
def test_a_leader_may_order_a_burst_of_waste_that_shrinks_with_its_size(
    waste: Callable[[Solo, Request], list[Request]], expected: int
) -> None:
    solo = Solo()
    delivered(solo, old := solo.request(SECOND_OF_BYTES))
    assert tolerated(Pacing(solo.context), delivered(solo, *waste(solo, old)), {}) == expected


@pytest.mark.parametrize(("interval_ms", "is_wasteful"), [(500, False), (400, True)])
def test_a_leader_may_keep_up_twice_the_rate_that_the_rests_allow(interval_ms: int, is_wasteful: bool) -> None:
    solo = Solo()
    pacing, delivery = Pacing(solo.context), delivered(solo)
    for solo.context.now_ms in range(0, 400 * interval_ms, interval_ms):
        pacing.charge(delivery, {})
    assert pacing.is_leader_wasteful == is_wasteful


def test_a_new_leader_inherits_no_debt() -> None:
    solo = Solo()
    pacing = Pacing(solo.context)
    first = tolerated(pacing, delivered(solo), {})
    solo.begin(1)
    assert not pacing.is_leader_wasteful
    assert tolerated(pacing, delivered(solo), {}) == first


@pytest.mark.parametrize("excuse", ["unknown use", "earlier view", "bound slot", "stable slot", "adopted slot"])
@pytest.mark.parametrize("has_command", [False, True])
def test_a_leader_answers_only_for_recent_slots_that_it_has_chosen(excuse: str, has_command: bool) -> None:
    solo = Solo()
    batch = solo.batch(*[command(solo)] * has_command)
    solo.begin(1, *[solo.certificate(Kind.PREPARE, 1, batch.digest)] * (excuse == "bound slot"))
    if excuse == "stable slot":
        solo.stabilize(4)
    if excuse == "adopted slot":
        solo.replica.adopt(1, batch.head, b"")
    solo.receive(0, solo.decided(1, batch, view=0 if excuse == "earlier view" else 1))
    [delivery] = solo.reported(Delivery)
    assert tolerated(Pacing(solo.context), delivery, None if excuse == "unknown use" else {}) is None


def test_a_backup_asks_for_a_new_leader_at_once_if_the_leader_is_wasteful() -> None:
    solo = Solo()
    delivery = delivered(solo)
    for _ in range(100):
        solo.replica.charge(delivery, {})
    solo.run(0)
    assert solo.asked_for_view_ms() == 0


def resting_for_2_s(own: int) -> Solo:
    solo = Solo(own)
    solo.replica.charge(delivered(solo, command(solo, 9 * SECOND_OF_BYTES)), None)
    solo.submit(command(solo))
    return solo


def test_the_leader_proposes_the_command_of_a_resting_session_when_the_rest_is_over() -> None:
    solo = resting_for_2_s(own=0)
    solo.run(2100, 50)
    assert solo.times(PrePrepare, to=1) == [2000]


def test_the_wait_for_the_command_of_a_resting_session_starts_when_the_rest_is_over() -> None:
    solo = resting_for_2_s(own=2)
    solo.run(3000, 50)
    assert solo.asked_for_view_ms() in (2950, 3000)
