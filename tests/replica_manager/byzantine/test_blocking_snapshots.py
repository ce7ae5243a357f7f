"""A state transfer blocks only `f + 1` servers of a service that executes nothing during a snapshot."""

import pytest

from exec_wrapper.protocol.wire import NextPart
from replica_manager.byzantine.messages import StateOffer, StateWantedFrom
from tests.replica_manager.byzantine.lockstep import SETTINGS, Cell, Domain
from tests.replica_manager.byzantine.transfers import lose_disk, replaced

ELECTION_MS = SETTINGS.agreement.election_ms


class Blocking(Domain):
    """Its snapshot lasts for as long as `held` is a list."""

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.is_blocking, self.held = True, None

    def receive(self, frame):
        if isinstance(frame, NextPart) and self.held is not None:
            self.held.append(frame)
            return []
        return super().receive(frame)


def blocking_cell(mode="pbft", count=4, f=1):
    cell = Cell(mode, (1,) * count, f, domain_type=Blocking, state_ms=10_000)
    cell.write(3)
    cell.run(100)
    return cell


def donors(cell):
    return [server.id for server in cell.servers if server.seen("state_given")]


@pytest.mark.parametrize(
    ("mode", "count", "f", "number", "is_lost"),
    [
        *(("pbft", 4, 1, 0, False), ("rebft", 4, 1, 1, False), ("rebft", 4, 1, 3, False)),
        *(("pbft", 5, 1, 2, True), ("rebft", 5, 1, 2, True), ("pbft", 7, 2, 3, True)),
    ],
)
def test_the_cell_answers_during_a_long_snapshot(mode, count, f, number, is_lost):
    cell = blocking_cell(mode, count, f)
    domains = {server: server.domain for server in cell.servers}
    for domain in domains.values():
        domain.held = []
    if is_lost:
        lose_disk(cell[number])
    else:
        cell[number].core.recover()
    cell.run_until(lambda: any(domain.held for domain in domains.values()))
    for _ in range(3):
        cell.run(300)
        assert cell.is_answered(cell.submit(b"append a x"))

    for server, domain in domains.items():
        held, domain.held = domain.held, None
        for frame in held:
            server.core.on_domain_frames(domain.name, domain.receive(frame), cell.now_ms)
    replaced(cell, number)
    assert len(donors(cell)) == f + 1
    assert cell[number].seen("replacement_retried") == []


@pytest.mark.parametrize("cause", ["no state", "a server is down"])
def test_all_servers_are_asked_if_naming_donors_cannot_help(cause):
    cell = blocking_cell()
    if cause == "a server is down":
        cell[3].is_up = False
        cell.run(2 * ELECTION_MS)
    if cause == "no state":
        lose_disk(cell[1])
    else:
        cell[1].core.recover()
    cell.run_until(lambda: cell[1].seen("domain_replaced"), ELECTION_MS)
    assert len(donors(cell)) == 3


@pytest.mark.parametrize("fault", ["withholds its offer", "offers another state", "crashes"])
def test_all_servers_are_asked_soon_after_a_donor_has_failed(fault):
    cell = blocking_cell("rebft")

    def spoil(sender, _receiver, message):
        if sender != 3 or not isinstance(message, StateOffer):
            return message
        cell[3].is_up = fault != "crashes"
        return StateOffer(message.slot, bytes(32)) if fault == "offers another state" else None

    cell.network = spoil
    cell[1].core.recover()
    cell.run_until(lambda: cell[1].seen("domain_replaced"), 4 * ELECTION_MS)
    assert cell.has_equal_states(0, 1, 2)


def test_a_server_cannot_block_one_group_of_donors_after_the_other():
    cell = blocking_cell()
    for number in range(3):
        cell[3].core.context.submit_command(0, StateWantedFrom(donors=(number,)).command)
        cell.run(100)
    assert donors(cell) == [0]
