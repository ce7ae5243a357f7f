"""What a faulty peer can make a server keep, verify and send."""

import dataclasses

import pytest
from msgspec.structs import replace

from agreement.pbft import certificates, voting
from agreement.pbft.certificates import Signatures
from agreement.pbft.messages import Checkpoint, Commit, Fetch, Fetched, NewView, Prepare, Stable, ViewChange
from agreement.pbft.output import Misbehaved
from tests.agreement.pbft.fake_signer import FakeSigner, key_of
from tests.agreement.pbft.faulty_server import FaultyServer
from tests.agreement.pbft.lockstep import SETTINGS, Cell


def test_one_vote_is_kept_per_peer_kind_and_slot_and_none_is_verified_without_need() -> None:
    cell = Cell()
    faulty = FaultyServer(cell, 3)
    for slot in (*range(20), 2**62):
        for view in (0, 1, 2**62):
            for kind in (Prepare, Commit, Checkpoint):
                cell[0].receive(3, faulty.vote(kind, bytes(32), view, slot))
    slots = cell[0].replica._slots.known
    assert list(slots) == list(range(1, 13))
    assert {len(votes) for one in slots.values() for votes in (one.prepares, one.commits, one.checkpoints)} == {1}
    assert cell[0].signer.verified == 0


def test_proposals_beyond_the_limit_are_held_up_to_a_total_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(voting, "HELD_BYTES_MAX", 2000)
    cell = Cell()
    faulty = FaultyServer(cell, 0)
    for slot in range(9, 14):
        faulty.send(faulty.proposal(faulty.batch(bytes(1000)), slot=slot), [1])
    assert [number for number, slot in cell[1].replica._slots.known.items() if slot.held] == [9, 10]
    assert cell.messages(Prepare) == []


def test_undecided_proposals_are_accepted_up_to_a_total_size_and_for_the_next_slot() -> None:
    cell = Cell(settings=dataclasses.replace(SETTINGS, undecided_bytes_max=1500))
    faulty = FaultyServer(cell, 0)
    for slot in range(8, 0, -1):
        faulty.send(faulty.proposal(faulty.batch(bytes(1000)), slot=slot), [1])
    assert [number for number, slot in cell[1].replica._slots.known.items() if slot.batches] == [8, 7, 1]


def test_a_proposal_that_was_dropped_for_lack_of_room_is_accepted_when_it_is_repeated() -> None:
    cell = Cell(settings=dataclasses.replace(SETTINGS, undecided_bytes_max=0))
    cell.lose(Commit)
    cell.submit(b"x")
    cell.submit(cell.request(b"y", client="bob"))
    assert {vote.slot for vote in cell.messages(Prepare)} == {1}
    cell.lose()
    assert cell.delivers(b"y")
    assert cell.each("view") == [0] * 4


def test_a_peer_that_claims_to_lack_the_new_view_is_sent_it_with_doubling_pauses() -> None:
    cell = Cell()
    faulty = FaultyServer(cell, 0)
    cell.submit(b"x")
    assert cell.delivers(b"x")
    sent = []
    for heartbeat in range(30):
        count = len(cell.messages(NewView, sender=2))
        faulty.send(faulty.status(), [2])
        sent += [heartbeat] * (len(cell.messages(NewView, sender=2)) - count)
        cell.run(SETTINGS.heartbeat_ms)
    assert sent == [1, 2, 4, 8, 16, 28]


def test_the_certificates_in_a_new_view_are_not_verified_unless_a_quorum_has_entered_it() -> None:
    cell = Cell()
    cell.isolated = {3}
    cell.fill(3)
    faulty = FaultyServer(cell, 1)
    own = faulty.view_change(1, *(faulty.certificate(Prepare, cell.order[slot], slot=slot) for slot in (1, 2, 3)))
    cell[3].receive(1, faulty.new_view(1, [own, *(ViewChange(0, 1, server, None, (), b"") for server in (0, 2))]))
    assert cell[3].signer.verified == 3


def test_a_flood_of_fetches_is_answered_within_a_budget_per_heartbeat() -> None:
    cell = Cell()
    cell.fill(1)
    faulty = FaultyServer(cell, 3)
    for _ in range(100):
        faulty.send(Fetch(1), [0])
    assert len(cell.messages(Fetched)) == 16
    cell.run(3 * SETTINGS.heartbeat_ms)
    assert len(cell.messages(Fetched)) == 17


def test_a_flood_of_heartbeats_is_answered_once() -> None:
    cell = Cell()
    cell.fill(4)
    faulty = FaultyServer(cell, 3)
    for _ in range(20):
        faulty.send(faulty.status(), [0])
    assert len(cell.messages(Stable)) == 1


def test_unrequested_answers_and_messages_of_strangers_are_dropped() -> None:
    cell = Cell()
    cell.isolated = {3}
    cell.fill(1)
    decided = cell[0].context.history.decided(1)
    cell[3].receive(0, Fetched(1, (decided,)))
    cell[3].receive(9, decided)
    cell[3].receive(9, replace(decided, batch=replace(decided.batch, time_us=0)))
    cell.settle()
    assert (cell[3].context.delivered_slot, cell[3].reported(Misbehaved)) == (0, [])


def test_the_cache_of_signatures_forgets_the_oldest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(certificates, "VERIFIED_MAX", 2)
    key = key_of(0)
    signatures = Signatures(signer := FakeSigner(key))
    signed = [(bytes([byte]), signatures.sign(key, bytes([byte]))) for byte in range(5)]
    assert all(signatures.verify(key, *one) for one in signed[2:])
    assert signer.verified == 0
    assert signatures.verify(key, *signed[0])
    assert signer.verified == 1
