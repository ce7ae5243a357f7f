"""What survives a power cut, and how the membership changes."""

import pytest
from msgspec.structs import replace

from agreement.errors import StorageError
from agreement.pbft import records
from agreement.pbft.certificates import Signatures
from agreement.pbft.epochs import Epochs
from agreement.pbft.membership import OPERATOR, Client, Server
from agreement.pbft.messages import Checkpoint, Command, Commit, Fetch, Forward, Handover, NewView, Prepare, PrePrepare
from agreement.pbft.output import EpochBegan, Misbehaved
from tests.agreement.pbft.fake_signer import FakeSigner, key_of
from tests.agreement.pbft.faulty_server import FaultyServer
from tests.agreement.pbft.lockstep import REBFT, SETTINGS, Cell


@pytest.mark.parametrize("lost", [PrePrepare, Prepare, Commit, Checkpoint])
def test_a_power_cut_of_all_servers_completes_the_open_slot(lost: type) -> None:
    cell = Cell()
    cell.fill(3)
    cell.lose(lost)
    cell.submit(b"x")
    cell.restart()
    cell.lose()
    assert cell.run(500, lambda: cell.each("stable_slot") == [4] * 4)
    cell.submit(b"y")
    assert cell[3].operations[3:] == [b"x", b"y"]


def test_a_restarted_server_does_not_order_a_delivered_request_again() -> None:
    cell = Cell()
    cell.submit(request := cell.request(b"x"))
    cell.restart()
    cell.submit(request)
    assert cell.each("delivered_slot") == [1] * 4


@pytest.mark.parametrize("lost", [(), (NewView,)])
def test_a_restart_keeps_the_view_and_whether_it_has_begun(lost: tuple[type, ...]) -> None:
    cell = Cell()
    cell.isolated = {0}
    cell.lose(*lost)
    cell.submit(b"x")
    assert cell.run(1000, lambda: cell.messages(NewView))
    before = cell.each("status")
    cell.restart()
    assert cell.each("status") == before
    assert cell[2].context.has_begun == (not lost)


def test_a_restart_keeps_the_wanted_view() -> None:
    cell = Cell()
    cell.isolated = {2}
    cell.submit(b"x", to=[2])
    cell.run(SETTINGS.election_ms)
    cell.restart(2)
    assert (cell[2].context.view, cell[2].context.wanted_view) == (0, 1)


def test_the_log_of_another_server_or_cell_is_refused() -> None:
    cell = Cell()
    for other in (cell[1], Cell(REBFT)[0]):
        cell[0].storage = other.storage
        with pytest.raises(StorageError, match="belongs to"):
            cell.restart(0)


@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        (records.delete(records.LOGGED, 1, 1), "lacks slot 1"),
        (records.delete(records.BATCH, 2, 2), "lacks slot 2"),
        (records.Put(records.PREFIX + b"z", b""), "unknown record"),
        (records.Put(records.PREFIX + b"p" + bytes(8), b"\xc1"), "cannot be decoded"),
        (records.put(records.POSITION, 0, records.Position(4, b"", 0, 0, 0, None)), "has format 4"),
        (records.put(records.NEW_VIEW, 0, NewView(0, 0, (), b"")), "does not match its signature"),
    ],
)
def test_a_damaged_log_is_refused(damage: records.Put, reason: str) -> None:
    cell = Cell()
    cell.fill(2)
    cell[0].storage.write([damage])
    cell[0].storage.sync(1)
    with pytest.raises(StorageError, match=reason):
        cell.restart(0)


def test_a_log_in_the_format_of_release_0_2_0_is_read() -> None:
    position = records.Position(3, b"cell", 0, 0, 0, None)
    assert records.read([records.put(records.POSITION, 0, position)]).position == position


def test_a_wiped_server_follows_and_votes_again_with_a_new_key() -> None:
    cell = Cell()
    cell.fill(2)
    cell.add(3, key_of(3, 1))
    cell.submit(b"x")
    assert cell.delivers(b"x")
    assert cell[3].signer.signed == 0
    cell.submit(cell.reconfiguration(servers=(*cell.first.servers[:3], Server(3, key_of(3, 1)))))
    cell.isolated = {2}
    cell.submit(b"y")
    assert cell.delivers(b"y", within_ms=0)


def test_an_epoch_ends_with_a_checkpoint_and_the_next_begins_in_view_0() -> None:
    cell = Cell()
    cell.isolated = {0}
    cell.submit(b"x")
    assert cell.delivers(b"x")
    cell.isolated = set()
    cell.submit(request := cell.reconfiguration(rules=replace(cell.first.rules, checkpoint_slots=3)))
    assert cell.delivers(b"x")
    cell.fill(3)
    cell.restart()
    assert cell[0].reported(EpochBegan) == [EpochBegan(request.command.membership)]
    assert (cell.each("epoch"), cell.each("view"), cell.each("stable_slot")) == ([1] * 4, [0] * 4, [5] * 4)


def test_a_refused_reconfiguration_changes_nothing() -> None:
    cell = Cell()
    cell.submit(cell.reconfiguration(servers=cell.first.servers[:2]))
    assert "only one server" in cell[1].deliveries[1].accepted[0].refusal
    assert cell.each("epoch") == [0] * 4


def test_only_the_first_reconfiguration_in_a_batch_takes_effect() -> None:
    cell = Cell()
    first = cell.reconfiguration(f=0)
    cell[0].replica.submit(first, 0)
    cell.submit(cell.request(client=OPERATOR, session=1, command=cell.reconfiguration().command), to=[0])
    assert [bool(one.refusal) for one in cell[1].deliveries[1].accepted] == [False, True]
    assert cell.membership == first.command.membership


def test_a_joiner_follows_with_weight_0_and_then_replaces_a_server() -> None:
    cell = Cell()
    cell.fill(5)
    cell.add(4, key_of(4))
    for servers in (
        (*cell.first.servers, Server(4, key_of(4), 0)),
        (*cell.first.servers[1:], Server(4, key_of(4), 1)),
    ):
        cell.submit(cell.reconfiguration(servers=servers))
        assert cell.run(1000, lambda: len(set(cell.each("delivered_slot"))) == 1)
    cell.isolated = {0, 2}
    cell.submit(b"x")
    assert cell.delivers(b"x", within_ms=0)
    assert cell[4].operations == [b"filler"] * 5 + [b"x"]


def test_a_server_that_missed_two_epochs_catches_up() -> None:
    cell = Cell()
    cell.isolated = {3}
    for _ in range(2):
        cell.submit(cell.reconfiguration())
        cell.fill(1)
    cell.isolated = set()
    assert cell.run(1000, lambda: cell[3].context.status == cell[0].context.status)
    cell.restart(3)
    assert cell[3].context.delivered_slot == 4


def test_slots_of_the_next_epoch_wait_for_the_handover() -> None:
    """The handover deletes the batches above its slot, so none of them may be in the log before."""
    cell = Cell()
    cell.isolated = {3}
    cell.submit(cell.reconfiguration())
    cell.fill(1)
    for slot in (1, 2):
        cell[3].receive(0, cell[0].context.history.decided(slot))
    assert cell[3].context.delivered_slot == 1
    cell.isolated = set()
    assert cell.delivers(b"filler")
    cell.restart(3)


def test_a_removed_server_passes_on_the_handover() -> None:
    cell = Cell()
    cell.loses = lambda one: isinstance(one.message, Checkpoint | Handover) and one.receiver != 3
    cell.submit(cell.reconfiguration(servers=cell.first.servers[:3], f=0))
    assert cell.each("epoch") == [0, 0, 0, 1]
    cell.lose(Checkpoint)
    assert cell.run(500, lambda: cell.each("epoch") == [1] * 4)


def test_a_new_client_key_gets_new_sessions_and_the_old_one_is_refused() -> None:
    cell = Cell()
    cell.submit(cell.request(b"x", number=2**62))
    cell.submit(cell.reconfiguration(clients=(Client("alice", key_of("alice", 1)),)))
    assert "signature" in cell[0].replica.submit(cell.request(b"old"), 0)
    cell.submit(Signatures(FakeSigner(key_of("alice", 1))).signed_request(cell.membership, cell.request(b"y")))
    assert cell[1].operations == [b"x", b"y"]


def test_the_claims_made_with_a_replaced_key_are_forgotten() -> None:
    cell = Cell()
    cell.run(100)
    cell.submit(cell.reconfiguration(servers=(*cell.first.servers[:3], Server(3, key_of(3, 1)))))
    assert set(cell[0].replica.statuses) == {1, 2}


def test_a_handover_needs_the_certificate_of_its_own_state_and_of_the_end_of_the_epoch() -> None:
    cell = Cell()
    cell.fill(4)
    ordinary = Handover(cell[0].context.stable, cell[0].context.history.states[4])
    cell.submit(cell.reconfiguration())
    handover = cell.messages(Handover)[0]
    altered = replace(handover, state=replace(handover.state, membership=cell.first.successor(f=0)))
    epochs = Epochs(cell.first, Signatures(FakeSigner()))
    assert [epochs.accept(one) for one in (ordinary, altered, handover, handover)] == [False, False, True, False]

    other = Cell()
    FaultyServer(other, 3).send(altered)
    assert other[0].reported(Misbehaved)


def test_a_command_of_a_server_that_is_behind_reaches_all_although_its_timer_stands_still() -> None:
    cell = Cell()
    cell.isolated = {3}
    cell.fill(4)
    cell.isolated = set()
    cell.lose(Fetch, Forward)
    assert cell.run(500, lambda: cell[3].context.stable_slot == 4)
    cell.submit(cell.request(client="s3", command=Command(b"")), to=[3])
    assert cell.run(SETTINGS.election_ms, lambda: cell.messages(Forward, sender=3, receiver=2))


def test_a_first_leader_that_is_down_costs_each_epoch_one_first_timeout() -> None:
    cell = Cell()
    cell.isolated = {0}
    for epoch in (1, 2, 3):
        cell.submit(cell.reconfiguration())
        cell.run(cell.settings.election_ms)
        assert cell.each("epoch")[1:] == [epoch] * 3
