"""The window of slots, cutting the log, and catching up."""

from dataclasses import replace

import pytest

from agreement.pbft import records
from agreement.pbft.messages import (
    AgreementState,
    Checkpoint,
    Commit,
    Decided,
    Fetch,
    Fetched,
    Prepare,
    PrePrepare,
    Stable,
)
from agreement.pbft.output import Misbehaved, SlotsSkipped
from tests.agreement.pbft.faulty_server import FaultyServer
from tests.agreement.pbft.lockstep import SETTINGS, TICK_MS, Cell

SHORT_HISTORY = replace(SETTINGS, history_slots=4)


def stored(cell: Cell, server: int) -> records.Stored:
    return records.read(cell[server].storage.scan(records.PREFIX, records.PREFIX_END))


def compact(cell: Cell) -> None:
    for node in cell.nodes.values():
        node.replica.compact(node.context.executed_slot)
    cell.settle()


def test_a_stable_checkpoint_drops_the_votes_below_it() -> None:
    cell = Cell()
    cell.fill(5)
    assert (cell.each("stable_slot"), cell.each("limit")) == ([4] * 4, [12] * 4)
    assert list(stored(cell, 1).acceptances) == list(stored(cell, 1).prepared) == [5]


def test_delivery_stops_at_the_limit_until_a_quorum_has_executed() -> None:
    cell = Cell()
    cell[2].is_executing = cell[3].is_executing = False
    cell.fill(9)
    cell.run(2 * SETTINGS.election_ms)
    assert (cell.each("delivered_slot"), cell.each("wanted_view")) == ([8] * 4, [0] * 4)
    cell[2].execute()
    cell.settle()
    assert cell.each("delivered_slot") == [9] * 4


def test_a_checkpoint_waits_for_the_log_and_carries_the_outcome() -> None:
    cell = Cell()
    cell.fill(3)
    cell.lose(Commit)
    cell.fill(1)
    cell[1].is_syncing = cell[1].is_executing = False
    cell.lose()
    cell.release()
    cell[1].replica.on_executed(4, b"outcome")
    cell.settle()
    assert cell.messages(Checkpoint, sender=1) == []
    cell[1].is_syncing = True
    cell.settle()
    assert [vote.outcome for vote in cell.messages(Checkpoint, sender=1)] == [b"outcome"] * 3


def test_different_outcomes_do_not_prevent_stability() -> None:
    cell = Cell()
    for node in cell.nodes.values():
        node.is_executing = False
    cell.fill(4)
    for server, node in cell.nodes.items():
        node.replica.on_executed(4, bytes([server]))
    cell.settle()
    assert cell.each("stable_slot") == [4] * 4


def test_a_proposal_beyond_the_limit_gets_its_vote_when_the_window_moves() -> None:
    cell = Cell()
    cell.loses = lambda packet: isinstance(packet.message, Checkpoint) and packet.receiver == 3
    cell.fill(9)
    assert max(vote.slot for vote in cell.messages(Prepare, sender=3)) == 8
    cell.lose()
    cell.lost = [packet for packet in cell.lost if packet.message.slot == 4]
    cell.release()
    assert cell[3].context.delivered_slot == 9
    assert cell.messages(Prepare, sender=3)[-1].slot == 9


def test_a_server_that_is_behind_adopts_a_stable_checkpoint_and_votes() -> None:
    cell = Cell()
    cell.isolated = {3}
    cell.fill(13)
    cell.isolated = {2}
    cell.lose(Fetch)
    cell.submit(b"x")
    assert cell.run(500, lambda: b"x" in cell[0].operations)
    assert (cell[3].context.stable_slot, cell[3].context.delivered_slot) == (12, 0)


@pytest.mark.parametrize("kind", [PrePrepare, Prepare, Commit, Checkpoint])
def test_lost_messages_are_sent_again_without_a_view_change(kind: type) -> None:
    cell = Cell()
    cell.fill(3)
    cell.lose(kind)
    cell.submit(b"x")
    cell.lose()
    assert cell.run(500, lambda: cell.each("stable_slot") == [4] * 4)
    assert cell.each("view") == [0] * 4


def test_a_checkpoint_vote_beyond_the_own_window_is_sent_again() -> None:
    cell = Cell()
    cell.isolated = {3}
    cell.fill(15)
    cell.lose(Checkpoint, Stable)
    cell.fill(1)
    cell.isolated = {2}
    assert cell.run(1000, lambda: cell[3].context.executed_slot == 16)
    cell.lose()
    assert cell.run(500, lambda: cell[0].context.stable_slot == cell[3].context.stable_slot == 16)


def test_missed_slots_are_fetched_from_the_peers_in_turn() -> None:
    cell = Cell()
    cell.isolated = {3}
    cell.fill(10)
    cell.isolated = {0}
    assert cell.run(1000, lambda: cell[3].context.delivered_slot == 10)
    assert [packet.receiver for packet in cell.sent if isinstance(packet.message, Fetch)] == [0, 1]


def test_the_log_is_cut_at_a_stable_checkpoint_that_the_service_allows_and_keeps_some_history() -> None:
    cell = Cell(settings=SHORT_HISTORY)
    cell.fill(14)
    for allowed, base in ((3, 0), (7, 4), (14, 8)):
        cell[1].replica.compact(allowed)
        cell.settle()
        log = stored(cell, 1)
        assert (log.base.slot, min(log.logged), min(log.batches)) == (base, base + 1, base + 1)
    cell.restart(1)
    assert cell[1].context.history.ledger.snapshot() == cell[0].context.history.ledger.snapshot()


def test_a_server_skips_to_the_certified_state_if_no_peer_has_the_slots() -> None:
    cell = Cell(settings=SHORT_HISTORY)
    cell.isolated = {3}
    cell.fill(13)
    compact(cell)
    cell.isolated = set()
    assert cell.run(2000, lambda: cell[3].context.delivered_slot == 13)
    assert [event.state.slot for event in cell[3].reported(SlotsSkipped)] == [12]
    cell.restart(3)
    assert cell[3].context.history.ledger.snapshot() == cell[0].context.history.ledger.snapshot()


def test_a_state_that_does_not_match_the_certificate_is_ignored() -> None:
    cell = Cell(settings=SHORT_HISTORY)
    cell.isolated = {3}
    cell.fill(12)
    compact(cell)
    faulty = FaultyServer(cell, 0)
    cell.isolated = set()
    cell.loses = lambda packet: isinstance(packet.message, Fetch) and packet.message.wants_state
    assert cell.run(2000, lambda: any(fetch.wants_state for fetch in cell.messages(Fetch, receiver=0)))
    faulty.send(Fetched(12, state=AgreementState(cell.first, slot=12)), [3])
    assert cell[3].context.delivered_slot == 0


def test_a_false_claim_in_an_idle_cell_does_not_lead_to_a_skip_later() -> None:
    """The peers rightly say that they lack a slot that does not exist yet."""
    cell = Cell()
    faulty = FaultyServer(cell, 3)
    faulty.is_following = True
    faulty.send(faulty.status(delivered_slot=1), [2])
    cell.run(600)
    cell.isolated = {2}
    cell.fill(4)
    cell.isolated = set()
    cell[2].receive(0, Stable(0, cell[0].context.stable))
    assert cell.run(1000, lambda: cell[2].context.delivered_slot == 4)
    assert cell[2].reported(SlotsSkipped) == []


def test_false_proofs_are_reported() -> None:
    cell = Cell()
    faulty = FaultyServer(cell, 3)
    cell.lose(Commit)
    cell.submit(b"x")
    digest = cell.messages(Commit)[0].digest
    faulty.send(Decided(0, faulty.certificate(Commit, digest), faulty.batch(b"other")))
    faulty.send(Decided(0, faulty.certificate(Prepare, digest), cell.messages(PrePrepare)[0].batch))
    faulty.send(Stable(0, faulty.certificate(Commit, digest)))
    assert len(cell[0].reported(Misbehaved)) == 3
    assert cell.each("delivered_slot") == cell.each("stable_slot") == [0, 0, 0]


@pytest.mark.parametrize("is_cut", [False, True])
@pytest.mark.parametrize("is_asked", [False, True])
def test_a_peer_that_supplies_one_slot_at_a_time_does_not_hold_a_server_back(is_cut: bool, is_asked: bool) -> None:
    cell = Cell(settings=SHORT_HISTORY)
    cell.isolated = {3}
    cell.fill(40)
    proofs = [cell[0].context.history.decided(slot) for slot in range(1, 41)]
    if is_cut:
        compact(cell)
    faulty, behind = FaultyServer(cell, 0), cell[3].context
    cell.isolated = set()
    for _ in range(20):
        cell.run(TICK_MS)
        if behind.delivered_slot < 40:
            proof, fetches = proofs[behind.delivered_slot], cell.messages(Fetch, receiver=0)
            faulty.send(Fetched(fetches[-1].slot, (proof,)) if is_asked and fetches else proof, [3])
    assert (behind.delivered_slot, bool(cell[3].reported(SlotsSkipped))) == (40, is_cut)
