"""The effects of entries about checkpoints, exports and repairs.

Source: docs/internals/rules.md, M12.
"""

import pytest

from agreement.paxos.messages import ServerLeft
from replica_manager.core.cell.effects import (
    DomainFilled,
    Effect,
    RepairRefused,
    RoleChanged,
    StateCompared,
    StateEnded,
    StateRefused,
    StateWanted,
)
from replica_manager.core.cell.entries import (
    CellEntry,
    Convicted,
    DomainReady,
    PointClosed,
    Promote,
    RecoveryPoint,
    RepairPoint,
    Stopped,
    Suspected,
)
from replica_manager.core.cell.state_points import CHECKPOINT, EXPORT, REPAIR
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import Role
from tests.replica_manager.core.cell.ordered_cell import OrderedCell

A0, P0, A1, P1 = (DomainId(name) for name in ("s0.g1", "s0.g2", "s1.g1", "s1.g2"))
FRESH, SECOND, OTHER = (DomainId(name) for name in ("s0.g3", "s0.g4", "s1.g3"))


class Cell(OrderedCell):
    """A cell that takes snapshots."""

    def checkpoint(self, token: int = 5) -> tuple[Effect, ...]:
        return self.order(RecoveryPoint(CHECKPOINT, 0, token))

    def export(self, server: int = 0, token: int = 5, attempt: int = 0) -> tuple[Effect, ...]:
        return self.order(RecoveryPoint(EXPORT, 0, token, attempt), server)

    def repair(self, *domains: DomainId, attempt: int = 0, seen: int | None = None) -> tuple[Effect, ...]:
        return self.order(RepairPoint(list(domains), attempt, self.state.sequence if seen is None else seen))


# -- checkpoints -----------------------------------------------------------------------------------------------------


def test_at_a_checkpoint_every_active_and_passive_domain_sends_its_snapshot() -> None:
    cell = Cell()
    cell.order(Stopped(P1, "killed", 0, 0))
    (wanted,) = cell.checkpoint()
    assert isinstance(wanted, StateWanted)
    point = wanted.point
    assert (point.point, point.kind, point.donors, point.token) == (2, CHECKPOINT, (A0, P0, A1), 5)
    assert cell.checkpoint(6) == (StateRefused(6, 2),)


def test_a_checkpoint_ends_with_the_digests_of_its_snapshots() -> None:
    cell = Cell()
    cell.checkpoint()
    digests = [(str(A0), bytes(32)), (str(P0), b"x" * 32)]
    assert cell.order(PointClosed(9, digests)) == ()
    compared = StateCompared(1, 5, tuple(digests), missing=(DomainId("s1.g1"), DomainId("s1.g2")))
    assert cell.order(PointClosed(1, digests), server=1) == (compared,)
    assert cell.state.state_point is None
    assert cell.order(PointClosed(1, digests)) == (), "every server that knows orders it"


def test_a_repair_is_not_closed_like_a_checkpoint() -> None:
    cell = Cell()
    cell.repair(FRESH)
    assert cell.order(PointClosed(1, [])) == ()
    assert cell.state.open_point == 1


# -- exports ---------------------------------------------------------------------------------------------------------


def test_an_export_has_the_donors_of_a_repair_on_its_server() -> None:
    cell = Cell()
    (wanted,) = cell.export()
    assert isinstance(wanted, StateWanted)
    point = wanted.point
    assert (point.kind, point.donors, point.token, point.domains, point.host) == (EXPORT, (P0, P1), 5, (), 0)


def test_a_further_attempt_replaces_the_earlier_one_and_asks_all_domains() -> None:
    cell = Cell()
    cell.export()
    ended, wanted = cell.export(attempt=1)
    assert ended == StateEnded(1)
    assert isinstance(wanted, StateWanted)
    assert (wanted.point.donors, wanted.point.attempt) == ((A0, P0, A1, P1), 1)


def test_an_export_waits_for_points_of_others() -> None:
    cell = Cell()
    cell.export(server=1)
    assert cell.export(server=0, token=6) == (StateRefused(6, 1),)
    other = Cell()
    other.checkpoint()
    assert other.export(token=6) == (StateRefused(6, 1),)


def test_a_server_that_has_left_exports_nothing_and_its_export_ends_with_it() -> None:
    cell = Cell()
    cell.export(server=1)
    assert StateEnded(1) in cell.order(ServerLeft(1, True))
    assert cell.state.state_point is None
    assert cell.export(server=1) == ()


def test_only_its_own_server_ends_an_export() -> None:
    cell = Cell()
    cell.export(server=1)
    assert cell.order(PointClosed(1, []), server=0) == ()
    assert cell.order(PointClosed(1, []), server=1) == (StateEnded(1),)
    assert cell.state.state_point is None


# -- repairs ---------------------------------------------------------------------------------------------------------


def test_a_repair_registers_its_fresh_domains_and_asks_as_few_donors_as_possible() -> None:
    cell = Cell()
    cell.order(Stopped(P0, "killed", 0, 0))
    changed, wanted = cell.repair(FRESH)
    assert changed == RoleChanged(FRESH, Role.STARTING, "to be filled")
    assert isinstance(wanted, StateWanted)
    point = wanted.point
    assert (point.kind, point.donors, point.domains, point.host, point.attempt) == (REPAIR, (A0, P1), (FRESH,), 0, 0)
    assert cell.state.next_generation[0] == 4


def test_another_servers_repair_is_refused_while_one_is_open_and_the_own_one_is_replaced() -> None:
    cell = Cell()
    cell.repair(FRESH)
    assert cell.repair(OTHER) == (RepairRefused((OTHER,)),)
    ended, wanted = cell.repair(FRESH, attempt=1)
    assert ended == StateEnded(1)
    assert isinstance(wanted, StateWanted)
    assert (wanted.point.attempt, wanted.point.donors) == (1, (A0, P0, A1, P1))
    assert cell.state.domains[FRESH].since == 3


def test_a_point_that_was_ordered_twice_is_ignored() -> None:
    """Its domain is filled from the first one."""
    cell = Cell()
    cell.repair(FRESH, seen=0)
    assert cell.repair(FRESH, seen=0) == (RepairRefused((FRESH,)),)
    assert cell.repair(FRESH, seen=1) != (RepairRefused((FRESH,)),)


@pytest.mark.parametrize("domains", [(P0,), (FRESH, OTHER), (FRESH, FRESH), ()])
def test_a_repair_with_invalid_domains_is_refused(domains: tuple[DomainId, ...]) -> None:
    """A name that is taken, domains of two servers, a duplicate, or none."""
    assert Cell().repair(*domains) == (RepairRefused(domains),)


@pytest.mark.parametrize(
    ("version", "state_format", "is_refused"),
    [(2, 1, True), (2, 2, False), (2, 3, False), (2, 0, False), (1, 1, False)],
)
def test_a_domain_that_cannot_read_the_snapshot_format_is_refused(
    version: int, state_format: int, is_refused: bool
) -> None:
    """The format was raised after its boot. Some domains report no format, and version 1 does not check."""
    cell = Cell()
    cell.state.version, cell.state.roll_outs.state_format = version, 2
    effects = cell.order(RepairPoint([FRESH], 0, 0, "image-1", state_format))
    assert (effects == (RepairRefused((FRESH,)),)) is is_refused
    assert cell.state.is_present(FRESH) is not is_refused


@pytest.mark.parametrize("kind", [CHECKPOINT, EXPORT])
def test_a_repair_preempts_a_checkpoint_and_reports_that(kind: str) -> None:
    """Otherwise a domain that never sends its snapshot could block its own replacement."""
    cell = Cell()
    cell.order(RecoveryPoint(kind, 0, 5), server=1)
    assert cell.repair(FRESH)[:2] == (StateEnded(1), StateRefused(5, 2))


def test_a_filled_domain_becomes_passive_and_its_point_ends_with_the_last_one() -> None:
    cell = Cell()
    cell.repair(FRESH, SECOND)
    ready = cell.order(DomainReady(FRESH, 1, 1))
    assert ready[0] == RoleChanged(FRESH, Role.PASSIVE, "repaired")
    assert StateEnded(1) not in ready
    assert cell.state.state_point is not None
    assert cell.state.state_point.domains == (SECOND,)
    assert StateEnded(1) in cell.order(DomainReady(SECOND, 1, 1))
    assert cell.order(DomainReady(SECOND, 1, 1)) == ()
    assert cell.order(DomainReady(P1, 1, 1)) == ()
    assert cell.order(DomainReady(DomainId("s0.g9"), 1, 1)) == ()


def test_a_filled_domain_of_a_server_that_is_to_join_waits_for_that() -> None:
    cell = Cell()
    cell.order(ServerLeft(1, True))
    cell.repair(OTHER)
    assert cell.order(DomainReady(OTHER, 2, 2)) == (DomainFilled(OTHER), StateEnded(2))
    assert cell.state.domains[OTHER].role is Role.STARTING


@pytest.mark.parametrize("entry", [Stopped(FRESH, "killed", 0, 0), Convicted(FRESH, 1, "differs", 0)])
def test_a_fresh_domain_that_ends_ends_its_point(entry: CellEntry) -> None:
    cell = Cell()
    cell.repair(FRESH)
    assert StateEnded(1) in cell.order(entry)
    assert cell.state.state_point is None


def test_the_departure_of_a_server_ends_its_repair() -> None:
    cell = Cell()
    cell.repair(OTHER)
    assert StateEnded(1) in cell.order(ServerLeft(1, True))


def test_a_donor_that_ends_ends_no_point() -> None:
    cell = Cell()
    cell.repair(FRESH)
    assert StateEnded(1) not in cell.order(Stopped(P1, "killed", 0, 0))
    assert cell.state.open_point == 1


def test_a_suspected_domain_sends_its_snapshot_only_where_others_are_too_few() -> None:
    cell = Cell()
    cell.order(Promote(P1, 0))
    cell.order(Suspected(P0, "late", 0))
    wanted = cell.repair(FRESH)[-1]
    assert isinstance(wanted, StateWanted)
    assert wanted.point.donors == (A0, A1)
