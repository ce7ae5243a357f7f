"""Replacing the leader."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from agreement.pbft.messages import (
    EMPTY_BATCH,
    Certificate,
    Checkpoint,
    Commit,
    Forward,
    NewView,
    Prepare,
    PrePrepare,
    Stable,
    ViewChange,
)
from agreement.pbft.output import Misbehaved, ViewBegan
from tests.agreement.pbft.fake_signer import membership_of
from tests.agreement.pbft.faulty_server import FaultyServer
from tests.agreement.pbft.lockstep import SETTINGS, TICK_MS, Cell


@pytest.mark.parametrize(
    ("weights", "f", "silent", "view"),
    [([1] * 4, 1, {0}, 1), ([1] * 7, 2, {0, 1}, 2), ([2, 2, 1, 1, 1], 1, {0}, 1), ([1, 0, 1, 1, 1], 1, {0}, 1)],
)
def test_silent_leaders_are_replaced(weights: list[int], f: int, silent: set[int], view: int) -> None:
    cell = Cell(membership_of(weights, f))
    cell.isolated = silent
    cell.submit(b"x")
    assert cell.delivers(b"x")
    assert cell[3].reported(ViewBegan) == [ViewBegan(view, cell.first.leader(view))]


def test_an_idle_cell_keeps_its_leader() -> None:
    cell = Cell()
    cell.isolated = {0}
    cell.run(2 * SETTINGS.election_ms)
    assert cell.each("wanted_view") == [0] * 4


def test_a_request_goes_to_all_after_half_the_timeout_and_again_if_that_is_lost() -> None:
    cell = Cell()
    cell.isolated = {0}
    cell.lose(Forward)
    cell.submit(b"x", to=[2])
    assert cell.run(1000, lambda: cell.messages(Forward, receiver=3))
    assert cell.now_ms == SETTINGS.election_ms // 2
    cell.lose()
    assert cell.delivers(b"x")


def test_a_pause_of_the_own_process_does_not_count_against_the_leader() -> None:
    cell = Cell()
    cell.lose(Commit)
    cell.submit(b"x")
    cell.now_ms += 60_000
    cell.run(TICK_MS)
    assert cell.each("wanted_view") == [0] * 4


def test_a_leader_that_equivocates_is_replaced_without_a_timeout() -> None:
    cell = Cell()
    faulty = FaultyServer(cell, 0)
    for operation in (b"x", b"y"):
        faulty.send(faulty.proposal(faulty.batch(operation)), [1, 2])
    cell.run(TICK_MS)
    assert cell.each("view") == [1, 1, 1]


def test_a_server_follows_the_highest_view_that_f_plus_1_want_and_enters_it_with_a_quorum() -> None:
    cell = Cell(membership_of([1] * 7, 2))
    status = FaultyServer(cell, 6).status()
    positions = []
    for sender, view in ((1, 2**62), (2, 5), (3, 3), (4, 3)):
        cell[0].receive(sender, replace(status, wanted_view=view))
        positions.append((cell[0].context.wanted_view, cell[0].context.view))
    assert positions == [(0, 0), (0, 0), (3, 0), (3, 3)]


def test_a_view_change_is_sent_only_after_the_view_is_synced() -> None:
    cell = Cell()
    cell.isolated, cell[2].is_syncing = {0}, False
    cell.submit(b"x")
    assert cell.run(1000, lambda: cell[2].context.view == 1)
    assert cell.messages(ViewChange, sender=2) == []


@pytest.mark.parametrize("kind", [ViewChange, NewView])
def test_a_lost_message_does_not_cost_another_view(kind: type) -> None:
    cell = Cell()
    cell.isolated = {0}
    cell.lose(kind)
    cell.submit(b"x")
    assert cell.run(1000, lambda: cell.messages(kind))
    cell.lose()
    assert cell.delivers(b"x")
    assert cell[2].context.view == 1


def test_any_peer_passes_on_the_new_view() -> None:
    cell = Cell()
    cell.isolated = {0}
    cell.submit(b"x")
    assert cell.delivers(b"x")
    cell.isolated = {1}
    assert cell.run(500, lambda: cell[0].reported(ViewBegan) == [ViewBegan(1, 1)])


def test_a_gap_below_a_prepared_slot_gets_the_empty_batch() -> None:
    cell = Cell()
    faulty = FaultyServer(cell, 0)
    faulty.send(faulty.proposal(faulty.batch(b"x"), slot=2))
    cell.submit(b"y")
    assert cell.delivers(b"y")
    assert (cell.order[1], cell[1].operations) == (EMPTY_BATCH.digest, [b"x", b"y"])


def test_a_server_votes_for_a_bound_slot_that_it_has_delivered_or_whose_batch_it_lacks() -> None:
    cell = Cell()
    cell.isolated = {3}
    cell.submit(b"x")
    cell.isolated = {0}
    cell.submit(b"y")
    assert cell.delivers(b"y")
    for server in (2, 3):
        assert (1, 1, cell.order[1]) in [(one.view, one.slot, one.digest) for one in cell.messages(Prepare, server)]


def test_a_new_view_brings_its_highest_checkpoint() -> None:
    cell = Cell()
    cell.loses = lambda packet: isinstance(packet.message, Checkpoint | Stable) and packet.receiver != 2
    cell.fill(5)
    assert cell.each("stable_slot") == [0, 0, 4, 0]
    cell.isolated = {0}
    cell.submit(b"x")
    assert cell.delivers(b"x")
    assert cell.each("stable_slot") == [0, 4, 4, 4]


def test_the_timeout_doubles_with_each_view_and_halves_at_calm_checkpoints() -> None:
    cell = Cell()
    cell.loses = lambda packet: isinstance(packet.message, PrePrepare) and packet.message.view < 2
    cell.submit(b"x")
    assert cell.delivers(b"x")
    factors = []
    for _ in range(5):
        factors.append(cell[3].context.timeout_ms // SETTINGS.election_ms)
        cell.fill(4)
    assert factors == [4, 4, 2, 1, 1]


def _with_a_prepared_slot(faulty_id: int) -> tuple[Cell, FaultyServer, bytes]:
    """Return a cell whose correct servers have entered view 1, with slot 1 prepared in view 0."""
    cell = Cell()
    faulty = FaultyServer(cell, faulty_id)
    cell.loses = lambda packet: isinstance(packet.message, Commit | ViewChange) and packet.sender != faulty_id
    cell.submit(b"x")
    assert cell.run(1000, lambda: cell.each("view") == [1, 1, 1])
    return cell, faulty, cell.messages(Commit)[0].digest


INVALID_CHANGES: dict[str, Callable[[FaultyServer, bytes], ViewChange]] = {
    "too few signatures": lambda z, digest: z.view_change(1, z.certificate(Prepare, bytes(32))),
    "commits as prepares": lambda z, digest: z.view_change(1, z.certificate(Commit, digest)),
    "commits as a checkpoint": lambda z, digest: z.view_change(1, checkpoint=z.certificate(Commit, digest)),
    "altered after signing": lambda z, digest: replace(z.view_change(1, z.certificate(Prepare, digest)), prepared=()),
}


@pytest.mark.parametrize("flaw", INVALID_CHANGES)
def test_an_invalid_view_change_is_left_out_of_the_new_view(flaw: str) -> None:
    cell, faulty, digest = _with_a_prepared_slot(3)
    faulty.send(INVALID_CHANGES[flaw](faulty, digest), [1])
    cell.lose()
    assert cell.delivers(b"x")
    assert {change.server for change in cell.messages(NewView)[0].changes} == {0, 1, 2}
    assert [event.server for event in cell[1].reported(Misbehaved)] == [3]


@pytest.mark.parametrize("flaw", [*INVALID_CHANGES, "no quorum", "one server twice", "altered", "none"])
def test_an_invalid_new_view_is_refused(flaw: str) -> None:
    cell, faulty, digest = _with_a_prepared_slot(1)
    changes = [cell.messages(ViewChange, sender=server)[0] for server in (0, 2)]
    own = INVALID_CHANGES.get(flaw, lambda z, _: z.view_change(1))(faulty, digest)
    message = faulty.new_view(1, changes + [own] * {"no quorum": 0, "one server twice": 2}.get(flaw, 1))
    faulty.send(replace(message, changes=message.changes[::-1]) if flaw == "altered" else message)
    assert cell.each("has_begun") == [flaw == "none"] * 3
    assert len(cell[0].reported(Misbehaved)) == (flaw != "none")


@pytest.mark.parametrize(("view", "slot", "is_valid"), [(0, 8, True), (0, 9, False), (1, 8, False)])
def test_a_prepared_certificate_must_be_of_a_lower_view_and_in_the_window(view: int, slot: int, is_valid: bool) -> None:
    cell = Cell()
    signers = [FaultyServer(cell, server) for server in (1, 2, 3)]
    votes = tuple((one.own, one.vote(Prepare, bytes(32), view, slot).signature) for one in signers)
    changes = [one.view_change(1, Certificate(view, slot, bytes(32), votes)) for one in signers]
    signers[0].send(signers[0].new_view(1, changes))
    assert cell[0].context.view == is_valid


def test_only_the_first_new_view_of_a_view_counts_even_after_a_restart() -> None:
    cell, faulty, _ = _with_a_prepared_slot(1)
    changes = [cell.messages(ViewChange, sender=server)[0] for server in (0, 2, 3)]
    faulty.send(faulty.new_view(1, changes), [0])
    cell.restart(0)
    faulty.send(faulty.new_view(1, [*changes[:2], faulty.view_change(1)]), [0])
    assert len(cell[0].reported(ViewBegan)) == 1


def test_a_client_that_keeps_replacing_its_request_does_not_keep_a_silent_leader_in_place() -> None:
    cell = Cell()
    cell.isolated = {0}
    for _ in range(3):
        cell.submit(b"x")
        cell.run(SETTINGS.election_ms // 2)
    assert cell[3].reported(ViewBegan) == [ViewBegan(1, 1)]


def test_a_client_that_is_always_one_request_ahead_does_not_depose_a_correct_leader() -> None:
    cell = Cell()
    cell.lose(Forward)
    earlier = cell.request(b"x")
    for _ in range(6):
        request = cell.request(b"x")
        cell.submit(request, to=[1, 2, 3])
        cell.submit(earlier, to=[0])
        cell.run(SETTINGS.election_ms // 3)
        earlier = request
    assert (len(cell[1].operations), cell.each("wanted_view")) == (6, [0] * 4)
