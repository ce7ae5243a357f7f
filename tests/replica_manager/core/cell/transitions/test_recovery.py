"""The effects of entries about a recovery, and which are ignored.

Source: SPARE §4.5; docs/internals/rules.md, L6, L10.
"""

import pytest

from agreement.paxos.messages import ServerLeft
from replica_manager.core.cell.effects import (
    DomainFilled,
    Effect,
    RecoveryBegan,
    RecoveryEnded,
    RecoveryRefused,
    RoleChanged,
    StateEnded,
    StateRefused,
    StateWanted,
)
from replica_manager.core.cell.entries import (
    CellEntry,
    DomainReady,
    NextBooted,
    OpenClient,
    Promote,
    RecoveryAborted,
    RecoveryBegun,
    RecoveryPoint,
    RepairPoint,
    RestartBegun,
    SettleImage,
    Stopped,
    Suspected,
    Switch,
)
from replica_manager.core.cell.recoveries import LIGHTWEIGHT, RESILIENT, Recovery
from replica_manager.core.cell.state_points import RECOVERY
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.image_sets import DIVERSITY_SINCE
from replica_manager.protocol.roles import Role
from tests.replica_manager.core.cell.ordered_cell import OrderedCell

A0, P0, A1, P1 = (DomainId(name) for name in ("s0.g1", "s0.g2", "s1.g1", "s1.g2"))
FRESH_0, FRESH_1 = DomainId("s0.g3"), DomainId("s1.g3")


class Cell(OrderedCell):
    """The steps of a recovery on two servers."""

    def begin(self, kind: str = LIGHTWEIGHT) -> Recovery:
        self.order(RecoveryBegun(kind, self.state.recoveries.begun_count + 1, 5))
        current = self.state.recoveries.current
        assert current is not None
        return current

    def boot(self) -> None:
        for fresh in (FRESH_0, FRESH_1):
            self.order(NextBooted(fresh, 1))

    def point(self) -> tuple[Effect, ...]:
        return self.order(RecoveryPoint(RECOVERY, self.state.sequence, 1))

    def fill(self) -> None:
        for fresh in (FRESH_0, FRESH_1):
            self.order(DomainReady(fresh, self.state.open_point, self.state.sequence))

    def switch(self, fresh: DomainId) -> tuple[Effect, ...]:
        return self.order(Switch(fresh, self.state.sequence))

    def roles(self, *domains: DomainId) -> list[Role]:
        return [self.state.domains[domain].role for domain in domains]


def filled(kind: str = LIGHTWEIGHT) -> Cell:
    """A cell in which every next generation is filled."""
    cell = Cell()
    cell.begin(kind)
    cell.boot()
    cell.point()
    cell.fill()
    return cell


# -- begin ---------------------------------------------------------------------------------------------------------


def test_one_recovery_runs_at_a_time_and_a_duplicate_entry_is_ignored() -> None:
    cell = Cell()
    assert cell.order(RecoveryBegun(LIGHTWEIGHT, 1, 5)) == (RecoveryBegan(1, LIGHTWEIGHT, 5),)
    assert cell.order(RecoveryBegun(LIGHTWEIGHT, 2, 6)) == (RecoveryRefused(6),)
    for _ in range(2):
        cell.order(RecoveryAborted(1, "late"))
    assert cell.order(RecoveryBegun(LIGHTWEIGHT, 1, 0)) == ()
    assert cell.order(RecoveryBegun(LIGHTWEIGHT, 1, 7)) == (RecoveryRefused(7),)
    assert cell.order(RecoveryBegun(LIGHTWEIGHT, 2, 8)) == (RecoveryBegan(2, LIGHTWEIGHT, 8),)


def test_no_recovery_begins_while_the_cell_restarts() -> None:
    cell = Cell()
    cell.order(RestartBegun(9))
    assert cell.order(RecoveryBegun(LIGHTWEIGHT, 1, 5)) == (RecoveryRefused(5),)


# -- boots ---------------------------------------------------------------------------------------------------------


def test_one_next_generation_is_accepted_per_server() -> None:
    cell = Cell()
    current = cell.begin()
    reason = "next generation, recovery 1"
    assert cell.order(NextBooted(FRESH_0, 1)) == (RoleChanged(FRESH_0, Role.STARTING, reason),)
    assert cell.order(NextBooted(DomainId("s0.g4"), 1)) == ()
    assert [(one.fresh, one.boots) for one in current.renewals] == [(FRESH_0, 1), ("", 0)]
    assert cell.state.open_point == 0


@pytest.mark.parametrize(
    ("entry", "why"),
    [
        (NextBooted(FRESH_0, 2), "of another recovery"),
        (NextBooted(DomainId("s7.g3"), 1), "of a server that takes no part"),
        (NextBooted(P0, 1), "a name that is taken"),
    ],
)
def test_a_boot_for_another_recovery_is_ignored(entry: CellEntry, why: str) -> None:
    cell = Cell()
    current = cell.begin()
    assert cell.order(entry) == (), why
    assert [one.fresh for one in current.renewals] == ["", ""]


def test_a_boot_after_the_snapshot_position_or_without_a_recovery_is_ignored() -> None:
    cell = Cell()
    assert cell.order(NextBooted(FRESH_0, 0)) == ()
    current = cell.begin()
    current.point = 7
    assert cell.order(NextBooted(FRESH_0, 1)) == ()


# -- the point -----------------------------------------------------------------------------------------------------


def test_a_lightweight_recovery_asks_the_passive_replicas_once_all_have_booted() -> None:
    cell = Cell()
    current = cell.begin()
    assert cell.point() == ()
    cell.order(NextBooted(FRESH_0, 1))
    assert cell.point() == ()
    cell.order(NextBooted(FRESH_1, 1))
    assert cell.order(RecoveryPoint(RECOVERY, 0, 2)) == (), "of another recovery"
    (wanted,) = cell.point()
    assert isinstance(wanted, StateWanted)
    assert (wanted.point.kind, wanted.point.token, wanted.point.donors) == (RECOVERY, 1, (P0, P1))
    assert wanted.point.domains == (FRESH_0, FRESH_1)
    assert (current.point, current.kind) == (cell.state.sequence, LIGHTWEIGHT)
    assert cell.point() == (), "once"


def test_a_duplicate_snapshot_position_is_ignored_even_when_all_have_loaded() -> None:
    cell = filled()
    current = cell.state.recoveries.current
    assert current is not None
    at = current.point
    assert cell.point() == ()
    assert (current.point, cell.state.state_point) == (at, None)
    assert Cell().point() == (), "there is no recovery"


def test_a_resilient_recovery_asks_the_active_domains_too() -> None:
    cell = Cell()
    cell.begin(RESILIENT)
    cell.boot()
    (wanted,) = cell.point()
    assert isinstance(wanted, StateWanted)
    assert wanted.point.donors == (A0, P0, A1, P1)


@pytest.mark.parametrize("why", ["suspected", "was active", "missing", "elsewhere", "too few"])
def test_a_lightweight_one_becomes_resilient_where_passive_replicas_are_not_enough(why: str) -> None:
    """Only passive replicas that were never active or suspected, of every live server, and `T` of them."""
    cell = Cell()
    current = cell.begin()
    cell.boot()
    if why == "suspected":
        cell.order(Suspected(P0, "late", 0))
    elif why == "was active":
        cell.state.table.records[P0] = cell.state.domains[P0]._replace(was_active=True)
    elif why == "missing":
        cell.order(Stopped(P0, "killed", 0, 0))
    elif why == "elsewhere":
        record = cell.state.domains[P1]
        cell.state.table.records[P1] = record._replace(role=Role.RETIRED)
        cell.state.table.records[DomainId("s0.g9")] = record._replace(domain=DomainId("s0.g9"))
    else:
        cell.state.threshold = 3
    cell.point()
    assert current.kind == RESILIENT


def test_a_recovery_preempts_a_checkpoint_but_not_a_repair() -> None:
    cell = Cell()
    cell.begin()
    cell.boot()
    cell.order(RecoveryPoint("checkpoint", 0, 9))
    at = cell.state.open_point
    effects = cell.point()
    assert effects[:2] == (StateEnded(at), StateRefused(9, cell.state.sequence))
    other = Cell()
    other.begin()
    other.order(NextBooted(FRESH_0, 1))
    other.order(RepairPoint([FRESH_1], 0, other.state.sequence))
    other.order(NextBooted(FRESH_1, 1))
    assert other.point() == ()


def test_a_next_generation_that_is_filled_waits_for_its_turn() -> None:
    cell = Cell()
    cell.begin()
    cell.boot()
    cell.point()
    at = cell.state.open_point
    assert cell.order(DomainReady(FRESH_0, at, 0)) == (DomainFilled(FRESH_0),)
    assert cell.roles(FRESH_0) == [Role.STARTING]
    assert cell.order(DomainReady(FRESH_1, at, 0)) == (DomainFilled(FRESH_1), StateEnded(at))


# -- the switch ----------------------------------------------------------------------------------------------------


def test_a_switch_activates_the_passive_replica_and_makes_the_next_generation_passive() -> None:
    """The old domain runs on until its successor has caught up."""
    cell = filled()
    effects = cell.switch(FRESH_0)
    assert RoleChanged(FRESH_0, Role.PASSIVE, "recovery 1") in effects
    assert RoleChanged(P0, Role.ACTIVE, "recovery 1") in effects
    assert cell.roles(A0, P0, FRESH_0) == [Role.ACTIVE, Role.ACTIVE, Role.PASSIVE]
    current = cell.state.recoveries.current
    assert current is not None
    renewal = current.of_server(0)
    assert renewal is not None
    assert (renewal.old, renewal.successor, renewal.switched_at) == (A0, P0, cell.state.sequence)
    assert [record.domain for record in cell.state.lasting] == [P0, A1]


def test_one_server_switches_at_a_time_and_the_end_of_the_last_old_domain_is_the_end() -> None:
    cell = filled()
    cell.switch(FRESH_0)
    assert cell.switch(FRESH_1) == ()
    assert cell.switch(FRESH_0) == ()
    cell.order(Stopped(A0, "replaced", 0, 0))
    assert cell.switch(FRESH_1) != ()
    effects = cell.order(Stopped(A1, "replaced", 0, 0))
    assert RecoveryEnded(1, LIGHTWEIGHT, 5, (0, 1), ()) in effects


def test_a_switch_is_ignored_if_roles_changed_since_or_its_domain_is_not_filled() -> None:
    """L5."""
    cell = filled()
    seen = cell.state.sequence
    cell.order(Suspected(P1, "late", 0))
    assert cell.order(Switch(FRESH_0, seen)) == ()
    assert cell.order(Switch(FRESH_0, seen + 1)) != ()
    early = Cell()
    early.begin()
    early.boot()
    early.point()
    assert early.switch(FRESH_0) == ()
    assert early.switch(P0) == ()
    assert Cell().switch(FRESH_0) == ()


def test_without_a_clean_passive_replica_the_next_generation_only_fills_that_gap() -> None:
    cell = filled()
    cell.order(Suspected(P0, "late", 0))
    cell.switch(FRESH_0)
    assert cell.roles(A0, FRESH_0, P0) == [Role.ACTIVE, Role.PASSIVE, Role.RETIRED]
    current = cell.state.recoveries.current
    assert current is not None
    assert (current.renewed, current.leaving) == ([0], ())


def test_if_a_fault_has_activated_the_passive_replica_the_older_active_domain_goes() -> None:
    cell = filled()
    cell.order(Promote(P0, cell.state.sequence))
    cell.switch(FRESH_0)
    current = cell.state.recoveries.current
    assert current is not None
    renewal = current.of_server(0)
    assert renewal is not None
    assert (renewal.old, renewal.successor) == (A0, P0)


def test_a_suspected_active_one_goes_before_an_older_one() -> None:
    cell = filled()
    cell.order(Promote(P0, cell.state.sequence))
    cell.order(Suspected(P0, "late", 0))
    cell.switch(FRESH_0)
    current = cell.state.recoveries.current
    assert current is not None
    renewal = current.of_server(0)
    assert renewal is not None
    assert (renewal.old, renewal.successor) == (P0, A0)


def test_a_passive_replica_on_a_server_without_an_active_domain_stays_passive() -> None:
    cell = filled()
    cell.order(Stopped(A0, "killed", 0, 0))
    cell.switch(FRESH_0)
    assert cell.roles(FRESH_0, P0) == [Role.PASSIVE, Role.PASSIVE]
    current = cell.state.recoveries.current
    assert current is not None
    assert current.renewed == [0]


# -- ends ----------------------------------------------------------------------------------------------------------


def test_an_abort_closes_the_snapshot_position_and_leaves_out_unloaded_domains() -> None:
    cell = Cell()
    cell.begin()
    cell.boot()
    cell.point()
    at = cell.state.open_point
    cell.order(DomainReady(FRESH_0, at, 0))
    assert cell.order(RecoveryAborted(2, "late")) == (), "of another recovery"
    assert StateEnded(at) in cell.order(RecoveryAborted(1, "late"))
    assert cell.state.state_point is None
    current = cell.state.recoveries.current
    assert current is not None
    assert current.given_up == [(1, "late")]
    assert cell.order(RecoveryAborted(1, "late")) == (), "those who are left are filled"


def test_an_abort_leaves_an_unrelated_snapshot_position_open() -> None:
    cell = Cell()
    cell.begin()
    cell.order(RecoveryPoint("checkpoint", 0, 9))
    effects = cell.order(RecoveryAborted(1, "late"))
    assert [type(effect) for effect in effects] == [RecoveryEnded]
    assert cell.state.open_point == 2


def test_without_a_recovery_there_is_nothing_to_abort() -> None:
    cell = Cell()
    assert cell.order(RecoveryAborted(0, "late")) == ()


@pytest.mark.parametrize(("version", "skipped"), [(6, ()), (7, ((1, "it left the cell"),))])
def test_a_server_that_leaves_is_skipped(version: int, skipped: tuple[tuple[int, str], ...]) -> None:
    cell = filled()
    cell.state.version = version
    cell.switch(FRESH_0)
    cell.order(Stopped(A0, "replaced", 0, 0))
    effects = cell.order(ServerLeft(1, True))
    assert RecoveryEnded(1, LIGHTWEIGHT, 5, (0,), skipped) in effects
    assert cell.state.recoveries.debt == len(skipped)


@pytest.mark.parametrize(("version", "skipped"), [(6, []), (7, [(1, "server 1 is not in the cell")])])
def test_a_server_that_is_out_of_the_cell_is_skipped(version: int, skipped: list[tuple[int, str]]) -> None:
    cell = Cell()
    cell.state.version = version
    cell.order(ServerLeft(1, True))
    assert cell.begin().given_up == skipped


def test_an_entry_without_effect_makes_no_other_entry_stale() -> None:
    cell = Cell()
    cell.order(OpenClient(bytes(16), 0))
    assert cell.state.roles_changed_at == 0
    cell.order(Suspected(P0, "late", 0))
    assert cell.state.roles_changed_at == 2
    cell.order(Suspected(P0, "late again", 0))
    assert (cell.state.roles_changed_at, cell.state.domains[P0].suspicion) == (2, "late")


@pytest.mark.parametrize("is_passive_activated", [False, True])
@pytest.mark.parametrize(("image", "staying"), [("a-1", P0), ("b-1", A0)])
def test_a_switch_keeps_both_images_of_a_server(image: str, staying: DomainId, is_passive_activated: bool) -> None:
    cell = Cell()
    cell.state.version = DIVERSITY_SINCE
    cell.order(SettleImage(0, "a-1,b-1", 1))
    current = cell.begin()
    cell.order(NextBooted(FRESH_0, 1, image, 1))
    cell.order(NextBooted(FRESH_1, 1))
    cell.point()
    cell.fill()
    if is_passive_activated:
        cell.state.table.change(cell.state.domains[P0], Role.ACTIVE, "offered", cell.state.sequence)
    cell.switch(FRESH_0)
    remaining = [one for one in cell.state.domains_of(0) if one.role is not Role.RETIRED]
    roles = {one.domain: one.role for one in remaining if one.domain not in current.leaving}
    assert roles == {staying: Role.ACTIVE, FRESH_0: Role.PASSIVE}
