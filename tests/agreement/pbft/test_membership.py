"""Quorums, passive sets, and which membership may follow another."""

import itertools
import random

import pytest
from msgspec.structs import replace

from agreement.pbft.membership import Client, Server
from tests.agreement.pbft.fake_signer import key_of, membership_of
from tests.agreement.pbft.lockstep import REBFT

FIRST = membership_of()


@pytest.mark.parametrize(
    ("weights", "f", "quorum_weight", "faults_for_liveness"),
    [
        ([1], 0, 1, 0),
        ([1] * 3, 1, 3, 0),
        ([1] * 4, 1, 3, 1),
        ([1] * 5, 1, 4, 1),
        ([1] * 7, 2, 5, 2),
        ([1] * 7, 1, 5, 2),
        ([2, 2, 1, 1, 1], 1, 5, 1),
        ([1, 1, 1, 1, 0], 1, 3, 1),
    ],
)
def test_the_size_of_a_quorum(weights: list[int], f: int, quorum_weight: int, faults_for_liveness: int) -> None:
    membership = membership_of(weights, f)
    assert (membership.quorum_weight, membership.faults_for_liveness) == (quorum_weight, faults_for_liveness)


def test_any_two_quorums_share_more_than_f_servers() -> None:
    rng = random.Random(1)
    for _ in range(150):
        weights = [rng.randint(1, 4), *(rng.randint(0, 4) for _ in range(rng.randint(0, 6)))]
        membership = membership_of(weights, rng.randrange(sum(map(bool, weights))))
        servers = range(len(weights))
        subsets = (set(one) for size in servers for one in itertools.combinations(servers, size + 1))
        quorums = list(filter(membership.is_quorum, subsets))
        assert min(len(one & other) for one in quorums for other in quorums) > membership.f, membership
        survivors = itertools.combinations(servers, len(weights) - membership.faults_for_liveness)
        assert all(map(membership.is_quorum, survivors)), membership


def test_unknown_and_repeated_servers_do_not_count() -> None:
    assert not FIRST.is_quorum({0, 1, 9})
    assert not FIRST.is_weak_certificate([0, 0, 9])
    assert FIRST.is_weak_certificate([0, 3])


def test_servers_with_a_weight_lead_in_turn() -> None:
    assert [membership_of([1, 0, 1, 1, 1]).leader(view) for view in range(5)] == [0, 2, 3, 4, 0]


def test_the_active_servers_must_form_a_quorum_with_the_leader() -> None:
    sets = [(), (3,), (0,), (2, 3), (3, 3), (9,)]
    assert [one for one in sets if REBFT.allows_passive(one, leader=0)] == [(), (3,)]
    assert [one for one in sets if FIRST.allows_passive(one, leader=0)] == [()]


def test_the_cell_id_covers_the_rules_and_lasts_through_epochs() -> None:
    assert FIRST.cell_id != REBFT.cell_id
    assert FIRST.successor().successor(f=0).cell_id == FIRST.cell_id


@pytest.mark.parametrize(
    ("changes", "objection"),
    [
        ({"servers": FIRST.servers[:2]}, "only one server"),
        ({"servers": FIRST.servers[::-1]}, "not unique and ascending"),
        ({"f": 4}, "needs more than 4 servers"),
        ({"clients": (Client("s1", key_of("new")),)}, "has the name of"),
        ({"clients": (Client("carol", key_of(1)),)}, "used twice"),
        ({"clients": (Client("carol", key_of("alice")),)}, "changed its owner"),
    ],
)
def test_an_invalid_successor_is_refused(changes: dict[str, object], objection: str) -> None:
    assert objection in FIRST.objection_to(FIRST.successor(**changes))


def test_a_successor_must_continue_this_cell_and_epoch() -> None:
    assert "another cell" in FIRST.objection_to(REBFT.successor())
    assert "the next epoch is 1" in FIRST.objection_to(FIRST.successor().successor())


def test_a_replaced_key_never_returns() -> None:
    second = FIRST.successor(servers=(*FIRST.servers[:3], Server(3, key_of(3, 1))))
    assert FIRST.objection_to(second) == ""
    assert "retired" in second.objection_to(second.successor(servers=FIRST.servers))
    assert "retired" in FIRST.objection_to(replace(second, retired=()))
