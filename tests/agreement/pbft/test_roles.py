"""Which servers a leader makes passive, and for how long a stall keeps all servers active (P10)."""

import itertools

import pytest

from agreement.pbft.messages import Commit, Kind, Prepare, PrePrepare
from agreement.pbft.voting import Roles
from tests.agreement.pbft.fake_signer import membership_of
from tests.agreement.pbft.lockstep import REBFT
from tests.agreement.pbft.solo import Solo


def calm_slots_after_stall(roles: Roles, slot: int) -> int:
    """Report a stall, and return the number of slots until a server is passive again."""
    roles.on_stall(slot, [])
    return next(count for count in itertools.count() if roles.passive_set(slot + count))


def switched() -> Roles:
    """Return the roles of a leader that has named a passive server."""
    roles = Roles(Solo(0, REBFT).context)
    assert roles.passive_set(0)
    return roles


def passive_sets(solo: Solo, count: int) -> list[tuple[int, ...]]:
    """Have the leader order some requests, and return whom it has named in each batch."""
    named = []
    for _ in range(count):
        solo.submit()
        proposal = solo.messages(PrePrepare)[-1]
        solo.complete(proposal.batch.digest, proposal.slot)
        named.append(proposal.batch.passive)
    return named


def test_the_calm_period_doubles_with_each_switch_up_to_64_times_its_first_length() -> None:
    roles, slot, lengths = switched(), 1, []
    for _ in range(8):
        lengths.append(calm_slots_after_stall(roles, slot))
        slot += lengths[-1]
    assert lengths == [4, 8, 16, 32, 64, 128, 256, 256]


@pytest.mark.parametrize(("distance", "expected"), [(79, 16), (80, 4)])
def test_the_calm_period_returns_to_its_first_length_after_ten_lengths_without_a_stall(
    distance: int, expected: int
) -> None:
    roles = switched()
    assert [calm_slots_after_stall(roles, slot) for slot in (10, 20, 20 + distance)] == [4, 8, expected]


def test_a_stall_during_a_calm_period_only_starts_it_again() -> None:
    roles = switched()
    roles.on_stall(10, [])
    assert calm_slots_after_stall(roles, 12) == 4


@pytest.mark.parametrize(
    ("silent_ms", "executed_slot", "late", "expected"),
    [
        pytest.param(1000, 12, [], 3, id="the highest id"),
        pytest.param(1000, 12, [2], 2, id="a late server"),
        pytest.param(1000, 11, [2], 1, id="one without the state before a late one"),
        pytest.param(1001, 11, [2], 0, id="a silent one before all others"),
        pytest.param(None, 11, [2], 0, id="one that was never heard"),
    ],
)
def test_the_leader_makes_the_server_passive_that_the_cell_can_best_do_without(
    silent_ms: int | None, executed_slot: int, late: list[int], expected: int
) -> None:
    solo = Solo(4, membership_of([1] * 5, rules=REBFT.rules))
    roles = Roles(solo.context)
    roles.passive_set(1)
    roles.on_stall(1, late)
    solo.stabilize(20)
    solo.now_ms = 5000
    if silent_ms is not None:
        solo.hear(0, executed_slot=20)
        solo.now_ms += silent_ms
    solo.hear(1, executed_slot=executed_slot)
    solo.hear([2, 3], executed_slot=20)
    assert roles.passive_set(21) == (expected,)


def test_the_choice_stays_until_the_next_disturbance_or_epoch() -> None:
    solo = Solo(0, REBFT)
    assert passive_sets(solo, 1) == [(3,)]
    solo.hear([2, 3])
    assert passive_sets(solo, 1) == [(3,)]
    solo.hand_over(2)
    assert passive_sets(solo, 1) == [(1,)]


@pytest.mark.parametrize(
    ("prepared", "committed", "expected"), [([2], [], 1), ([1], [], 2), ([1, 2], [2], 1), ([2], [1], 2)]
)
def test_the_late_server_of_a_stall_is_the_one_that_has_sent_no_vote_or_else_no_commit(
    prepared: list[int], committed: list[int], expected: int
) -> None:
    solo = Solo(0, REBFT)
    solo.submit()
    digest = solo.messages(PrePrepare)[0].batch.digest
    solo.votes(Prepare, prepared, digest)
    solo.votes(Commit, committed, digest)
    solo.run(250, 50)
    solo.complete(digest)
    assert passive_sets(solo, 4) == [(), (), (), (expected,)]


@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_view_change_starts_a_calm_period_that_outlasts_a_restart(is_restarted: bool) -> None:
    solo = Solo(1, REBFT)
    solo.learn(count=1)
    solo.begin(1, solo.certificate(Kind.PREPARE, 1))
    if is_restarted:
        solo.restart()
    assert passive_sets(solo, 4) == [(), (), (), (3,)]
