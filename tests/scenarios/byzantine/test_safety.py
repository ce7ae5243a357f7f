"""A faulty server tries to make correct ones deliver different batches in one slot, or to lose the service state."""

from msgspec.structs import replace

from agreement.pbft.messages import Batch, Checkpoint, Commit, Decided, NewView, Prepare, PrePrepare, ViewChange
from tests.agreement.pbft.faulty_server import FaultyServer
from tests.agreement.pbft.lockstep import Cell
from tests.scenarios.byzantine.trap import trap

DIVERGED = "two batches were delivered in slot"
CONTRADICTED = "two conflicting votes"


@trap(quorum_less_one=DIVERGED)
def test_a_leader_commits_two_batches_to_different_backups() -> None:
    cell = Cell()
    faulty = FaultyServer(cell, 0)
    for operation, backups in ((b"x", [1, 2]), (b"y", [3])):
        batch = faulty.batch(operation)
        cell.isolated = {1, 2, 3}.difference(backups)
        faulty.send(faulty.proposal(batch), backups)
        faulty.send(faulty.vote(Commit, batch.digest), backups)
    cell.isolated = set()
    assert cell.delivers(b"x")


@trap(votes_forgotten_at_restart=CONTRADICTED)
def test_a_backup_restarts_between_two_proposals_for_one_slot() -> None:
    cell = Cell()
    faulty = FaultyServer(cell, 0)
    first = faulty.batch(b"x")
    faulty.send(faulty.proposal(first), [1])
    cell.restart(1, accepts_loss=True)
    faulty.send(faulty.proposal(faulty.batch(b"y")), [1])
    assert {vote.digest for vote in cell.messages(Prepare, sender=1)} == {first.digest}


@trap(vote_before_sync=CONTRADICTED)
def test_a_backup_loses_an_unsynced_vote_between_two_proposals() -> None:
    cell = Cell()
    faulty = FaultyServer(cell, 0)
    cell[1].is_syncing = False
    faulty.send(faulty.proposal(faulty.batch(b"x")), [1])
    cell.restart(1, accepts_loss=True)
    second = faulty.batch(b"y")
    faulty.send(faulty.proposal(second), [1])
    assert {vote.digest for vote in cell.messages(Prepare, sender=1)} == {second.digest}


def _change_view_without_server_3(cell: Cell, faulty: FaultyServer) -> None:
    cell.isolated, faulty.is_following = {3}, True
    cell.lose()
    cell.submit(b"later")
    assert cell.delivers(b"later")


@trap(certificates_forgotten_at_restart=DIVERGED, empty_batch_for_prepared=DIVERGED)
def test_one_server_decides_and_the_only_other_one_that_committed_loses_power() -> None:
    cell = Cell()
    faulty = FaultyServer(cell, 0)
    batch = faulty.batch(b"x")
    cell.loses = lambda packet: packet.receiver == 2
    faulty.send(faulty.proposal(batch), [1, 3])
    faulty.send(faulty.vote(Commit, batch.digest), [3])
    assert cell.each("delivered_slot") == [0, 0, 1]
    cell.restart(1, accepts_loss=True)
    _change_view_without_server_3(cell, faulty)
    assert cell[2].operations == [b"x", b"later"]


@trap(vote_before_sync=DIVERGED)
def test_a_server_loses_power_before_its_prepared_certificate_is_synced() -> None:
    cell = Cell()
    faulty = FaultyServer(cell, 0)
    batch = faulty.batch(b"x")
    cell.lose(Prepare)
    faulty.send(faulty.proposal(batch), [1, 3])
    cell[1].is_syncing, cell.loses = False, lambda packet: packet.receiver == 2
    cell.release()
    faulty.send(faulty.vote(Commit, batch.digest), [3])
    cell.restart(1, accepts_loss=True)
    _change_view_without_server_3(cell, faulty)


@trap(lowest_certificate=DIVERGED)
def test_a_view_change_shows_the_certificate_of_an_older_view() -> None:
    cell = Cell()
    faulty = FaultyServer(cell, 0)
    old = faulty.batch(b"x")
    cell.lose(Prepare)
    faulty.send(faulty.proposal(old), [1, 2])
    faulty.shown = (faulty.certificate(Prepare, old.digest),)
    cell.submit(b"y")
    assert cell.run(1000, lambda: cell.messages(NewView))
    cell.lose(Commit, unless_to=3)
    assert cell.run(500, lambda: cell[3].operations == [b"y"])
    cell.isolated, faulty.is_following = {3}, True
    cell.loses = lambda packet: isinstance(packet.message, Commit) and packet.message.view == 1
    assert cell.delivers(b"y")
    assert cell[1].context.view == 2


@trap(signer_counted_twice=DIVERGED)
def test_a_certificate_repeats_one_signer() -> None:
    cell = Cell()
    faulty = FaultyServer(cell, 3)
    batch = faulty.batch(b"forged")
    alone = faulty.certificate(Commit, batch.digest)
    faulty.send(Decided(0, replace(alone, signatures=3 * alone.signatures), batch), [1])
    cell.submit(b"x")
    assert cell.delivers(b"x")


def _decide_slot_2_before_a_reconfiguration_in_slot_1(cell: Cell) -> Batch:
    cell.loses = lambda packet: isinstance(packet.message, Commit) and packet.message.slot == 1
    cell.submit(cell.reconfiguration())
    cell.submit(b"x")
    assert (
        len({packet.sender for packet in cell.sent if isinstance(packet.message, Commit) and packet.message.slot == 2})
        >= 3
    )
    return cell.messages(PrePrepare)[-1].batch


@trap(epoch_not_signed=DIVERGED)
def test_a_certificate_of_the_previous_epoch_is_shown_in_the_next_one() -> None:
    cell = Cell()
    faulty = FaultyServer(cell, 3)
    void = _decide_slot_2_before_a_reconfiguration_in_slot_1(cell)
    certificate = faulty.certificate(Commit, void.digest, slot=2)
    cell.lose(PrePrepare)
    cell.release()
    assert cell.each("epoch") == [1, 1, 1]
    faulty.send(Decided(1, certificate, void), [1])
    cell.lose()
    cell.release()
    assert cell.delivers(b"x")


@trap(slots_above_epoch_delivered="decided by the previous membership")
def test_a_slot_above_a_reconfiguration_is_decided_first() -> None:
    cell = Cell()
    void = _decide_slot_2_before_a_reconfiguration_in_slot_1(cell)
    cell.lose()
    cell.release()
    assert cell.delivers(b"x")
    assert cell.order[2] != void.digest, "slot 2 was decided by the previous membership"
    assert cell[0].deliveries[2].membership.epoch == 1


@trap(old_view_change_accepted=DIVERGED)
def test_a_leader_replays_the_view_changes_of_an_earlier_view() -> None:
    cell = Cell()
    faulty = FaultyServer(cell, 2)
    cell.loses = lambda packet: (
        (isinstance(packet.message, PrePrepare) and packet.sender == 0)
        or (isinstance(packet.message, Commit) and packet.receiver != 3)
    )
    cell.submit(b"x")
    assert cell.run(1000, lambda: cell[3].operations == [b"x"])
    cell.isolated, faulty.is_following = {3}, True
    cell.lose()
    faulty.send(faulty.new_view(2, cell.messages(NewView)[0].changes))
    faulty.send(faulty.proposal(faulty.batch(b"y"), view=2))
    cell.isolated = set()
    assert cell.delivers(b"x")


@trap(bound_slots_reopened=DIVERGED)
def test_a_new_leader_proposes_another_batch_in_a_bound_slot() -> None:
    cell = Cell()
    faulty = FaultyServer(cell, 1)
    cell.lose(Commit, unless_to=3)
    cell.submit(b"x")
    cell.isolated, faulty.is_following = {3}, True
    assert cell.run(1000, lambda: cell[0].context.view == cell[2].context.view == 1)
    cell.lose()
    changes = [cell.messages(ViewChange, sender=server)[0] for server in (0, 2)]
    faulty.send(faulty.new_view(1, [*changes, faulty.view_change(1)]))
    faulty.send(faulty.proposal(faulty.batch(b"y"), view=1))
    assert cell.delivers(b"x")


@trap(vote_in_old_view=DIVERGED)
def test_the_last_prepare_of_a_view_arrives_after_the_view_change_was_sent() -> None:
    cell = Cell()
    faulty = FaultyServer(cell, 0)
    batch = faulty.batch(b"x")
    cell.lose(Prepare, NewView, PrePrepare)
    for server in (2, 3):
        cell[server].receive(0, faulty.proposal(batch))
    cell.submit(b"y")
    assert cell.run(1000, lambda: cell.messages(NewView))
    cell.lose(NewView, PrePrepare)
    cell.release()
    faulty.send(Decided(0, faulty.certificate(Commit, batch.digest), batch), [3])
    cell.lose()
    cell.release()
    assert cell.delivers(b"y")


@trap(checkpoint_without_state="only one correct server has the state")
def test_one_server_lacks_the_state_and_another_falls_behind() -> None:
    """A state transfer needs `f + 1` equal offers, so a checkpoint must not become stable with fewer copies."""
    cell = Cell()
    faulty = FaultyServer(cell, 3)
    faulty.is_following, cell[2].is_executing, cell.isolated = True, False, {1}
    cell.fill(4)
    assert cell.messages(Checkpoint, sender=0)
    assert cell[0].context.stable_slot == 0, "only one correct server has the state of the stable checkpoint"
    cell.isolated = set()
    assert cell.run(1000, lambda: cell.each("stable_slot") == [4, 4, 4])
