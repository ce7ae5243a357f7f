"""If the operator declares servers lost, the remaining ones continue without a majority."""

import pytest

from agreement.changes import ServerJoined, ServerLeft
from agreement.identifiers import MemberId
from agreement.paxos.records import PREFIX, PREFIX_END, read_storage, undo_departure
from tests.agreement.local_cell import S0, S1, S2, W0, LocalCell
from tests.agreement.scripted import ScriptedServer, ending


def cell_of(tolerated_faults: int = 1) -> LocalCell:
    cell = LocalCell(tolerated_faults)
    cell.elect()
    cell.propose(S0, b"before")
    cell.advance(500)
    return cell


def entries(cell: LocalCell, server: MemberId) -> list[bytes]:
    return [payload for payload in cell.payloads(server) if payload]


def power_cut(cell: LocalCell) -> None:
    for member in list(cell.cores):
        cell.crash(member)
    cell.deliveries.clear()


@pytest.mark.parametrize("tolerated_faults", [1, 2, 3])
def test_one_server_continues_alone_only_if_the_operator_declares_the_others_lost(tolerated_faults: int) -> None:
    cell = cell_of(tolerated_faults)
    power_cut(cell)
    cell.restart(S1)
    cell.advance(20_000)
    assert cell.node(S1).leader is None
    power_cut(cell)
    cell.restart(S1, vouched=(0, *range(2, tolerated_faults + 1)))
    cell.propose(S1, b"after")
    cell.advance(20_000)
    assert cell.node(S1).configuration.server_ids == (S1,)
    assert entries(cell, S1) == [b"before", b"after"]


def test_a_server_that_is_not_declared_lost_is_waited_for() -> None:
    cell = cell_of(2)
    power_cut(cell)
    cell.restart(S0, vouched=(1,))
    cell.advance(20_000)
    assert cell.node(S0).configuration.number == 1
    cell.restart(S2)
    cell.advance(30_000)
    assert cell.node(S2).configuration.server_ids == (S0, S2)


def test_a_decision_of_a_lost_server_and_a_surviving_witness_is_kept() -> None:
    cell = cell_of()
    cell.crash(S1)
    cell.propose(S0, b"with the witness")
    cell.advance(1_500)
    assert cell.payloads(S0)[-1] == b"with the witness"
    power_cut(cell)
    cell.restart(S1, vouched=(0,))
    cell.advance(1_500)
    cell.restart(W0)
    cell.advance(10_000)
    assert entries(cell, S1) == [b"before", b"with the witness"]


def test_a_server_that_was_declared_lost_counts_again_once_it_has_joined() -> None:
    cell = cell_of()
    power_cut(cell)
    cell.restart(S0, vouched=(1,))
    cell.advance(10_000)
    cell.restart_without_memory(S1, 2)
    cell.advance(1_000)
    cell.propose_change(S1, ServerJoined(1, 2, b""))
    cell.advance(5_000)
    assert cell.node(S0).configuration.server_ids == (S0, S1)
    cell.crash(S1)
    cell.propose(S0, b"alone")
    cell.advance(30_000)
    assert b"alone" not in cell.payloads(S0)


def test_a_server_that_has_left_continues_from_just_before_its_departure() -> None:
    cell = cell_of()
    storage = cell.storages[S1]
    assert undo_departure(read_storage(storage.scan(PREFIX, PREFIX_END))) == []
    cell.propose_change(S1, ServerLeft(1, fenced=False))
    cell.advance(1_000)
    cell.propose(S0, b"without it")
    cell.advance(1_000)
    assert cell.node(S1).is_removed
    power_cut(cell)
    storage.write(undo_departure(read_storage(storage.scan(PREFIX, PREFIX_END))))
    cell.checkers = LocalCell().checkers  # another history, on purpose
    cell.checkers.origins.record_proposal(cell.members[0], 1, b"before")
    cell.restart(S1, vouched=(0,))
    cell.advance(10_000)
    assert cell.node(S1).configuration.server_ids == (S1,)
    assert entries(cell, S1) == [b"before"]


def test_a_candidate_does_not_continue_without_a_lost_server_that_has_since_rejoined() -> None:
    """The operator's declaration was about the former incarnation. The new one may be running behind a partition."""
    server = ScriptedServer(S0)
    server.restart(vouched=(1,))
    server.learn(ending(ServerLeft(1, fenced=True)))
    server.learn(ending(ServerJoined(1, 5, b"")))
    server.advance(5_000)
    assert not server.core.is_leader
