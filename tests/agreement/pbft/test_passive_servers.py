"""Servers that skip the votes while the cell is calm, the switch that involves them, and the return."""

import pytest

from agreement.pbft.messages import Checkpoint, Commit, Fetch, Forward, Prepare, PrePrepare
from tests.agreement.pbft.fake_signer import membership_of
from tests.agreement.pbft.lockstep import REBFT, SETTINGS, Cell, Executed


def calm_cell() -> Cell:
    cell = Cell(REBFT)
    cell.fill(1, to=[0])
    assert cell.each("is_passive") == [False, False, False, True]
    return cell


def passive_sets(cell: Cell) -> list[tuple[int, ...]]:
    return [delivery.head.passive for delivery in cell[0].deliveries.values()]


@pytest.mark.parametrize(
    ("weights", "f", "passive"),
    [([1] * 4, 1, (3,)), ([1] * 7, 2, (5, 6)), ([2, 2, 1, 1, 1], 1, (3, 4)), ([1, 0, 1, 1, 1], 1, (1, 4))],
)
def test_passive_servers_get_no_votes_and_send_only_checkpoints(
    weights: list[int], f: int, passive: tuple[int, ...]
) -> None:
    cell = Cell(membership_of(weights, f, rules=REBFT.rules))
    cell.fill(4, to=[0])
    assert passive_sets(cell) == [passive] * 4
    assert {type(one.message) for one in cell.sent if one.receiver in passive} == {Executed, Checkpoint}
    assert {type(one.message) for one in cell.sent if one.sender in passive} == {Checkpoint}
    assert set(cell.each("stable_slot")) == set(cell.each("delivered_slot")) == {4}


def test_only_the_next_slot_is_adopted_and_its_body_survives_a_restart() -> None:
    cell = calm_cell()
    head = cell[0].deliveries[1].head
    assert not any(cell[3].replica.adopt(slot, head, b"") for slot in (1, 3))
    cell[3].deliveries.clear()
    cell.restart(3)
    assert (cell[3].deliveries[1].head, cell[3].deliveries[1].body) == (head, b"update")


def test_a_passive_server_forwards_to_all_and_runs_no_timer() -> None:
    cell = calm_cell()
    cell.lose(Forward)
    cell.submit(b"x", to=[3])
    assert {packet.receiver for packet in cell.lost} == {0, 1, 2}
    cell.run(2 * SETTINGS.election_ms)
    assert cell[3].context.wanted_view == 0


def test_a_passive_server_without_updates_fetches_the_decision() -> None:
    cell = calm_cell()
    cell.lose(Executed)
    cell.submit(b"x", to=[0])
    assert cell.delivers(b"x", within_ms=400)
    assert cell.messages(Prepare, sender=3) == []


def test_a_passive_server_believes_the_claim_of_a_single_peer_only_after_a_long_wait() -> None:
    cell = calm_cell()
    cell[1].is_executing = cell[2].is_executing = False
    cell.submit(b"x", to=[0])
    assert not cell.run(4 * SETTINGS.election_ms, lambda: cell.messages(Fetch))
    assert cell.delivers(b"x")


def test_a_silent_passive_server_causes_no_switch() -> None:
    cell = calm_cell()
    cell.isolated = {3}
    cell.fill(9)
    cell.run(SETTINGS.election_ms)
    cell.fill(1)
    assert passive_sets(cell) == [(3,)] * 11


def test_after_a_switch_and_a_calm_period_the_late_server_is_passive() -> None:
    cell = calm_cell()
    cell.isolated = {1}
    cell.submit(b"x")
    assert cell.delivers(b"x", within_ms=SETTINGS.stall_ms)
    assert {packet.receiver for packet in cell.sent if packet.sender == 3 and type(packet.message) is Commit} == {
        0,
        1,
        2,
    }
    cell.isolated = set()
    cell.run(400)
    cell.fill(4)
    assert passive_sets(cell) == [(3,), (3,), (), (), (), (1,)]
    assert cell.each("view") == [0] * 4


def test_the_calm_period_doubles_with_a_second_switch_and_is_reset_after_a_long_calm() -> None:
    cell, periods = calm_cell(), []
    for calm_slots in (0, 0, 80):
        cell.fill(calm_slots)
        cell.isolated = {min({1, 2}.difference(passive_sets(cell)[-1]))}
        cell.fill(1)
        cell.run(SETTINGS.stall_ms)
        cell.isolated, stalled_slot = set(), cell[0].context.delivered_slot
        cell.run(400)
        cell.fill(9)
        periods.append(passive_sets(cell)[stalled_slot:].count(()) + 1)
    assert periods == [4, 8, 4]


def test_a_passive_server_joins_the_view_change_when_the_leader_fails() -> None:
    cell = calm_cell()
    cell.isolated = {0}
    cell.submit(b"x")
    assert cell.delivers(b"x")
    assert cell.messages(PrePrepare, sender=1)[0].batch.passive == ()
    assert not cell[3].context.is_passive
