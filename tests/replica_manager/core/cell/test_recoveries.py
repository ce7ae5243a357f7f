"""Where each server is in a proactive recovery, and what decides about the next one.

Source: SPARE §4.5.
"""

import pytest

from replica_manager.core.cell.recoveries import LIGHTWEIGHT, RESILIENT, Recoveries, Recovery, Renewal
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import Role

FRESH_0, FRESH_1 = DomainId("s0.g3"), DomainId("s1.g3")
OLD, SUCCESSOR = DomainId("s0.g1"), DomainId("s0.g2")


def begun(kind: str = LIGHTWEIGHT) -> tuple[Recoveries, Recovery]:
    """A recovery of two servers."""
    recoveries = Recoveries()
    return recoveries, recoveries.begin(kind, 7, (0, 1), 40)


def renewal_of(recovery: Recovery, server: int) -> Renewal:
    found = recovery.of_server(server)
    assert found is not None
    return found


def finish_all(recovery: Recovery) -> None:
    for renewal in list(recovery.renewals):
        recovery.finish(renewal)


def test_recoveries_are_numbered_and_one_begins_with_every_live_server() -> None:
    """An entry that was ordered twice names a number that is over."""
    recoveries, first = begun()
    assert (first.number, first.kind, first.token, first.began_at, first.point) == (1, LIGHTWEIGHT, 7, 40, 0)
    assert [one.server for one in first.renewals] == [0, 1]
    finish_all(first)
    assert recoveries.maybe_end() is first
    assert recoveries.begin(RESILIENT, 0, (0,), 50).number == 2
    assert recoveries.begun_count == 2


def test_next_generations_are_booted_one_server_at_a_time() -> None:
    """They slow each other down."""
    _, recovery = begun()
    assert (recovery.turn, recovery.is_booted, recovery.fresh, recovery.stage) == (0, False, (), "booting")
    renewal_of(recovery, 0).fresh = FRESH_0
    assert (recovery.turn, recovery.is_booted, recovery.fresh) == (1, False, (FRESH_0,))
    renewal_of(recovery, 1).fresh = FRESH_1
    assert (recovery.turn, recovery.is_booted, recovery.fresh) == (None, True, (FRESH_0, FRESH_1))
    assert recovery.of_fresh(FRESH_1) is renewal_of(recovery, 1)
    assert recovery.of_fresh("s9.g9") is None


def test_after_the_snapshot_position_no_server_boots_and_the_stage_changes() -> None:
    _, recovery = begun()
    recovery.point = 50
    renewal_of(recovery, 0).fresh = FRESH_0
    assert (recovery.turn, recovery.stage) == (None, "filling")
    renewal_of(recovery, 0).is_filled = True
    assert (recovery.stage, recovery.fresh) == ("filling", ())
    renewal_of(recovery, 1).is_filled = True
    assert recovery.stage == "switching"


def test_a_server_has_finished_when_its_old_domain_is_retired() -> None:
    recoveries, recovery = begun()
    renewal = renewal_of(recovery, 0)
    renewal.fresh, renewal.old, renewal.successor = FRESH_0, OLD, SUCCESSOR
    assert (renewal.is_leaving, recovery.leaving) == (True, (OLD,))
    recoveries.note_gone(FRESH_0)
    assert recovery.of_server(0) is renewal, "it sleeps already; redundancy is repaired as ever"
    recoveries.note_gone(OLD)
    assert (recovery.renewed, recovery.given_up, recovery.leaving) == ([0], [], ())
    assert recoveries.maybe_end() is None, "the other server is not through"


def test_a_server_whose_successor_stops_first_is_left_out() -> None:
    recoveries, recovery = begun()
    renewal = renewal_of(recovery, 0)
    renewal.fresh, renewal.old, renewal.successor = FRESH_0, OLD, SUCCESSOR
    recoveries.note_gone(SUCCESSOR)
    assert (recovery.renewed, recovery.of_server(0)) == ([], None)
    assert recovery.given_up == [(0, "s0.g2 ended before it could take over")]


@pytest.mark.parametrize(("boots", "point", "is_given_up"), [(1, 0, False), (2, 0, False), (3, 0, True), (1, 50, True)])
def test_a_next_generation_that_stops_is_rebooted_a_few_times_before_the_snapshot(
    boots: int, point: int, is_given_up: bool
) -> None:
    recoveries, recovery = begun()
    recovery.point = point
    renewal = renewal_of(recovery, 0)
    renewal.fresh, renewal.boots = FRESH_0, boots
    recoveries.note_gone(FRESH_1)
    recoveries.note_gone(FRESH_0)
    assert recovery.given_up == ([(0, "s0.g3 ended")] if is_given_up else [])
    assert is_given_up or renewal.fresh == ""


def test_a_step_of_a_roll_out_ends_with_its_next_generation() -> None:
    """Whether the new image is to blame is for the roll-out to decide; nothing boots it again here."""
    recoveries = Recoveries()
    step = recoveries.begin_step(0, Role.ACTIVE, "image-2", 40)
    renewal_of(step, 0).fresh = FRESH_0
    recoveries.note_gone(FRESH_0)
    assert step.given_up == [(0, "s0.g3 ended")]
    assert recoveries.maybe_end() is step
    assert recoveries.debt == 0


def test_a_server_that_is_only_removed_does_not_make_a_recovery_incomplete() -> None:
    """It comes back with fresh domains in any case."""
    recoveries, recovery = begun()
    recoveries.note_left(0)
    recoveries.note_left(9)
    assert [one.server for one in recovery.renewals] == [1]
    finish_all(recovery)
    recoveries.maybe_end()
    assert recoveries.debt == 0
    recoveries.note_left(1)
    recoveries.note_gone(FRESH_0)
    recoveries.abort("nothing is under way")


def test_an_abort_before_the_snapshot_leaves_out_servers_that_have_not_booted() -> None:
    """If no server has booted, that ends the recovery."""
    recoveries, recovery = begun()
    renewal_of(recovery, 0).fresh = FRESH_0
    recoveries.abort("late")
    assert (recovery.given_up, [one.server for one in recovery.renewals]) == ([(1, "late")], [0])
    recoveries.abort("later")
    assert recovery.given_up == [(1, "late"), (0, "later")]
    assert recoveries.maybe_end() is recovery


def test_an_abort_after_the_snapshot_leaves_out_servers_that_have_not_loaded_it() -> None:
    recoveries, recovery = begun()
    recovery.point = 50
    renewal_of(recovery, 1).is_filled = True
    recoveries.abort("late")
    assert (recovery.given_up, [one.server for one in recovery.renewals]) == ([(0, "late")], [1])


def test_a_recovery_ends_once_and_only_a_complete_one_counts() -> None:
    """After an incomplete one the next is due earlier, and compares everything."""
    recoveries, recovery = begun()
    assert recoveries.maybe_end() is None
    recoveries.abort("late")
    assert recoveries.maybe_end() is recovery
    assert recoveries.maybe_end() is None
    assert (recoveries.debt, recoveries.since_resilient) == (1, 0)
    recoveries.begin(LIGHTWEIGHT, 0, (0,), 60)
    recoveries.abort("late again")
    recoveries.maybe_end()
    assert recoveries.debt == 2
    for expected in (1, 2):
        finish_all(recoveries.begin(LIGHTWEIGHT, 0, (0,), 70))
        recoveries.maybe_end()
        assert (recoveries.debt, recoveries.since_resilient) == (0, expected)
    finish_all(recoveries.begin(RESILIENT, 0, (0,), 80))
    recoveries.maybe_end()
    assert recoveries.since_resilient == 0


def test_a_comparison_is_owed_until_a_recovery_has_made_it() -> None:
    recoveries = Recoveries()
    recoveries.owes_comparison = True
    for kind, is_owed in ((LIGHTWEIGHT, True), (RESILIENT, False)):
        finish_all(recoveries.begin(kind, 0, (0,), 40))
        recoveries.maybe_end()
        assert recoveries.owes_comparison is is_owed


def test_a_step_of_a_roll_out_that_a_restart_interrupts_has_not_failed() -> None:
    """It is repeated."""
    recoveries = Recoveries()
    step = recoveries.begin_step(0, Role.ACTIVE, "image-2", 40)
    recoveries.interrupt("the cell stopped")
    assert recoveries.maybe_end() is step
    assert step.given_up == []


def test_a_recovery_survives_a_snapshot() -> None:
    recoveries, recovery = begun()
    recovery.point = 50
    recovery.skip_server(renewal_of(recovery, 1), "late")
    again = Recoveries.of_rows(recoveries.rows())
    assert again.current == recovery
    assert again.rows() == recoveries.rows()
    assert Recoveries.of_rows(Recoveries().rows()).current is None
