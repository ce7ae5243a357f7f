"""Which requests are not voted on again after a cell restart.

Source: docs/internals/rules.md, L4; docs/internals/decisions.md, 0016.
"""

import msgspec

from replica_manager.core.cell.effects import CellRestarted
from replica_manager.core.cell.entries import CellEntry, Progress, RestartBegun, Restarted
from replica_manager.core.cell.restarting import Restarting
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import Role
from tests.replica_manager.core.cell.ordered_cell import OrderedCell


def restarting(*cursors: int) -> Restarting:
    """Return a restart in which one domain is back for each cursor."""
    names = [DomainId(f"s{index % 2}.g{1 + index // 2}") for index in range(len(cursors))]
    back = Restarting(1, names)
    for name, cursor in zip(names, cursors, strict=True):
        back.note_back(name, cursor, 1)
    return back


def test_no_request_needs_the_vote_of_a_domain_that_may_lie_about_its_cursor() -> None:
    """One of four claims to have executed nothing and then stays silent. Two others must be able to vote."""
    assert restarting(1, 82, 88, 99).settled_through(2, 1) == 87


def test_no_vote_is_taken_on_a_request_that_any_disk_holds() -> None:
    """From version 2: a server may stop, with both its domains, before all domains have caught up."""
    assert restarting(1, 82, 88, 99).executed_through() == 98
    assert restarting(99).executed_through() == 98, "a server may leave, and fewer votes be needed from then on"
    assert restarting().executed_through() == 0


def test_if_few_domains_are_back_all_of_them_must_be_able_to_vote() -> None:
    assert restarting(5, 9).settled_through(2, 1) == 8


def test_with_fewer_than_the_threshold_nothing_is_settled() -> None:
    assert restarting(5).settled_through(2, 1) == 0


def test_a_restart_survives_a_snapshot() -> None:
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
        """Apply the next entry, and return the `CellRestarted` effects."""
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
    """Return the report of a server with this stable prefix and nothing on its disks."""
    return Progress(0, stable, 0, 0, b"")


def test_a_request_that_was_stable_everywhere_is_settled_whatever_the_disks_lost() -> None:
    """No round is opened for it, and every server may drop it."""
    cell = Cell()
    for server in (0, 1, 0, 1):
        cell.propose(server, progress(3))
    assert cell.restart(cursor=1).settled_through == 3


def test_a_restart_resets_the_stable_prefix_that_each_server_has_reported() -> None:
    """Otherwise a faster server would drop data that a slower one still needs."""
    cell = Cell()
    cell.propose(0, progress(0))
    cell.propose(0, progress(2))
    assert cell.restart(cursor=1).settled_through == 0
    cell.propose(1, progress(2))
    assert cell.state.stable_all == 0
    cell.propose(0, progress(1))
    assert cell.state.stable_all == 1


def test_a_domain_with_a_cursor_beyond_the_log_is_retired_and_settles_nothing() -> None:
    """One such claim would otherwise settle all future requests without a vote."""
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


def test_a_cell_at_version_1_believes_every_cursor() -> None:
    """Its older releases do, and an entry must have the same effect on all servers (decision 0026)."""
    cell = Cell()
    cell.propose(0, RestartBegun(1))
    for name in ("s0.g1", "s0.g2", "s1.g1"):
        assert not cell.propose(int(name[1]), Restarted(name, 2, 1, 1))
    (end,) = cell.propose(1, Restarted("s1.g2", 1_000, 1, 1))
    assert ("s1.g2", 1_000) in end.cursors


def test_a_restart_does_not_wait_for_a_domain_that_is_retired_for_its_cursor() -> None:
    cell = Cell()
    cell.state.version = 2
    cell.propose(0, RestartBegun(1))
    for name in ("s0.g1", "s0.g2", "s1.g1"):
        cell.propose(int(name[1]), Restarted(name, 2, 1, 1))
    (end,) = cell.propose(1, Restarted("s1.g2", 1_000, 1, 1))
    assert end.settled_through == 1
