"""Fresh domains of a proactive recovery, on one server.

Source: SPARE §4.5; docs/internals/rules.md, L10.
"""

import pytest

from exec_wrapper.protocol.wire import Pong
from replica_manager.core.cell.entries import (
    DomainReady,
    NextBooted,
    RecoveryAborted,
    RecoveryBegun,
    RecoveryPoint,
    RepairPoint,
    Stopped,
    Suspected,
)
from replica_manager.core.cell.recoveries import LIGHTWEIGHT, RESILIENT
from replica_manager.core.cell.state_points import RECOVERY
from replica_manager.core.execution.power import Power, PowerAction
from replica_manager.core.recovery.repair import BACKOFF_MS_MAX
from replica_manager.protocol.peer_messages import Part
from replica_manager.protocol.roles import Role
from tests.replica_manager.core.recovery.repair_bench import (
    A0,
    A1,
    BAD,
    FRESH,
    GOOD,
    OTHER_FRESH,
    P0,
    P1,
    TIMEOUT_MS,
    Bench,
    begin_recovery,
    disagree,
)


def test_in_a_recovery_the_next_generation_is_booted_at_once_and_told() -> None:
    bench = Bench(is_immediate=False)
    fresh = begin_recovery(bench)
    assert (fresh, bench.told()) == (FRESH, ["next_booting"])
    assert bench.link(fresh) == [NextBooted(fresh, 1)]
    assert bench.tick(TIMEOUT_MS - 1) == []
    assert bench.tick(1) == [NextBooted(fresh, 1)], "that one was lost"
    bench.order(NextBooted(fresh, 1))
    assert bench.tick(5 * TIMEOUT_MS) == []


def test_a_server_boots_when_it_is_its_turn() -> None:
    bench = Bench(is_immediate=False, server=1)
    bench.order(RecoveryBegun(RESILIENT, 1, 0))
    bench.tick()
    assert bench.booted() == []
    bench.order(NextBooted(FRESH, 1))
    bench.tick()
    assert bench.booted() == [OTHER_FRESH]


def test_a_server_without_a_passive_replica_does_not_wait_for_its_turn() -> None:
    bench = Bench(is_immediate=False, server=1)
    bench.order(Stopped(P1, "killed", 0, 0))
    bench.order(RecoveryBegun(RESILIENT, 1, 0))
    bench.tick()
    assert bench.booted() == [OTHER_FRESH]


def recovery_point(bench: Bench) -> int:
    """Bring a recovery to its snapshot position, and return that."""
    fresh = begin_recovery(bench)
    (entry,) = bench.link(fresh)
    bench.order(entry)
    bench.order(NextBooted(OTHER_FRESH, 1))
    bench.order(RecoveryPoint(RECOVERY, bench.cell.sequence, 1))
    bench.told()
    return bench.cell.sequence


def test_no_domain_boots_after_the_snapshot_position_of_a_recovery() -> None:
    bench = Bench(is_immediate=False)
    recovery_point(bench)
    bench.repair.on_gone(FRESH, "killed", bench.now_ms, bench.output)
    bench.order(Stopped(FRESH, "killed", 0, 0))
    bench.tick(BACKOFF_MS_MAX)
    assert bench.booted() == []


def test_in_a_recovery_parts_go_in_while_the_rest_is_still_voted_on() -> None:
    """A failure then only wastes a boot that was made in advance. In a repair it would cost time."""
    bench = Bench(is_immediate=False)
    recovery_point(bench)
    for donor in (A0, A1, P0, P1):
        bench.give(donor, GOOD, count=1)
    assert bench.asked() == [(A0, 0)]
    assert bench.told() == ["filling_began"]
    for donor in (A0, A1, P0, P1):
        bench.give(donor, GOOD)
    assert bench.asked() == [(A0, 1)]
    assert bench.told() == ["repair_state_agreed"]


def test_each_step_of_loading_a_next_generation_is_reported_once() -> None:
    bench = Bench(is_immediate=False)
    point = recovery_point(bench)
    for donor in (A0, A1, P0, P1):
        bench.give(donor, GOOD)
    bench.put_in()
    assert {(event.data["domain"], event.data["point"]) for event in bench.output.events} == {(FRESH, point)}
    assert bench.told() == ["filling_began", "repair_state_agreed", "state_handed_over"]


def test_a_next_generation_is_not_relied_on_before_all_states_were_compared() -> None:
    """L10: a domain with a wrong state must not become active. Suspected donors are not awaited."""
    bench = Bench(is_immediate=False)
    point = recovery_point(bench)
    for donor in (A0, A1, P0):
        bench.give(donor, GOOD)
    bench.put_in()
    bench.sync()
    assert bench.tick() == []
    assert bench.tick(TIMEOUT_MS) == [Suspected(P1, "it did not send its snapshot in time", point)]
    bench.order(Suspected(P1, "it did not send its snapshot in time", point))
    assert bench.tick() == [DomainReady(FRESH, point, point + 1)]


def test_a_recovery_whose_states_do_not_agree_is_aborted_once() -> None:
    """The next one compares more snapshots, and finds the faulty donor."""
    bench = Bench(is_immediate=False)
    recovery_point(bench)
    assert disagree(bench) == [RecoveryAborted(1, "more snapshots differ than the cell tolerates")]
    assert bench.told() == ["state_vote_exceeded"]
    bench.order(Stopped(P1, "killed", 0, 0))
    assert bench.ordered() == []


def second_recovery_point(bench: Bench) -> int:
    """Have a recovery aborted, and bring the next one, with what that has left over, to its point; return it."""
    recovery_point(bench)
    (aborted,) = disagree(bench)
    bench.order(aborted)
    bench.order(RecoveryBegun(RESILIENT, 2, 0))
    for fresh in (FRESH, OTHER_FRESH):
        bench.order(NextBooted(fresh, 2))
    bench.order(RecoveryPoint(RECOVERY, bench.cell.sequence, 2))
    return bench.cell.sequence


def test_a_domain_left_over_from_an_aborted_recovery_is_loaded_in_the_next_one() -> None:
    bench = Bench(is_immediate=False)
    point = second_recovery_point(bench)
    bench.fill()
    for donor in (A1, P0):
        bench.give(donor, GOOD)
    bench.sync()
    assert bench.tick() == [DomainReady(FRESH, point, point)]


def test_the_recovery_after_one_that_was_aborted_can_be_aborted_too() -> None:
    bench = Bench(is_immediate=False)
    second_recovery_point(bench)
    assert disagree(bench) == [RecoveryAborted(2, "more snapshots differ than the cell tolerates")]


def test_l10_a_recovery_whose_states_differ_too_much_is_aborted_though_its_domain_is_filled() -> None:
    bench = Bench(is_immediate=False)
    recovery_point(bench)
    for donor, parts in ((A0, GOOD), (A1, GOOD), (P0, BAD)):
        assert bench.give(donor, parts) == []
    bench.put_in()
    bench.sync()
    assert bench.tick() == []
    assert bench.give(P1, BAD) == [RecoveryAborted(1, "more snapshots differ than the cell tolerates")]
    assert bench.tick() == [], "it is relied on by nobody"
    bench.order(RecoveryAborted(1, "more snapshots differ than the cell tolerates"))
    reason = "the recovery ended before it had loaded the snapshot"
    assert bench.ordered() == [Stopped(FRESH, reason, bench.cell.sequence)]
    assert bench.tick() == [], "nor later"


def test_donors_that_stop_in_the_middle_of_their_states_are_suspected_and_abort_the_recovery() -> None:
    bench = Bench(is_immediate=False)
    recovery_point(bench)
    for donor in (A0, A1, P0, P1):
        bench.give(donor, GOOD, count=1)
    bench.part(A0, 0, GOOD[0])
    bench.repair.on_frame(FRESH, Pong(0), bench.output)
    bench.tick()
    ordered = bench.tick(TIMEOUT_MS)
    assert [type(entry) for entry in ordered] == [Suspected] * 4 + [RecoveryAborted]


def test_states_of_a_recovery_that_do_not_come_abort_it() -> None:
    bench = Bench(is_immediate=False)
    point = recovery_point(bench)
    bench.tick()
    ordered = bench.tick(TIMEOUT_MS)
    assert [type(entry) for entry in ordered] == [Suspected] * 4 + [RecoveryAborted]
    assert ordered[-1] == RecoveryAborted(1, "the donors' snapshots timed out")
    assert bench.told() == []
    again = [entry for _ in range(3) for entry in bench.tick(TIMEOUT_MS)]
    assert RecoveryAborted(1, "the donors' snapshots timed out") not in again, "once"
    assert bench.cell.open_point == point


def test_a_next_generation_that_takes_nothing_in_is_abandoned_and_the_recovery_goes_on() -> None:
    bench = Bench(is_immediate=False)
    recovery_point(bench)
    for donor in (A0, A1, P0, P1):
        bench.give(donor, GOOD)
    for index, data in enumerate(GOOD):
        bench.part(A0, index, data)
    bench.tick()
    (given_up,) = bench.tick(TIMEOUT_MS)
    assert isinstance(given_up, Stopped)
    assert given_up.domain == FRESH


def test_when_the_point_of_a_recovery_ends_an_empty_domain_is_kept_and_one_with_a_part_given_up() -> None:
    for is_begun in (False, True):
        bench = Bench(is_immediate=False)
        recovery_point(bench)
        if is_begun:
            for donor in (A0, A1, P0, P1):
                bench.give(donor, GOOD, count=1)
        bench.order(RecoveryAborted(1, "late"))
        stopped = [entry for entry in bench.ordered() if isinstance(entry, Stopped)]
        if is_begun:
            reason = "the recovery ended before it had loaded the snapshot"
            assert [(entry.domain, entry.reason) for entry in stopped] == [(FRESH, reason)]
        else:
            assert stopped == []
            assert bench.repair.fresh == FRESH
        assert not bench.feeds[FRESH].is_expecting


def test_when_the_point_of_a_recovery_ends_a_domain_that_was_reported_filled_becomes_the_passive_replica() -> None:
    """The report replaces the former one.  To give up the filled one behind it would leave the server none."""
    bench = Bench(is_immediate=False)
    point = recovery_point(bench)
    for donor in (A0, A1, P0, P1):
        bench.give(donor, GOOD)
    bench.put_in()
    bench.sync()
    assert bench.tick() == [DomainReady(FRESH, point, point)]
    bench.order(RecoveryAborted(1, "late"))
    assert not [entry for entry in bench.ordered() if isinstance(entry, Stopped)]
    bench.order(DomainReady(FRESH, point, point))
    assert [(name, bench.cell.domains[name].role) for name in (FRESH, P0)] == [
        (FRESH, Role.PASSIVE),
        (P0, Role.RETIRED),
    ]
    assert bench.repair.fresh is None


def test_a_partly_loaded_domain_that_is_being_retired_is_not_reused_and_may_still_answer() -> None:
    """It has received a part, and its `Stopped` entry may be lost (seed 70017999)."""
    bench = Bench(is_immediate=False)
    recovery_point(bench)
    for donor in (A0, A1, P0, P1):
        bench.give(donor, GOOD, count=1)
    bench.part(A0, 0, GOOD[0])
    bench.order(RecoveryAborted(1, "late"))
    bench.ordered()
    assert bench.tick() == []
    bench.repair.on_frame(FRESH, Pong(0), bench.output)
    assert bench.tick() == []
    assert [type(entry) for entry in bench.tick(TIMEOUT_MS)] == [Stopped]


def test_the_end_of_another_snapshot_position_has_no_effect() -> None:
    bench = Bench(is_immediate=False)
    point = recovery_point(bench)
    bench.repair.on_point_ended(point + 1, bench.output)
    assert bench.feeds[FRESH].is_expecting
    repairing = Bench()
    point = repairing.begin_point()
    repairing.repair.on_point_ended(point, repairing.output)
    assert repairing.feeds[FRESH].is_expecting, "a repair ends with its domain"


def test_a_domain_left_over_from_a_recovery_serves_a_repair() -> None:
    bench = Bench()
    fresh = begin_recovery(bench)
    bench.link(fresh)
    bench.order(NextBooted(fresh, 1))
    bench.order(RecoveryAborted(1, "late"))
    bench.order(RecoveryAborted(1, "late"))
    bench.order(Stopped(P0, "killed", 0, 0))
    bench.ordered()
    (entry,) = bench.tick()
    assert isinstance(entry, RepairPoint)
    assert entry.domains == [fresh]


def test_a_leftover_domain_is_announced_at_once_when_the_next_recovery_begins() -> None:
    """This holds even if the monotonic clock has just started."""
    bench = Bench(is_immediate=False)
    bench.now_ms = 10
    fresh = begin_recovery(bench)
    assert bench.link(fresh) == [NextBooted(fresh, 1)]
    bench.order(RecoveryAborted(1, "late"))
    assert bench.tick() == []
    bench.order(RecoveryBegun(RESILIENT, 2, 0))
    assert bench.tick() == [NextBooted(fresh, 2)]


def test_a_leftover_domain_is_kept_while_the_next_recovery_is_due_soon() -> None:
    bench = Bench()
    fresh = begin_recovery(bench)
    bench.link(fresh)
    bench.order(NextBooted(fresh, 1))
    bench.order(RecoveryAborted(1, "late"))
    bench.order(RecoveryAborted(1, "late"))
    assert bench.cell.recoveries.current is None
    assert bench.cell.recoveries.debt == 1
    assert bench.tick(5 * TIMEOUT_MS) == []
    bench.cell.recoveries.debt = 0
    assert bench.tick() == [Stopped(fresh, "no longer needed", bench.cell.sequence)]
    assert bench.tick(TIMEOUT_MS - 1) == []
    assert len(bench.tick(1)) == 1, "that one was lost"


def test_a_spare_that_the_cell_does_not_know_is_destroyed_at_once_and_given_up_there_too() -> None:
    """The entry that tells of it may still come."""
    bench = Bench()
    fresh = begin_recovery(bench)
    bench.link(fresh)
    bench.order(RecoveryAborted(1, "late"))
    bench.cell.recoveries.debt = 0
    assert bench.tick() == [Stopped(fresh, "no longer needed", bench.cell.sequence)]
    assert bench.output.power == [(fresh, PowerAction.DESTROY)]
    assert bench.feeds[fresh].power is Power.GONE
    assert bench.repair.fresh is None


def test_a_next_generation_whose_image_is_outdated_before_the_cell_knows_it_does_not_begin_for_ever() -> None:
    bench = Bench()
    fresh = begin_recovery(bench)
    (booted,) = bench.link(fresh)
    bench.cell.roll_outs.settled[0] = "image-2"
    (stopped,) = bench.tick()
    assert bench.output.power == [(fresh, PowerAction.DESTROY)]
    bench.order(booted)
    assert bench.cell.is_present(fresh)
    bench.order(stopped)
    assert not bench.cell.is_present(fresh)


def test_a_next_generation_that_ends_before_the_cell_knows_it_was_announced() -> None:
    bench = Bench()
    fresh = begin_recovery(bench)
    assert not bench.repair.has_announced(fresh)
    bench.link(fresh)
    assert bench.repair.has_announced(fresh)


def test_a_loaded_next_generation_is_reported_and_forgotten() -> None:
    bench = Bench(is_immediate=False)
    recovery_point(bench)
    bench.repair.on_filled(A0, bench.output)
    assert (bench.repair.fresh, bench.told()) == (FRESH, [])
    bench.repair.on_filled(FRESH, bench.output)
    assert (bench.repair.fresh, bench.told()) == (None, ["next_filled"])


def test_states_that_differ_after_a_part_went_in_are_one_failure_however_many_parts_still_come() -> None:
    """Each further one would let the next boot come twice as late."""
    bench = Bench(is_immediate=False)
    fresh = begin_recovery(bench, LIGHTWEIGHT)
    (entry,) = bench.link(fresh)
    bench.order(entry)
    bench.order(NextBooted(OTHER_FRESH, 1))
    bench.order(RecoveryPoint(RECOVERY, bench.cell.sequence, 1))
    one, other = [b"0", b"1", b"2", b"3"], [b"0", b"x", b"2", b"3"]
    ordered = []
    for count in (1, 2, 3, 4):
        ordered += bench.give(P0, one, count=count)
        ordered += bench.give(P1, other, count=count)
    assert [type(entry) for entry in ordered] == [Stopped]
    assert bench.told().count("repair_retried") == 1


@pytest.mark.parametrize("is_loaded", [False, True])
@pytest.mark.parametrize(("version", "is_blamed"), [(2, True), (3, False)])
def test_a_donor_whose_activation_may_have_cancelled_its_snapshot_is_not_suspected(
    is_loaded: bool, version: int, is_blamed: bool
) -> None:
    """No suspicion ends the wait for it then, so the attempt fails."""
    bench = Bench()
    point = recovery_point(bench)
    bench.cell.version = version
    if is_loaded:
        bench.fill()
        bench.sync()
        bench.give(A1, GOOD)
    bench.cell.table.change(bench.cell.domains[P0], Role.ACTIVE, "offered", point + 1)
    bench.tick()
    entries = bench.tick(TIMEOUT_MS)
    suspected = {entry.domain for entry in entries if isinstance(entry, Suspected)}
    assert suspected == (set() if is_loaded else {A0, A1, P1}) | ({P0} if is_blamed else set())
    failures = [type(entry) for entry in entries if not isinstance(entry, Suspected)]
    assert failures == ([RecoveryAborted] if not is_loaded else [] if is_blamed else [Stopped])


def test_a_loaded_domain_waits_for_the_suspicion_of_a_silent_donor_whose_role_has_not_changed() -> None:
    bench = Bench()
    point = recovery_point(bench)
    bench.cell.version = 3
    bench.fill()
    bench.sync()
    bench.cell.table.change(bench.cell.domains[P0], Role.ACTIVE, "offered", point + 1)
    bench.cell.table.change(bench.cell.domains[A1], Role.ACTIVE, "offered", point)
    bench.tick()
    assert bench.tick(TIMEOUT_MS) == [Suspected(A1, "it did not send its snapshot in time", point)]


def test_a_domain_whose_recovery_is_being_aborted_for_too_many_differences_gets_no_further_attempt() -> None:
    bench = Bench()
    recovery_point(bench)
    for donor, parts in ((A0, GOOD), (A1, GOOD), (P0, BAD)):
        bench.give(donor, parts)
    bench.put_in()
    bench.give(P1, BAD)
    assert [bench.tick(TIMEOUT_MS) for _ in range(5)] == [[]] * 5
    assert not bench.repair.lacks_donors


def test_a_partly_loaded_domain_that_is_being_retired_does_not_serve_a_repair() -> None:
    bench = Bench()
    recovery_point(bench)
    bench.agree()
    bench.order(RecoveryAborted(1, "late"))
    bench.lose_passive()
    bench.ordered()
    assert bench.tick() == []


def test_a_damaged_part_for_a_domain_that_is_being_retired_is_ignored() -> None:
    bench = Bench()
    point = recovery_point(bench)
    bench.agree()
    bench.order(RecoveryAborted(1, "late"))
    bench.told()
    bench.repair.on_part(Part(point, A0, 0, b"damaged"), bench.output)
    assert bench.told() == []
