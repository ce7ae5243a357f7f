"""With which disks a server that has left may resume (docs/internals/rules.md, L15)."""

import pytest

from agreement.changes import ServerJoined, ServerLeft
from replica_manager.core.cell.effects import RepairRefused
from replica_manager.core.cell.entries import (
    CellEntry,
    Convicted,
    Dissented,
    DomainReady,
    Promote,
    RecoveryBegun,
    RepairPoint,
    Resolve,
    RestartBegun,
    Resuming,
    Retire,
    SettleImage,
    SkipConsent,
    Stalled,
    Suspected,
    VersionRaised,
)
from replica_manager.core.cell.recoveries import LIGHTWEIGHT
from replica_manager.core.cell.state import CellState, encode_joiners
from replica_manager.core.cell.transitions.absence import resumable
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.reasons import DISSENT
from replica_manager.protocol.roles import Role
from tests.replica_manager.core.cell.ordered_cell import OrderedCell

ACTIVE, PASSIVE, FIRST, SECOND = (DomainId(f"s1.g{generation}") for generation in range(1, 5))
RECOVERY = RecoveryBegun(LIGHTWEIGHT, 1, 0)


def left_after(*entries: CellEntry, version: int = 4, f: int = 1) -> OrderedCell:
    cell = OrderedCell(f)
    for entry in (VersionRaised(version, 0), SettleImage(1, "first", 1), *entries, ServerLeft(1, fenced=False)):
        cell.order(entry)
    return cell


@pytest.mark.parametrize(
    ("entry", "disks"),
    [
        (Stalled(1, 2, ["s0.g1"], 1, is_late=True), [ACTIVE, PASSIVE]),
        (Suspected(ACTIVE, DISSENT, 0), [PASSIVE]),
        (Convicted(PASSIVE, 1, "it lied", 0), [ACTIVE]),
        (RECOVERY, []),
        (RestartBegun(3), []),
    ],
)
def test_which_disks_a_departure_lists(entry: CellEntry, disks: list[DomainId]) -> None:
    state = left_after(entry).state
    assert resumable(state, 1) == disks
    assert CellState.decode(state.encode()).absences == state.absences


def test_released_versions_list_no_disks() -> None:
    assert left_after(version=3).state.absences == {}


def test_a_disk_on_another_image_than_the_settled_one_is_refused() -> None:
    cell = left_after()
    cell.state.roll_outs.settled[1] = "second"
    assert cell.order(Resuming(FIRST, ACTIVE, 1)) == (RepairRefused((FIRST,)),)


@pytest.mark.parametrize("was_active", [False, True])
def test_a_domain_inherits_its_image_and_its_exposure_to_requests(was_active: bool) -> None:
    cell = left_after(*[Promote(PASSIVE, 2)] * was_active)
    cell.order(Resuming(FIRST, ACTIVE, 1))
    cell.order(Resuming(SECOND, PASSIVE, 1))
    assert cell.order(Resuming(SECOND, PASSIVE, 1)) == (RepairRefused((SECOND,)),), "a relayed entry may come twice"
    cell.order(ServerJoined(1, 2, encode_joiners(FIRST, SECOND)))
    record = cell.state.domains[SECOND]
    assert (record.role, record.image, record.was_active, cell.state.absences) == (
        Role.PASSIVE,
        "first",
        was_active,
        {},
    )


@pytest.mark.parametrize(
    "entries",
    [
        [Convicted(ACTIVE, 1, "it lied", 0)],
        [Suspected(ACTIVE, DISSENT, 0)],
        [Dissented(ACTIVE, 0)],
        [Retire(ACTIVE, "the operator has doubts", 0)],
        [RECOVERY],
        [RestartBegun(5)],
        [Resolve(2, "skip", 1), SkipConsent(2, 1, True, [], True)],
    ],
)
def test_a_revocation_also_retires_a_domain_that_has_begun_to_resume(entries: list[CellEntry]) -> None:
    cell = left_after()
    for entry in (Resuming(FIRST, ACTIVE, 1), *entries):
        cell.order(entry)
    assert cell.role_of(FIRST) is Role.RETIRED
    assert cell.order(Resuming(SECOND, PASSIVE, 1)) == (RepairRefused((SECOND,)),)


def test_the_skip_of_a_request_after_the_departure_revokes_nothing() -> None:
    cell = left_after()
    cell.advance(1)
    cell.order(Resolve(4, "skip", 1))
    cell.order(SkipConsent(4, 1, True, [], True))
    assert (cell.state.poison.skipped, resumable(cell.state, 1)) == ({4}, [ACTIVE, PASSIVE])


def test_a_skip_revokes_if_a_peer_that_has_left_since_may_have_sent_the_update() -> None:
    """Request 4 is stable only on server 2, which passes its update to the resuming domain and crashes."""
    cell = left_after(f=2)
    cell.advance(1)
    cell.order(Resuming(FIRST, ACTIVE, 1))
    cell.order(ServerLeft(2, fenced=True))
    cell.order(Resolve(4, "skip", 1))
    cell.order(SkipConsent(4, 1, True, [], True))
    assert (cell.state.poison.skipped, cell.role_of(FIRST), resumable(cell.state, 1)) == ({4}, Role.RETIRED, [])


def test_of_three_replicas_the_one_that_was_being_replaced_is_tried_last() -> None:
    late = Stalled(1, 2, ["s0.g1"], 1, is_late=True)
    cell = left_after(late, Promote(PASSIVE, 3), RepairPoint([FIRST], 0, 4, "first", 1), DomainReady(FIRST, 5, 5))
    assert resumable(cell.state, 1) == [PASSIVE, FIRST, ACTIVE]
