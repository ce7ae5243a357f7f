"""H1: a cell without a quorum gives its state, and says truthfully whether that is the newest."""

from dataclasses import replace

import pytest
from msgspec.structs import replace as replace_fields

from agreement.pbft.membership import OPERATOR
from agreement.pbft.messages import Checkpoint, Commit, Reconfigure
from replica_manager.byzantine.halting import common_slot, has_converged, liars_needed, vouchers
from replica_manager.byzantine.messages import StateWanted
from replica_manager.protocol.control_results import Standing
from tests.agreement.pbft.fake_signer import key_of, membership_of
from tests.replica_manager.byzantine.best_effort_cell import drop_votes, make_cell
from tests.replica_manager.byzantine.lockstep import Cell


def standings(cell):
    return {one.id: one.core.standing() for one in cell.servers if one.is_up}


def back_up(cell):
    """Lose servers 0 and 1. Return the state of the others, and how many of them must lie if it lacks a write."""
    cell[0].cut_power()
    cell[1].cut_power()
    cell.run_until(lambda: has_converged(standings(cell), 2))
    slot, request = common_slot(standings(cell), 2), cell.request(client=OPERATOR, command=StateWanted().command)
    assert [cell[one].core.take_unordered(request, slot) for one in (2, 3)] == ["", ""]
    cell.run_until(lambda: cell[2].core.offer_for(OPERATOR) and cell[3].core.offer_for(OPERATOR))
    assert cell[2].core.offer_for(OPERATOR) == cell[3].core.offer_for(OPERATOR)
    return cell[3].core.read_part(OPERATOR, 0), liars_needed(cell.first, vouchers(cell.first, standings(cell), slot))


def test_a_passive_domain_applies_its_updates_first():
    cell = Cell("rebft")
    cell.call(b"set a 1")
    assert cell[3].domain.rows == {}
    assert back_up(cell) == (b"a 1", 1)


def test_a_tentative_domain_rewinds_first():
    cell = make_cell()
    cell.call(b"set a 1")
    cell.network = drop_votes
    cell.submit(b"set a 2")
    assert cell[3].domain.rows == {b"a": b"2"}
    assert back_up(cell) == (b"a 1", 1)


def test_restarted_servers_fetch_from_each_other_although_they_cannot_vote():
    cell = Cell("pbft")
    cell[3].cut_power()
    cell.call(b"set a 1")
    cell[2].cut_power()
    cell[2].start()
    cell[3].start()
    assert back_up(cell) == (b"a 1", 1)
    assert not cell[3].core.replica.can_vouch(0)


def test_a_write_that_only_the_lost_servers_have_answered_is_noticed():
    cell = Cell("pbft")
    cell.call(b"set a 1")
    cell.network = lambda _, receiver, message: None if receiver > 1 and isinstance(message, Commit) else message
    assert cell.is_answered(cell.submit(b"set a 2"))
    assert back_up(cell) == (b"a 1", 0)


def test_a_server_that_may_have_forgotten_votes_names_no_floor():
    cell = Cell("pbft")
    cell.call(b"set a 1")
    cell[2].signer.bar(key_of(2))
    cell[3].settings = replace(cell[3].settings, doubted_keys=frozenset([key_of(3)]))
    cell[3].start()
    cell[3].core.reconfigure(cell[0].settings)
    assert [one.floor_slot for one in standings(cell).values()] == [1, 1, None, None]
    assert back_up(cell) == (b"a 1", 0)


def test_a_server_whose_epoch_has_ended_names_no_floor():
    cell = Cell("pbft")
    cell.network = lambda _, __, message: None if isinstance(message, Checkpoint) else message
    cell.submit(client=OPERATOR, command=Reconfigure(cell.first.successor()))
    assert cell[0].core.standing() == Standing(0, 1, 1, None, False)


def test_only_the_operators_signed_request_is_served_and_only_at_the_executed_slot():
    cell, command = Cell("pbft"), StateWanted().command
    cell.call(b"set a 1")
    take, request = cell[0].core.take_unordered, cell.request(client=OPERATOR, command=command)
    assert "signature" in take(replace_fields(request, number=request.number + 1), 1)
    assert "operator" in take(cell[1].core.context.submit_command(0, command), 1)
    assert "operator" in take(cell.request(b"get a", client=OPERATOR), 1)
    assert all("slot" in take(request, slot) for slot in (0, 2))
    cell.run(300)
    assert cell[0].core.offer_for(OPERATOR) is None


@pytest.mark.parametrize(
    ("weights", "f", "vouching", "count"),
    [
        ((1, 1, 1, 1), 1, [], 0),
        ((1, 1, 1, 1), 1, [3], 0),
        ((1, 1, 1, 1), 1, [2, 3], 1),
        ((1, 1, 1, 1), 2, [1, 2, 3], 3),
        ((2, 2, 1, 1, 1), 1, [3, 4], 0),
        ((2, 2, 1, 1, 1), 1, [4, 3, 0], 1),
    ],
)
def test_the_liars_that_could_hide_a_write_are_the_heaviest(weights, f, vouching, count):
    assert liars_needed(membership_of(weights, f), vouching) == count


def test_one_server_chooses_no_slot_and_only_members_of_the_epoch_vouch():
    usual = Standing(0, 5, 5, 5, False)
    claims = {0: Standing(0, 9, 9, 9, False), 1: usual, 2: replace_fields(usual, epoch=1), 7: usual}
    assert (common_slot(claims, 2), common_slot(claims, 4), vouchers(membership_of(), claims, 5)) == (5, None, [1])
