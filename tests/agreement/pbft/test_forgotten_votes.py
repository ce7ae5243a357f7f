"""Rule K4: a server whose log was restored from an older copy finds that out before it votes."""

import pytest
from msgspec.structs import replace

from agreement.pbft import records
from agreement.pbft.messages import AskVotes, CastVote, Kind, LastVotes, Prepare, PrePrepare
from agreement.pbft.output import VoteForgotten
from tests.agreement.pbft.fake_signer import key_of
from tests.agreement.pbft.faulty_server import FaultyServer
from tests.agreement.pbft.lockstep import Cell
from tests.simulation.fake_storage import FakeStableStorage


def copy_log(cell: Cell, server: int) -> FakeStableStorage:
    copy = FakeStableStorage(is_synced=False)
    copy.write([records.Put(*one) for one in cell[server].storage.scan_durable(records.PREFIX, records.PREFIX_END)])
    copy.sync(1)
    return copy


def test_a_faulty_leader_gets_no_second_vote_from_a_restored_log() -> None:
    cell = Cell()
    faulty, copy = FaultyServer(cell, 0), copy_log(cell, 1)
    first = faulty.batch(b"x")
    faulty.send(faulty.proposal(first), [1])
    cell[1].storage = copy
    cell.lose(LastVotes)
    cell.restart(1)
    faulty.send(LastVotes(0), [1])
    faulty.send(faulty.proposal(faulty.batch(b"y")), [1])
    cell.lose()
    cell.run(500)
    faulty.send(faulty.proposal(faulty.batch(b"y")), [1])
    assert {vote.digest for vote in cell.messages(Prepare, sender=1)} == {first.digest}
    assert cell[1].reported(VoteForgotten)


@pytest.mark.parametrize("server", [0, 1])
@pytest.mark.parametrize("slots", [1, 2, 30])
@pytest.mark.parametrize("do_all_restart", [False, True])
def test_a_restored_server_follows_without_voting_until_it_has_a_new_key(
    server: int, slots: int, do_all_restart: bool
) -> None:
    cell = Cell()
    cell.fill(2)
    copy = copy_log(cell, server)
    cell.fill(slots)
    cell[server].storage = copy
    cell.restart(*(cell.nodes if do_all_restart else [server]))
    assert [one.context.is_voter for one in cell.nodes.values()] == [one != server for one in range(4)]
    cell[server].signer.barred.clear()
    cell.restart(server)
    assert not cell[server].context.is_voter, "the finding is durable"
    cell.submit(b"x")
    assert cell.delivers(b"x")
    cell[server].signer.keys.add(key_of(server, 1))
    servers = tuple(replace(one, key=key_of(server, 1)) if one.id == server else one for one in cell.first.servers)
    cell.submit(cell.reconfiguration(servers=servers))
    assert cell.run(2000, lambda: cell[server].context.is_voter)


def test_a_liar_cannot_make_a_correct_server_give_up_its_key() -> None:
    cell = Cell()
    faulty = FaultyServer(cell, 3)
    cell.fill(6)
    genuine = cell.messages(Prepare, sender=1)[-1]
    cell.restart(1)
    forged = (CastVote(kind, 0, 7, genuine.digest, genuine.signature) for kind in (2, 3, 4))
    old = CastVote(Kind.PREPARE.value, genuine.view, genuine.slot, genuine.digest, genuine.signature)
    faulty.send(LastVotes(0, (*forged, old)), [1])
    cell.submit(b"x")
    assert cell.delivers(b"x")
    assert (cell[1].context.is_voter, cell[1].reported(VoteForgotten)) == (True, [])


def test_a_restarted_leader_proposes_nothing_until_a_quorum_has_answered() -> None:
    cell = Cell()
    cell.loses = lambda packet: isinstance(packet.message, AskVotes) and packet.receiver != 1
    cell.restart(0)
    cell.submit(b"x", to=[0])
    cell.run(250)
    assert not cell.messages(PrePrepare)
    cell.loses = lambda packet: isinstance(packet.message, AskVotes) and packet.receiver == 3
    assert cell.delivers(b"x")
