"""When a recovery begins, and what one server orders in it and when.

Source: SPARE §4.5.
"""

import pytest

from replica_manager.core.cell.effects import RecoveryBegan, RecoveryEnded
from replica_manager.core.cell.entries import (
    CellEntry,
    RecoveryAborted,
    RecoveryBegun,
    RecoveryPoint,
    Stopped,
    Switch,
    decode_entry,
)
from replica_manager.core.cell.recoveries import LIGHTWEIGHT, RESILIENT, Recovery, Renewal
from replica_manager.core.cell.restarting import Restarting
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.state_points import CHECKPOINT, RECOVERY, REPAIR, StatePoint
from replica_manager.core.execution.feed import Feed, FeedSettings
from replica_manager.core.execution.power import Power
from replica_manager.core.output import CoreOutput
from replica_manager.core.recovery.proactive_recovery import (
    ORDER_AGAIN_MS,
    PREPARE_MS_MAX,
    ProactiveRecovery,
    RecoverySettings,
)
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import Role

OLD, SUCCESSOR, FRESH = DomainId("s0.g1"), DomainId("s0.g2"), DomainId("s0.g3")
FEED = FeedSettings(10, 10_000, 1000, 5_000, False)
START_MS = 50_000
NEVER = RecoverySettings()


class Bench:
    """One server of a cell with two."""

    def __init__(self, settings: RecoverySettings = NEVER, server: int = 0) -> None:
        self.cell = CellState(1, 100)
        self.feeds = {name: Feed(name, Role.PASSIVE, FEED, 10) for name in (OLD, SUCCESSOR)}
        self.recovery = ProactiveRecovery(server, settings, self.cell, self.feeds, START_MS)
        self.output = CoreOutput()

    def tick(self, now_ms: int) -> list[CellEntry]:
        self.recovery.on_timer(now_ms, self.output)
        found = [decode_entry(proposal) for proposal in self.output.proposals]
        self.output.proposals.clear()
        return found

    def begin(self, *renewals: Renewal, point: int = 0) -> Recovery:
        """A recovery is under way."""
        current = self.cell.recoveries.begin(LIGHTWEIGHT, 0, (), 1)
        current.renewals, current.point = list(renewals), point
        return current


# -- when it begins ------------------------------------------------------------------------------------------------


def test_without_settings_none_begins() -> None:
    bench = Bench()
    bench.recovery.on_update()
    assert bench.tick(START_MS) == []
    assert bench.tick(START_MS + 10**9) == []


def test_one_begins_after_so_many_stable_updates() -> None:
    """`U_recovery`."""
    bench = Bench(RecoverySettings(updates=2))
    bench.recovery.on_update()
    assert bench.tick(START_MS) == []
    bench.recovery.on_update()
    assert bench.tick(START_MS) == [RecoveryBegun(LIGHTWEIGHT, 1, 0)]
    bench.recovery.on_ended(RecoveryEnded(1, LIGHTWEIGHT, 0, (0, 1), ()), START_MS, bench.output)
    bench.recovery.on_update()
    assert bench.tick(START_MS + ORDER_AGAIN_MS) == [], "they are counted anew"
    eager = Bench(RecoverySettings(updates=1))
    eager.recovery.on_update()
    assert len(eager.tick(START_MS)) == 1


def test_one_begins_when_the_interval_is_over() -> None:
    """On the clock of the lowest live server."""
    settings = RecoverySettings(interval_ms=1_000)
    bench = Bench(settings)
    assert bench.tick(START_MS + 999) == []
    assert bench.tick(START_MS + 1_000) == [RecoveryBegun(LIGHTWEIGHT, 1, 0)]
    assert Bench(settings, server=1).tick(START_MS + 1_000) == []


def test_a_proposal_is_repeated_only_after_a_while() -> None:
    """It may have been overtaken, or lost."""
    bench = Bench(RecoverySettings(interval_ms=1_000))
    now_ms = START_MS + 1_000
    assert len(bench.tick(now_ms)) == 1
    assert bench.tick(now_ms + ORDER_AGAIN_MS - 1) == []
    assert len(bench.tick(now_ms + ORDER_AGAIN_MS)) == 1
    bench.cell.recoveries.begun_count = 1
    assert bench.tick(now_ms + ORDER_AGAIN_MS + 1) == [RecoveryBegun(LIGHTWEIGHT, 2, 0)], "another one is something new"


def test_none_begins_while_the_cell_restarts() -> None:
    bench = Bench(RecoverySettings(interval_ms=1_000))
    bench.cell.restarting = Restarting(1, [OLD])
    assert bench.tick(START_MS + 1_000) == []


def test_none_begins_while_a_roll_out_takes_its_steps() -> None:
    """It would move roles, and the new image with them."""
    bench = Bench(RecoverySettings(interval_ms=1_000))
    bench.cell.roll_outs.settled = {0: "image-1", 1: "image-1"}
    bench.cell.roll_outs.begin(5, {0: "image-2"}, 1)
    assert bench.tick(START_MS + 1_000) == []
    bench.cell.roll_outs.end(2)
    assert len(bench.tick(START_MS + 1_000)) == 1


def test_every_nth_recovery_is_resilient() -> None:
    bench = Bench(RecoverySettings(interval_ms=1_000, resilient_every=3))
    for complete, kind in ((0, LIGHTWEIGHT), (1, LIGHTWEIGHT), (2, RESILIENT), (3, RESILIENT)):
        bench.cell.recoveries.since_resilient = complete
        bench.cell.recoveries.begun_count = complete
        assert bench.tick(START_MS + 1_000) == [RecoveryBegun(kind, complete + 1, 0)]


def test_by_default_every_tenth_recovery_is_resilient_and_a_proof_takes_a_hundred_votes() -> None:
    """Design: every `resilient_every`-th recovery (10)."""
    assert RecoverySettings().resilient_every == 10
    assert RecoverySettings().proving_votes == 100


@pytest.mark.parametrize(("debt", "rest_ms"), [(1, 2_000), (2, 4_000), (5, 32_000)])
def test_after_one_that_did_not_renew_every_server_the_next_comes_soon_and_compares_everything(
    debt: int, rest_ms: int
) -> None:
    """Twice as late each time."""
    bench = Bench()
    bench.cell.recoveries.debt = debt
    assert bench.tick(START_MS + rest_ms - 1) == []
    assert bench.tick(START_MS + rest_ms) == [RecoveryBegun(RESILIENT, 1, 0)]


def test_after_more_than_five_of_those_the_next_waits_for_its_time() -> None:
    bench = Bench(RecoverySettings(interval_ms=10_000_000))
    bench.cell.recoveries.debt = 6
    bench.recovery.on_began(RecoveryBegan(6, RESILIENT, 0), bench.output)
    assert bench.tick(START_MS + 9_999_999) == []
    assert bench.tick(START_MS + 10_000_000) == [RecoveryBegun(RESILIENT, 1, 0)]


def test_it_only_pauses_if_a_server_has_returned() -> None:
    bench = Bench(RecoverySettings(interval_ms=10_000_000))
    bench.cell.recoveries.debt = 6
    bench.recovery.on_began(RecoveryBegan(6, RESILIENT, 0), bench.output)
    bench.cell.members[1].is_live = False
    assert bench.tick(START_MS + 1_000) == []
    bench.cell.members[1].is_live = True
    assert bench.tick(START_MS + 63_999) == []
    assert bench.tick(START_MS + 64_000) == [RecoveryBegun(RESILIENT, 1, 0)]


# -- its steps -----------------------------------------------------------------------------------------------------


def test_the_point_is_ordered_when_every_next_generation_is_there() -> None:
    bench = Bench()
    current = bench.begin(Renewal(0, FRESH), Renewal(1))
    assert bench.tick(START_MS) == []
    current.renewals[1].fresh = "s1.g3"
    assert bench.tick(START_MS) == [RecoveryPoint(RECOVERY, 0, 1)]
    assert bench.tick(START_MS + ORDER_AGAIN_MS - 1) == []
    assert len(bench.tick(START_MS + ORDER_AGAIN_MS)) == 1
    current.point = 9
    assert bench.tick(START_MS + 2 * ORDER_AGAIN_MS) == []


@pytest.mark.parametrize(("kind", "is_ordered"), [(CHECKPOINT, True), (REPAIR, False)])
def test_a_recovery_preempts_a_checkpoint_or_export(kind: str, is_ordered: bool) -> None:
    bench = Bench()
    bench.begin(Renewal(0, FRESH))
    bench.cell.state_point = StatePoint(3, kind, (OLD,))
    assert bool(bench.tick(START_MS)) is is_ordered


def test_only_the_lowest_live_server_orders_for_all() -> None:
    bench = Bench(RecoverySettings(timeout_ms=100), server=1)
    bench.begin(Renewal(0, FRESH))
    assert bench.tick(START_MS) == []
    assert bench.tick(START_MS + 1_000) == []


def test_a_stuck_recovery_continues_without_the_servers_that_delay_it() -> None:
    bench = Bench(RecoverySettings(timeout_ms=5_000))
    current = bench.begin(Renewal(0, FRESH), Renewal(1))
    bench.tick(START_MS + 100)
    assert bench.tick(START_MS + 5_099) == []
    assert bench.tick(START_MS + 5_100) == [RecoveryAborted(1, "no progress for 5 s")]
    assert bench.tick(START_MS + 5_100 + ORDER_AGAIN_MS - 1) == []
    assert len(bench.tick(START_MS + 5_100 + ORDER_AGAIN_MS)) == 1
    current.renewals[1].boots = 1
    assert bench.tick(START_MS + 20_000) == [], "something has moved"


def test_the_timeout_for_loading_grows_with_the_state() -> None:
    """Each server monitors its own transfer. The first one to finish shows how long that takes."""
    bench = Bench(RecoverySettings(timeout_ms=5_000), server=1)
    bench.cell.members[0].is_live = False
    current = bench.begin(Renewal(0, FRESH), Renewal(1, "s1.g3"), point=9)
    assert bench.tick(START_MS) == []
    assert bench.tick(START_MS + 900_000) == [], "nobody is through"
    current.finish(current.renewals[0])
    assert bench.tick(START_MS + 1_000_000) == []
    assert bench.tick(START_MS + 2_999_999) == []
    assert bench.tick(START_MS + 3_000_000) == [RecoveryAborted(1, "no progress for 2000 s")]


def test_a_server_whose_next_generation_is_filled_switches() -> None:
    bench = Bench(server=0)
    current = bench.begin(Renewal(0, FRESH), Renewal(1, "s1.g3"), point=9)
    assert bench.tick(START_MS) == []
    current.renewals[0].is_filled = True
    assert bench.tick(START_MS) == [Switch(FRESH, 0)]
    assert bench.tick(START_MS + 1) == []
    bench.cell.roles_changed_at = 4
    assert bench.tick(START_MS + 2) == [Switch(FRESH, 0)], "the one before was void"


def test_no_server_switches_while_an_old_domain_of_another_one_is_leaving() -> None:
    """One server at a time."""
    bench = Bench(server=0)
    leaving = Renewal(1, "s1.g3", 1, True, "s1.g1", "s1.g2", 8)
    current = bench.begin(Renewal(0, FRESH, is_filled=True), leaving, point=9)
    assert bench.tick(START_MS) == []
    current.finish(leaving)
    assert bench.tick(START_MS) == [Switch(FRESH, 0)]


def preparing() -> tuple[Bench, Recovery]:
    """Server 0 could switch, but the service has daemons (Z5)."""
    bench = Bench()
    bench.recovery.prepares_switches = True
    current = bench.begin(Renewal(0, FRESH, is_filled=True), point=9)
    assert (bench.tick(START_MS), bench.recovery.unprepared) == ([], FRESH)
    return bench, current


def test_a_switch_waits_until_the_daemons_have_stopped() -> None:
    bench, current = preparing()
    bench.recovery.prepared = OLD
    assert bench.tick(START_MS + 1) == []
    bench.recovery.prepared = FRESH
    assert bench.tick(START_MS + 2) == [Switch(FRESH, 0)]
    current.renewals[0].switched_at = 8
    assert (bench.tick(START_MS + 3), bench.recovery.unprepared) == ([], None)


def test_a_daemon_that_does_not_stop_delays_a_switch_only_for_a_while() -> None:
    bench, _ = preparing()
    assert bench.tick(START_MS + PREPARE_MS_MAX - 1) == []
    assert bench.tick(START_MS + PREPARE_MS_MAX) == [Switch(FRESH, 0)]


def test_the_daemons_are_stopped_again_if_another_server_has_switched_first() -> None:
    bench, current = preparing()
    bench.recovery.prepared = FRESH
    current.renewals.append(leaving := Renewal(1, "s1.g3", 1, True, "s1.g1", "s1.g2", 8))
    assert bench.tick(START_MS + 1) == []
    current.finish(leaving)
    assert (bench.tick(START_MS + PREPARE_MS_MAX), bench.recovery.unprepared) == ([], FRESH)


def test_a_server_switches_only_once() -> None:
    bench = Bench(server=0)
    bench.begin(Renewal(0, FRESH, is_filled=True, switched_at=8), point=9)
    assert bench.tick(START_MS) == []


def test_the_old_domain_goes_when_its_successor_has_done_everything_before() -> None:
    """Not before: it can vote, or its successor can, on everything that came before the switch."""
    bench = Bench(server=0)
    bench.begin(Renewal(0, FRESH, 1, True, OLD, SUCCESSOR, 20), point=9)
    bench.feeds[SUCCESSOR].confirmed = 18
    assert bench.tick(START_MS) == []
    bench.feeds[SUCCESSOR].confirmed = 19
    assert bench.tick(START_MS) == [Stopped(OLD, "replaced by s0.g2", 0)]
    assert bench.tick(START_MS + 1) == []


def test_a_successor_that_never_catches_up_goes_and_the_old_domain_stays() -> None:
    """Otherwise no recovery could ever begin again, nor, where only recoveries repair, a repair."""
    bench = Bench(RecoverySettings(timeout_ms=1_000))
    bench.begin(Renewal(0, FRESH, 1, True, OLD, SUCCESSOR, 20), point=9)
    bench.feeds[SUCCESSOR].confirmed = 18
    assert bench.tick(START_MS) == bench.tick(START_MS + 999) == []
    assert bench.tick(START_MS + 1_000) == [Stopped(SUCCESSOR, "it did not catch up to take over from s0.g1", 0)]
    assert bench.tick(START_MS + 1_001) == []


@pytest.mark.parametrize("why", ["gone", "unknown", "not leaving"])
def test_the_old_domain_stays_if_it_has_no_successor(why: str) -> None:
    bench = Bench(server=0)
    renewal = Renewal(0, FRESH, 1, True, OLD, SUCCESSOR, 20)
    bench.begin(renewal, point=9)
    bench.feeds[SUCCESSOR].confirmed = 30
    if why == "gone":
        bench.feeds[SUCCESSOR].power = Power.GONE
    elif why == "unknown":
        del bench.feeds[SUCCESSOR]
    else:
        renewal.old = ""
    assert bench.tick(START_MS) == []


# -- its end -------------------------------------------------------------------------------------------------------


def test_the_interval_is_counted_from_the_end_of_the_last_one() -> None:
    bench = Bench(RecoverySettings(interval_ms=1_000))
    end = RecoveryEnded(1, LIGHTWEIGHT, 0, (0, 1), ())
    bench.recovery.on_ended(end, START_MS + 500, bench.output)
    assert bench.tick(START_MS + 1_499) == []
    assert len(bench.tick(START_MS + 1_500)) == 1


def test_the_operator_learns_the_number_of_the_recovery_or_that_it_was_refused() -> None:
    bench = Bench()
    bench.recovery.asked = {5: None, 6: None}
    bench.recovery.on_began(RecoveryBegan(3, RESILIENT, 5), bench.output)
    bench.recovery.on_began(RecoveryBegan(4, RESILIENT, 9), bench.output)
    bench.recovery.on_refused(6)
    bench.recovery.on_refused(9)
    assert bench.recovery.asked == {5: 3, 6: 0}
    assert [event.kind for event in bench.output.events] == ["recovery_began", "recovery_began"]
    assert bench.output.events[0].data == {"number": 3, "recovery": RESILIENT, "token": 5}


def test_a_command_is_proposed_with_its_token() -> None:
    bench = Bench()
    bench.cell.recoveries.begun_count = 4
    bench.recovery.order(RESILIENT, 5, bench.output)
    assert [decode_entry(proposal) for proposal in bench.output.proposals] == [RecoveryBegun(RESILIENT, 5, 5)]


def test_the_end_of_a_recovery_is_reported_and_kept() -> None:
    bench = Bench()
    assert bench.recovery.last is None
    bench.recovery.on_ended(RecoveryEnded(1, RESILIENT, 7, (0, 1), ()), START_MS, bench.output)
    bench.recovery.on_ended(RecoveryEnded(2, LIGHTWEIGHT, 0, (0,), ((1, "late"),)), START_MS, bench.output)
    assert [event.kind for event in bench.output.events] == ["recovery_complete", "recovery_incomplete"]
    whole = {"number": 1, "recovery": RESILIENT, "token": 7, "renewed": [0, 1], "given_up": {}}
    assert bench.output.events[0].data == whole
    part = {"number": 2, "recovery": LIGHTWEIGHT, "token": 0, "renewed": [0], "given_up": {"1": "late"}}
    assert bench.recovery.last == part


def test_the_start_of_a_step_of_a_roll_out_is_reported_with_its_image() -> None:
    bench = Bench()
    bench.recovery.on_began(RecoveryBegan(3, RESILIENT, 0, "image-2"), bench.output)
    (event,) = bench.output.events
    assert (event.kind, event.data["image"]) == ("roll_out_step_began", "image-2")


@pytest.mark.parametrize(
    ("given_up", "kind"), [((), "roll_out_step_complete"), (((1, "late"),), "roll_out_step_failed")]
)
def test_the_end_of_a_step_of_a_roll_out_is_reported_and_is_no_recovery_of_its_own(
    given_up: tuple[tuple[int, str], ...], kind: str
) -> None:
    """The next one is due as if there had been none."""
    bench = Bench(RecoverySettings(interval_ms=1_000))
    end = RecoveryEnded(1, RESILIENT, 0, (0,), given_up, "image-2", "active")
    bench.recovery.on_ended(end, START_MS + 500, bench.output)
    (event,) = bench.output.events
    assert (event.kind, event.data["image"], event.data["place"]) == (kind, "image-2", "active")
    assert bench.recovery.last is None
    assert bench.recovery.is_due(START_MS + 1_000)


@pytest.mark.parametrize(
    ("is_recovering", "damage", "is_unhurried"),
    [
        (True, "", True),
        (False, "", False),
        (True, "suspected", False),
        (True, "retired", False),
        (True, "no passive replica", False),
    ],
)
def test_a_recovery_is_unhurried_only_if_it_replaces_no_missing_or_suspected_replica(
    is_recovering: bool, damage: str, is_unhurried: bool
) -> None:
    bench = Bench()
    table, domains = bench.cell.table, bench.cell.domains
    if is_recovering:
        bench.begin(Renewal(0))
    if damage == "suspected":
        table.suspect(domains[OLD], "late")
    elif damage == "retired":
        table.change(domains[OLD], Role.RETIRED, "killed", 1)
    elif damage:
        table.change(domains[SUCCESSOR], Role.ACTIVE, "promoted", 1)
    assert bench.recovery.is_unhurried is is_unhurried


def test_the_timeout_of_a_recovery_resumes_when_the_first_domain_is_loaded() -> None:
    bench = Bench(RecoverySettings(timeout_ms=5_000))
    bench.begin(Renewal(0, FRESH), Renewal(1, "s1.g3", is_filled=True), point=5)
    assert bench.tick(START_MS) == []
    assert bench.tick(START_MS + 5_000) == [RecoveryAborted(1, "no progress for 5 s")]


def test_an_incomplete_recovery_is_repeated_only_with_all_servers() -> None:
    bench = Bench()
    bench.cell.recoveries.debt = 1
    assert bench.recovery.is_due(START_MS + 10_000)
    bench.cell.members[1].is_live = False
    assert not bench.recovery.is_due(START_MS + 10_000)
