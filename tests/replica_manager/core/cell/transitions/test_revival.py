"""Crashed domains stay revivable while the cell needs them, and a restart boots them again.

Source: docs/internals/rules.md, L4 and D2; docs/internals/decisions.md, 0030.
"""

from collections.abc import Mapping

import pytest

from agreement.changes import ServerLeft
from replica_manager.core.cell.copies import copies, copies_needed, has_enough_copies, has_enough_without
from replica_manager.core.cell.effects import CellRestarted, Effect, RoleChanged
from replica_manager.core.cell.entries import (
    CellEntry,
    Convicted,
    DomainReady,
    Ended,
    Paused,
    Progress,
    RebootWanted,
    RepairPoint,
    Resolve,
    RestartBegun,
    Restarted,
    Retire,
    RollOutBegun,
    SettleImage,
    SkipConsent,
    Stopped,
    Suspected,
    VersionRaised,
)
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.restart import departure_helps, end_entry, revivable, stays_without_domains
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.modes import Determinism, ModeName
from replica_manager.protocol.reasons import AHEAD_OF_HELD_REQUEST, BOOTED_AGAIN, EXECUTED_SKIPPED, IMAGE_UNWANTED
from replica_manager.protocol.roles import Role
from tests.replica_manager.core.cell.ordered_cell import OrderedCell

A0, P0, A1, P1, A2, P2 = (DomainId(f"s{server}.g{generation}") for server in range(3) for generation in (1, 2))
FRESH, LATER = DomainId("s0.g3"), DomainId("s0.g4")


class Cell(OrderedCell):
    """A cell that has ordered ten entries, the first of which raised its version."""

    def __init__(
        self, f: int = 1, version: int = 3, mode: ModeName = "spare", determinism: Determinism = "strict"
    ) -> None:
        self.state = CellState(f, 10, mode=mode, determinism=determinism)
        self.order(VersionRaised(version, 0))
        self.advance(9)

    def crash(self, *domains: DomainId, at: int = 0) -> None:
        for domain in domains:
            self.order(end_entry(self.state, domain, "killed", at, at))

    def convict(self, *domains: DomainId) -> None:
        for domain in domains:
            self.order(Convicted(domain, 0, "differs", self.state.sequence))

    def repair(self, domain: DomainId, image: str = "") -> None:
        self.order(RepairPoint([domain], 0, self.state.sequence, image))
        self.order(DomainReady(domain, self.state.sequence, self.state.sequence))

    def report(self, stable: int = 0, durable: int = 0) -> None:
        for server in self.state.live_servers:
            self.order(Progress(self.state.sequence, stable, durable, 0, b""), server)

    def skip(self, sequence: int) -> None:
        self.order(Resolve(sequence, "skip", 9))
        for server in self.state.live_servers:
            self.order(SkipConsent(sequence, 9, True, [], True), server)

    def want_reboot(self, attempt: int = 0) -> int:
        assert self.order(RebootWanted(self.state.sequence, attempt)) == ()
        return self.state.sequence

    def begin(self) -> tuple[Effect, ...]:
        return self.order(RestartBegun(self.state.sequence + 1))

    def come_back(self, cursors: Mapping[DomainId, int] | None = None) -> CellRestarted:
        """Report every domain as back, with cursor 1 unless it is in `cursors`."""
        effects: tuple[Effect, ...] = ()
        for domain in sorted(record.domain for record in copies(self.state)):
            effects += self.order(Restarted(domain, (cursors or {}).get(domain, 1), self.state.restart_token, 7))
        (end,) = [effect for effect in effects if isinstance(effect, CellRestarted)]
        return end

    def revivable(self) -> list[DomainId]:
        return [record.domain for record in revivable(self.state)]

    def active(self) -> list[DomainId]:
        return [record.domain for record in self.state.domains_in(Role.ACTIVE)]


# -- copies of the state -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("f", "crashed", "faulty", "needed"),
    [
        (1, [], [], 3),
        (1, [A0], [], 3),
        (1, [], [A0], 2),
        (1, [], [A0, A1], 2),
        (2, [P0], [A0], 4),
        (2, [], [A0, P0], 3),
    ],
)
def test_each_domain_proven_faulty_lowers_the_copies_needed_down_to_the_threshold(
    f: int, crashed: list[DomainId], faulty: list[DomainId], needed: int
) -> None:
    cell = Cell(f)
    cell.convict(*faulty)
    cell.crash(*crashed)
    assert copies_needed(cell.state) == needed


def test_a_faulty_domain_lowers_the_copies_needed_only_until_it_is_replaced() -> None:
    cell = Cell()
    cell.convict(P0)
    cell.repair(FRESH)
    assert copies_needed(cell.state) == 3
    cell.crash(FRESH)
    assert copies_needed(cell.state) == 3, "the last occupant of the vacant place only crashed"


def test_a_starting_domain_does_not_replace_a_faulty_one_yet() -> None:
    cell = Cell()
    cell.convict(P0)
    cell.order(RepairPoint([FRESH], 0, cell.state.sequence))
    assert copies_needed(cell.state) == 2


@pytest.mark.parametrize(("crashed", "is_enough"), [([], True), ([P0], True), ([P0, P1], False)])
def test_the_copies_suffice_if_t_of_them_are_correct(crashed: list[DomainId], is_enough: bool) -> None:
    cell = Cell()
    cell.crash(*crashed)
    assert has_enough_copies(cell.state) is is_enough


def test_no_copy_can_be_spared_during_a_restart() -> None:
    cell = Cell()
    cell.begin()
    assert not has_enough_copies(cell.state)


@pytest.mark.parametrize(
    ("f", "crashed", "is_enough"),
    [(1, [A0], True), (1, [P1], False), (2, [A1], True), (2, [A1, P1], False)],
)
def test_a_server_can_be_spared_if_the_others_reach_the_threshold_after_its_departure(
    f: int, crashed: list[DomainId], is_enough: bool
) -> None:
    cell = Cell(f)
    cell.crash(*crashed)
    assert has_enough_without(cell.state, 0) is is_enough


@pytest.mark.parametrize(("retired", "role"), [([P1], Role.RETIRED), ([P1, A1], Role.PASSIVE)])
def test_an_operator_cannot_retire_one_of_the_last_t_copies(retired: list[DomainId], role: Role) -> None:
    cell = Cell()
    cell.crash(*retired)
    effects = cell.order(Retire(P0, "by command", cell.state.sequence))
    assert cell.role_of(P0) is role
    assert (effects == ()) is (role is Role.PASSIVE)


def test_an_operator_can_always_retire_a_starting_domain() -> None:
    cell = Cell()
    cell.crash(P0, P1)
    cell.order(RepairPoint([FRESH], 0, cell.state.sequence))
    cell.order(Retire(FRESH, "by command", cell.state.sequence))
    assert cell.role_of(FRESH) is Role.RETIRED


# -- which domains are revivable ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("version", "mode", "entry"),
    [(3, "spare", Ended(A0, "killed", 10, 0, 0)), (2, "spare", Stopped(A0, "killed", 10, 0)),
     (3, "appbft", Stopped(A0, "killed", 10, 0))],
)  # fmt: skip
def test_only_a_spare_cell_from_version_3_reports_a_crash_as_revivable(
    version: int, mode: ModeName, entry: Stopped
) -> None:
    assert end_entry(Cell(1, version, mode).state, A0, "killed") == entry


def test_a_domain_that_crashed_before_it_had_a_state_is_not_revivable() -> None:
    cell = Cell()
    cell.crash(P0)
    cell.order(RepairPoint([FRESH], 0, cell.state.sequence))
    cell.crash(FRESH)
    assert cell.revivable() == [P0]


@pytest.mark.parametrize(
    ("entry", "left"),
    [
        (Ended(P0, "reported twice", 0), [P0, P1]),
        (Stopped(P0, "its disk was deleted", 0), [P1]),
        (Convicted(P0, 0, "differs", 0), [P1]),
    ],
)
def test_a_crashed_domain_stays_revivable_until_it_is_retired_for_another_reason(
    entry: CellEntry, left: list[DomainId]
) -> None:
    cell = Cell()
    cell.crash(P0, P1)
    cell.order(entry)
    assert cell.revivable() == left
    cell.order(Stopped(A1, "no disk", 0))
    cell.report()
    assert list(cell.state.revival.ended) == left


def test_each_vacant_place_is_filled_by_the_domain_that_crashed_last() -> None:
    cell = Cell()
    cell.crash(P0, A1, P1)
    cell.repair(FRESH)
    assert cell.revivable() == [P1, A1], "server 0 has no vacant place"
    cell.crash(FRESH)
    assert cell.revivable() == [FRESH, P1, A1]


def test_crashed_domains_are_forgotten_as_soon_as_a_repair_gives_enough_copies() -> None:
    cell = Cell()
    cell.crash(P0, P1)
    cell.repair(FRESH)
    assert cell.revivable() == []


def test_the_log_is_kept_for_crashed_domains_while_they_are_needed() -> None:
    cell = Cell()
    cell.crash(P0, P1)
    cell.report(stable=8, durable=8)
    assert (cell.state.stable_all, cell.state.durable_all) == (8, 0)
    cell.repair(FRESH)
    cell.report()
    assert cell.state.durable_all == 8


def test_the_log_is_not_kept_for_a_crashed_domain_that_the_cell_can_do_without() -> None:
    cell = Cell()
    cell.crash(P0)
    cell.report(durable=8)
    assert (cell.revivable(), cell.state.durable_all) == ([], 8)


def test_a_crashed_domain_is_not_forgotten_once_the_servers_have_agreed_to_boot_it() -> None:
    cell = Cell()
    cell.crash(P0)
    cell.want_reboot()
    cell.report(durable=8)
    assert (cell.revivable(), cell.state.durable_all) == ([P0], 0)


def test_reports_that_did_not_cover_a_revived_disk_do_not_truncate_the_log() -> None:
    cell = Cell()
    cell.crash(P0, P1)
    cell.report(durable=8)
    cell.begin()
    cell.report(durable=8)
    cell.come_back()
    assert not cell.state.revival.ended
    cell.report(durable=3)
    assert cell.state.durable_all == 3


# -- images ------------------------------------------------------------------------------------------------------------


def _cell_with_a_crash_on(image: str) -> Cell:
    """Server 0's passive replica has crashed on `image`. The settled image is `old`."""
    cell = Cell()
    for server in (0, 1):
        cell.order(SettleImage(server, "old", 1))
    cell.order(Stopped(P0, "no disk", 0))
    cell.repair(FRESH, image)
    cell.crash(FRESH)
    return cell


@pytest.mark.parametrize(("image", "revived"), [("old", [FRESH, P1]), ("", [FRESH, P1]), ("other", [P1])])
def test_a_domain_on_an_unwanted_image_is_not_revived_if_the_others_suffice(
    image: str, revived: list[DomainId]
) -> None:
    cell = _cell_with_a_crash_on(image)
    cell.crash(P1)
    assert cell.revivable() == revived
    cell.begin()
    assert [record.suspicion for record in copies(cell.state)] == [""] * (2 + len(revived))


@pytest.mark.parametrize(("earlier", "suspicion"), [("", IMAGE_UNWANTED), ("late", "late")])
def test_a_domain_on_an_unwanted_image_is_revived_as_a_suspect_if_it_is_needed(earlier: str, suspicion: str) -> None:
    cell = _cell_with_a_crash_on("old")
    cell.repair(LATER, "other")
    cell.order(Suspected(LATER, earlier, 0))
    cell.crash(LATER)
    cell.order(Stopped(P1, "no disk", 0))
    cell.begin()
    assert (cell.role_of(LATER), cell.state.domains[LATER].suspicion) == (Role.PASSIVE, suspicion)


def test_an_unwanted_image_is_never_revived_where_one_vote_suffices() -> None:
    cell = _cell_with_a_crash_on("other")
    cell.order(Stopped(A0, "no disk", 0))
    cell.order(ServerLeft(1, True))
    assert cell.revivable() == []


def test_the_previous_image_stays_trusted_during_a_roll_out() -> None:
    cell = _cell_with_a_crash_on("old")
    cell.order(RollOutBegun(5, [(0, "new"), (1, "new")]))
    cell.state.roll_outs.settled[0] = "new"
    assert cell.revivable() == [FRESH]


# -- a server without domains ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("f", "crashed", "lost", "stays"),
    [
        (1, [], [A0], False),
        (1, [], [A0, P0], True),
        (1, [P1], [A0, P0], True),
        (1, [], [A0, P0, P1], False),
        (1, [A1], [A0, P0, P1], False),
        (1, [A0], [P0, A1, P1], True),
        (2, [A0, P0], [P1, P2], True),
    ],
)
def test_a_server_without_domains_stays_if_the_cell_can_recover_or_it_has_a_disk_to_boot(
    f: int, crashed: list[DomainId], lost: list[DomainId], stays: bool
) -> None:
    cell = Cell(f)
    cell.crash(*crashed)
    for domain in lost:
        cell.order(Stopped(domain, "no disk", 0))
    assert stays_without_domains(cell.state, 0) is stays


@pytest.mark.parametrize(
    ("is_fenced", "crashed", "helps"),
    [(False, [A0, P0], True), (False, [A0, P0, P1], False), (False, [P0, P1], False), (True, [A0, P0], False)],
)
def test_a_server_without_domains_leaves_if_that_lowers_the_threshold_to_what_the_others_have(
    is_fenced: bool, crashed: list[DomainId], helps: bool
) -> None:
    cell = Cell(f=2)
    cell.order(ServerLeft(2, is_fenced))
    cell.crash(*crashed)
    assert departure_helps(cell.state) is helps
    assert stays_without_domains(cell.state, 0) is (A0 in crashed and not helps)


def test_a_server_without_domains_does_not_stay_in_an_older_cell_or_after_it_has_left() -> None:
    older, smaller = Cell(version=2), Cell()
    older.crash(A0, P0)
    smaller.order(ServerLeft(0, True))
    assert not stays_without_domains(older.state, 0)
    assert not stays_without_domains(smaller.state, 0)


# -- the agreement to restart ------------------------------------------------------------------------------------------


def test_the_first_proposal_to_reboot_counts() -> None:
    cell = Cell()
    cell.crash(P0, P1)
    first = cell.want_reboot(attempt=2)
    cell.want_reboot(attempt=3)
    assert (cell.state.revival.wanted_at, cell.state.revival.attempt) == (first, 2)


@pytest.mark.parametrize("why", ["nothing to revive", "stale", "restarting"])
def test_a_needless_proposal_to_reboot_is_ignored(why: str) -> None:
    cell = Cell()
    if why == "restarting":
        cell.begin()
    if why != "nothing to revive":
        cell.crash(P0, P1)
    cell.order(RebootWanted(cell.state.sequence - (why == "stale"), 1))
    assert (cell.state.revival.wanted_at, cell.state.revival.attempt) == (0, 0)


@pytest.mark.parametrize(("is_answer_current", "doubtful"), [(True, 6), (False, 16)])
def test_requests_are_in_doubt_as_far_as_any_server_may_have_answered(is_answer_current: bool, doubtful: int) -> None:
    """A server that did not say how far it got may have answered everything before the restart."""
    cell = Cell()
    cell.crash(P0, P1)
    wanted_at = cell.want_reboot()
    cell.order(Paused(wanted_at, 4), 0)
    cell.order(Paused(wanted_at if is_answer_current else 3, 6), 1)
    cell.begin()
    revival = cell.state.revival
    assert (revival.doubtful_through, revival.wanted_at, revival.paused) == (doubtful, 0, {})


def test_a_restart_never_lowers_what_is_in_doubt() -> None:
    cell = Cell(f=2)
    cell.order(ServerLeft(2, True))
    left_at = cell.state.sequence
    cell.crash(P0, P1)
    wanted_at = cell.want_reboot()
    for server in (0, 1):
        cell.order(Paused(wanted_at, 4), server)
    cell.begin()
    assert cell.state.revival.doubtful_through == left_at


def test_attempts_are_counted_through_an_interrupted_restart_and_reset_by_a_power_failure() -> None:
    cell = Cell()
    cell.crash(P0, P1)
    cell.want_reboot(attempt=2)
    cell.begin()
    first = cell.state.sequence
    cell.begin()
    assert (cell.state.revival.attempt, cell.state.revival.doubtful_through) == (2, first)
    cell.come_back()
    cell.begin()
    assert (cell.state.revival.attempt, cell.state.revival.doubtful_through) == (0, cell.state.sequence)


# -- the restart -------------------------------------------------------------------------------------------------------


def test_a_restart_waits_for_the_crashed_domains_too() -> None:
    cell = Cell()
    cell.crash(A0, P1)
    effects = cell.begin()
    assert [effect for effect in effects if isinstance(effect, RoleChanged)] == [
        RoleChanged(domain, Role.PASSIVE, BOOTED_AGAIN) for domain in (A0, P1)
    ]
    assert cell.revivable() == []
    assert [domain for domain, _ in cell.come_back().cursors] == [A0, P0, A1, P1]


def test_a_domain_that_crashes_again_during_the_restart_stays_revivable() -> None:
    cell = Cell()
    cell.crash(P0, P1)
    cell.begin()
    cell.crash(P0, P1)
    cell.come_back()
    assert cell.revivable() == [P0, P1]


@pytest.mark.parametrize(("suspected", "active"), [([], [A0, A1]), ([A0], [P0, A1]), ([A1, P1], [A0, P0])])
def test_t_revived_domains_become_active_on_different_servers_unless_suspected(
    suspected: list[DomainId], active: list[DomainId]
) -> None:
    cell = Cell()
    for domain in suspected:
        cell.order(Suspected(domain, "late", 0))
    cell.crash(A0, P0, A1, P1)
    cell.begin()
    cell.come_back()
    assert cell.active() == active


@pytest.mark.parametrize("version", [2, 3])
def test_a_restart_activates_all_that_are_back_if_they_are_fewer_than_t(version: int) -> None:
    cell = Cell(version=version)
    cell.begin()
    cell.crash(A0, A1, P1)
    cell.come_back()
    assert cell.active() == [P0]


@pytest.mark.parametrize(
    ("crashed", "suspected", "active"), [([], [], [A0, A1]), ([A1], [], [A0, P0]), ([A1], [P0], [A0, P1])]
)
def test_at_version_2_a_restart_activates_only_the_missing_domains_and_unsuspected_ones_first(
    crashed: list[DomainId], suspected: list[DomainId], active: list[DomainId]
) -> None:
    cell = Cell(version=2)
    cell.crash(*crashed)
    for domain in suspected:
        cell.order(Suspected(domain, "late", 0))
    cell.begin()
    cell.come_back()
    assert cell.active() == active


def test_a_passive_replica_that_replays_requests_after_a_restart_counts_as_having_been_active() -> None:
    cell = Cell()
    cell.begin()
    assert cell.come_back({A0: 6, A1: 6, P0: 5, P1: 6}).settled_through == 5
    assert [cell.state.domains[domain].was_active for domain in (P0, P1)] == [True, False]


@pytest.mark.parametrize(("skips", "cursor", "executed"), [([5], 5, 0), ([1], 2, 1), ([7, 5, 6], 8, 5), ([], 8, 0)])
def test_a_revived_domain_whose_disk_has_a_skipped_request_is_retired(
    skips: list[int], cursor: int, executed: int
) -> None:
    cell = Cell()
    cell.crash(P0, P1)
    for sequence in skips:
        cell.skip(sequence)
    cell.begin()
    cell.crash(P1)
    cell.begin()
    cell.come_back({P1: cursor, A0: 8})
    assert cell.role_of(A0) is Role.ACTIVE
    assert cell.state.domains[P1].reason == (EXECUTED_SKIPPED.format(sequence=executed) if executed else BOOTED_AGAIN)


def _restart_after_crashes(cell: Cell, crashed: list[DomainId], answered: int = 0) -> None:
    """The domains crash on request 5, and the servers, which have answered up to `answered`, begin a restart."""
    cell.crash(*crashed, at=5)
    wanted_at = cell.want_reboot()
    for server in cell.state.live_servers:
        cell.order(Paused(wanted_at, answered), server)
    cell.begin()


@pytest.mark.parametrize(
    ("crashed", "answered", "stable", "cursors", "retired"),
    [
        pytest.param([A0, A1], 4, 4, (6, 5, 5, 5), [A0], id="one claims the held request"),
        pytest.param([A0, A1], 0, 0, (1, 2, 3, 9), [P1], id="one claims more"),
        pytest.param([A0, A1], 0, 0, (5, 1, 1, 1), [], id="none claims it"),
        pytest.param([A0, A1], 0, 0, (7, 6, 1, 1), [], id="a correct one has executed it"),
        pytest.param([A0, A1], 0, 0, (2, 1, 1, 1), [], id="one claims an earlier request"),
        pytest.param([A0], 0, 0, (6, 5, 5, 5), [], id="it crashed only one"),
        pytest.param([A0, A1], 5, 0, (6, 5, 5, 5), [], id="it may have been answered"),
    ],
)
def test_at_most_f_domains_that_claim_to_have_executed_a_held_request_are_retired(
    crashed: list[DomainId], answered: int, stable: int, cursors: tuple[int, ...], retired: list[DomainId]
) -> None:
    cell = Cell()
    cell.report(stable)
    _restart_after_crashes(cell, crashed, answered)
    end = cell.come_back(dict(zip((A0, P0, A1, P1), cursors, strict=True)))
    assert [one.domain for one in cell.state.domains.values() if one.reason == AHEAD_OF_HELD_REQUEST] == retired
    assert {domain for domain, _ in end.cursors} == {A0, P0, A1, P1} - set(retired)


@pytest.mark.parametrize(("lost", "is_retired"), [([P1], True), ([P1, P0], False), ([P1, P0, A1], False)])
def test_a_domain_that_claims_a_held_request_stays_if_fewer_than_t_would_remain(
    lost: list[DomainId], is_retired: bool
) -> None:
    cell = Cell()
    _restart_after_crashes(cell, [A0, A1])
    cell.crash(*lost)
    cell.come_back({A0: 6})
    assert (cell.role_of(A0) is Role.RETIRED) is is_retired


def test_a_domain_that_claims_a_held_request_stays_under_best_effort_determinism() -> None:
    cell = Cell(determinism="best-effort")
    _restart_after_crashes(cell, [A0, A1])
    cell.come_back({A0: 6})
    assert cell.role_of(A0) is not Role.RETIRED


def test_a_domain_that_claims_a_held_request_stays_at_version_2() -> None:
    cell = Cell(version=2)
    cell.crash(A0, A1, at=5)
    cell.repair(FRESH)
    cell.begin()
    cell.come_back({P1: 6})
    assert cell.role_of(P1) is not Role.RETIRED


@pytest.mark.parametrize("version", [2, 3])
def test_from_version_2_a_request_on_any_disk_is_settled(version: int) -> None:
    cell = Cell(version=version)
    cell.begin()
    assert cell.come_back({A0: 6}).settled_through == 5


def test_crashes_at_a_request_that_was_stable_everywhere_do_not_count_against_a_domain_that_has_it() -> None:
    cell = Cell()
    cell.report(stable=5)
    _restart_after_crashes(cell, [A0, A1])
    cell.come_back({A0: 6})
    assert cell.role_of(A0) is not Role.RETIRED


def test_a_revived_domain_that_is_then_retired_for_another_reason_is_not_revived_again() -> None:
    cell = Cell()
    cell.crash(P0, P1)
    cell.begin()
    cell.order(Stopped(P0, "no disk", 0))
    assert cell.revivable() == []


def test_a_crashed_domain_that_received_a_skipped_request_is_not_revived() -> None:
    cell = Cell()
    cell.crash(P0, P1)
    cell.order(Resolve(5, "skip", 9))
    for server, executed in enumerate(([P0], [])):
        cell.order(SkipConsent(5, 9, True, list(executed), True), server)
    assert cell.revivable() == [P1]


def test_a_restart_with_the_position_of_the_last_completion_as_its_token_is_outdated() -> None:
    cell = Cell()
    cell.begin()
    cell.come_back()
    assert cell.order(RestartBegun(cell.state.restarted_at)) == ()
