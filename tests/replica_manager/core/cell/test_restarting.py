"""Which numbers nobody votes on after a restart of the cell.

Source: docs/protocol.md, L4; docs/decisions.md, 0016.
"""

import msgspec

from replica_manager.core.cell.effects import CellRestarted
from replica_manager.core.cell.entries import CellEntry, Progress, RestartBegun, Restarted
from replica_manager.core.cell.restarting import Restarting
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import Role
from tests.replica_manager.core.cell.ordered_cell import OrderedCell


def restarting(*cursors: int) -> Restarting:
    """Return a restart in which as many domains are back."""
    names = [DomainId(f"s{index % 2}.g{1 + index // 2}") for index in range(len(cursors))]
    back = Restarting(1, names)
    for name, cursor in zip(names, cursors, strict=True):
        back.note_back(name, cursor, 1)
    return back


def test_no_number_needs_the_vote_of_a_domain_that_may_lie_about_its_cursor() -> None:
    """Of four one claims to have done nothing, and says nothing any more: two of the others must be able to vote."""
    assert restarting(1, 82, 88, 99).settled_through(2, 1) == 87


def test_nobody_votes_on_what_any_domain_has() -> None:
    """From version 2 on: a server may end before all have executed what they lack, and both its domains with it."""
    assert restarting(1, 82, 88, 99).executed_through() == 98
    assert restarting(99).executed_through() == 98, "a server may leave, and fewer votes be needed from then on"
    assert restarting().executed_through() == 0


def test_with_fewer_back_all_of_them_have_to_be_able_to_vote() -> None:
    assert restarting(5, 9).settled_through(2, 1) == 8


def test_with_fewer_than_the_threshold_nothing_is_settled() -> None:
    assert restarting(5).settled_through(2, 1) == 0


def test_all_of_it_travels() -> None:
    """A server that goes on from a snapshot ends the restart as the others do."""
    waiting = restarting(5, 9)
    waiting.note_back(DomainId("s1.g1"), 7, 2)
    again = Restarting.of_row(waiting.row())
    assert (again.token, again.cursors, again.run_ids) == (
        1,
        (("s0.g1", 5), ("s1.g1", 7)),
        (("s0.g1", 1), ("s1.g1", 2)),
    )
    assert again.row() == waiting.row()


class Cell(OrderedCell):
    """A cell that restarts."""

    def propose(self, server: int, entry: CellEntry) -> list[CellRestarted]:
        """Apply the next entry; return the ends of restarts that follow from it."""
        if isinstance(entry, Progress):
            entry = msgspec.structs.replace(entry, seen=self.state.sequence)
        effects = self.order(entry, server)
        return [effect for effect in effects if isinstance(effect, CellRestarted)]

    def restart(self, cursor: int) -> CellRestarted:
        """Have all domains come back with one cursor."""
        self.propose(0, RestartBegun(self.state.sequence + 1))
        token = self.state.restart_token
        ends: list[CellRestarted] = []
        for name in ("s0.g1", "s0.g2", "s1.g1", "s1.g2"):
            ends += self.propose(int(name[1]), Restarted(name, cursor, token, 1))
        (end,) = ends
        return end


def progress(stable: int) -> Progress:
    """Return a report of a server that has so much stable, and nothing on its disks."""
    return Progress(0, stable, 0, 0, b"")


def test_what_was_stable_everywhere_is_settled_whatever_disks_have_lost() -> None:
    """No round is opened for such a number, and whoever has it may forget it."""
    cell = Cell()
    for server in (0, 1, 0, 1):
        cell.propose(server, progress(3))
    assert cell.restart(cursor=1).settled_through == 3


def test_what_a_server_had_stable_before_a_restart_is_open_there_again() -> None:
    """Else the other one, which has it stable first, would drop what this one still needs."""
    cell = Cell()
    cell.propose(0, progress(0))
    cell.propose(0, progress(2))
    assert cell.restart(cursor=1).settled_through == 0
    cell.propose(1, progress(2))
    assert cell.state.stable_all == 0
    cell.propose(0, progress(1))
    assert cell.state.stable_all == 1


def test_who_claims_what_is_ordered_behind_its_own_word_is_given_up_and_decides_nothing() -> None:
    """Of a number that counts as settled nobody votes: with one such word all that is yet to come had been settled."""
    cell = Cell()
    cell.state.version = 2
    cell.propose(0, RestartBegun(1))
    for name in ("s0.g1", "s0.g2"):
        assert not cell.propose(0, Restarted(name, 2, 1, 1))
    assert not cell.propose(1, Restarted("s1.g1", cell.state.sequence + 2, 1, 1))
    liar = cell.state.domains[DomainId("s1.g1")]
    assert (liar.role, liar.reason) == (Role.RETIRED, "came back with cursor 5, beyond the end of the order")
    (end,) = cell.propose(1, Restarted("s1.g2", cell.state.sequence + 1, 1, 1))
    assert (end.settled_through, dict(end.cursors)) == (4, {"s0.g1": 2, "s0.g2": 2, "s1.g2": 5})


def test_a_cell_of_version_1_believes_every_number() -> None:
    """Its older programs do, and an entry must do the same on all servers (decision 0026)."""
    cell = Cell()
    cell.propose(0, RestartBegun(1))
    for name in ("s0.g1", "s0.g2", "s1.g1"):
        assert not cell.propose(int(name[1]), Restarted(name, 2, 1, 1))
    (end,) = cell.propose(1, Restarted("s1.g2", 1_000, 1, 1))
    assert ("s1.g2", 1_000) in end.cursors


def test_a_restart_does_not_wait_for_who_was_given_up_at_its_end() -> None:
    cell = Cell()
    cell.state.version = 2
    cell.propose(0, RestartBegun(1))
    for name in ("s0.g1", "s0.g2", "s1.g1"):
        cell.propose(int(name[1]), Restarted(name, 2, 1, 1))
    (end,) = cell.propose(1, Restarted("s1.g2", 1_000, 1, 1))
    assert end.settled_through == 1
