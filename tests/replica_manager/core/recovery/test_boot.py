"""When a fresh domain is booted, and what it is used for.

Source: docs/internals/rules.md, L9.
"""

import pytest

from agreement.paxos.messages import Entry, ServerLeft
from replica_manager.core.cell.effects import RepairRefused
from replica_manager.core.cell.entries import (
    CellEntry,
    NextBooted,
    Promote,
    RecoveryAborted,
    RecoveryPoint,
    RepairPoint,
    Stopped,
    Suspected,
    encode_entry,
)
from replica_manager.core.cell.recoveries import RESILIENT
from replica_manager.core.cell.restarting import FIRST_VERSION_OF_REVIVAL
from replica_manager.core.cell.transitions.apply import apply
from replica_manager.core.execution.power import Power, PowerAction
from replica_manager.core.execution.tentative_feed import TentativeFeed
from replica_manager.core.output import FreshBoot
from replica_manager.core.recovery.repair import BACKOFF_MS_MIN
from replica_manager.core.transfer.settings import RepairSettings
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.modes import Determinism, mode_of
from replica_manager.protocol.roles import Role
from tests.replica_manager.core.recovery.repair_bench import (
    A0,
    A1,
    FEED,
    FRESH,
    GOOD,
    NEXT,
    OTHER_FRESH,
    P0,
    P1,
    SETTLE_MS,
    TIMEOUT_MS,
    Bench,
    begin_recovery,
)


def test_a_server_without_a_passive_replica_boots_a_fresh_domain_when_things_have_settled() -> None:
    """The same fault usually stalls a reply too, and the domains that resolve the stall need the CPU first."""
    bench = Bench()
    assert bench.tick() == []
    assert bench.booted() == []
    bench.lose_passive()
    bench.tick(50)
    bench.tick(SETTLE_MS - 1)
    assert (bench.booted(), bench.repair.fresh) == ([], None)
    bench.tick(1)
    assert (bench.booted(), bench.repair.fresh, bench.told()) == ([FRESH], FRESH, ["repair_began"])
    assert (bench.feeds[FRESH].role, bench.feeds[FRESH].power) == (Role.STARTING, Power.STARTING)
    bench.tick(10 * TIMEOUT_MS)
    assert bench.booted() == [], "one at a time"


def test_the_default_delay_before_a_boot_is_half_a_second() -> None:
    assert RepairSettings(True, TIMEOUT_MS, FEED).settle_ms == 500


def test_the_delay_starts_again_when_the_need_has_passed() -> None:
    bench = Bench()
    bench.order(Suspected(P0, "late", 0))
    bench.tick()
    bench.cell.table.records[P0] = bench.cell.domains[P0]._replace(suspicion="")
    bench.tick(SETTLE_MS // 2)
    bench.order(Suspected(P0, "late", 0))
    bench.tick(SETTLE_MS // 2)
    bench.tick(SETTLE_MS - 1)
    assert bench.booted() == []
    bench.tick(1)
    assert bench.booted() == [FRESH]


def test_a_suspected_passive_replica_is_replaced() -> None:
    """Never destroyed on suspicion alone."""
    bench = Bench()
    bench.order(Suspected(P0, "late", 0))
    bench.tick()
    bench.tick(SETTLE_MS)
    assert bench.booted() == [FRESH]


def test_repair_may_be_left_to_the_next_recovery() -> None:
    bench = Bench(is_immediate=False)
    bench.lose_passive()
    bench.tick()
    bench.tick(SETTLE_MS)
    assert bench.booted() == []


def test_a_server_that_has_left_repairs_nothing() -> None:
    bench = Bench()
    bench.order(ServerLeft(0, True))
    bench.tick()
    bench.tick(SETTLE_MS)
    assert bench.booted() == []


def test_a_server_with_nothing_left_leaves_the_cell_instead() -> None:
    """And comes back with two fresh domains."""
    bench = Bench()
    for domain in (P0, A0):
        bench.order(Stopped(domain, "killed", 0, 0))
    bench.tick()
    bench.tick(SETTLE_MS)
    assert bench.booted() == []


def test_no_domain_is_booted_where_one_of_two_active_ones_is_about_to_be_demoted() -> None:
    bench = Bench()
    bench.order(Promote(P0, 0))
    bench.tick()
    bench.tick(SETTLE_MS)
    assert bench.booted() == []


def test_a_suspected_active_domain_is_not_counted_as_a_future_passive_replica() -> None:
    bench = Bench()
    bench.order(Promote(P0, 0))
    bench.order(Suspected(A0, "late", 0))
    bench.tick()
    bench.tick(SETTLE_MS)
    assert bench.booted() == [FRESH]


def test_two_active_ones_that_are_needed_are_no_reserve() -> None:
    bench = Bench()
    bench.order(Stopped(P1, "killed", 0, 0))
    bench.order(Promote(P0, 1))
    bench.order(Stopped(A1, "killed", 0, 0))
    bench.tick()
    bench.tick(SETTLE_MS)
    assert bench.booted() == [FRESH]


def test_a_name_that_was_tried_is_not_used_again() -> None:
    """Also if no entry ever told of it."""
    bench = Bench()
    bench.boot()
    bench.feeds.pop(FRESH).on_gone()
    bench.repair.on_gone(FRESH, "killed", bench.now_ms, bench.output)
    assert bench.repair.fresh is None
    bench.tick(BACKOFF_MS_MIN - 1)
    assert bench.booted() == []
    bench.tick(1)
    assert bench.booted() == [NEXT]


def test_after_each_failed_boot_the_next_one_comes_later_up_to_a_bound() -> None:
    bench = Bench()
    bench.boot()
    for wait_ms in (1_000, 2_000, 4_000, 8_000, 16_000, 32_000, 60_000, 60_000):
        fresh = bench.repair.fresh
        assert fresh is not None
        bench.feeds.pop(fresh).on_gone()
        bench.repair.on_gone(fresh, "killed", bench.now_ms, bench.output)
        bench.tick(wait_ms - 1)
        assert bench.repair.fresh is None
        bench.tick(1)
        assert bench.repair.fresh is not None


def test_the_end_of_another_domain_does_not_affect_a_repair() -> None:
    bench = Bench()
    fresh = bench.boot()
    bench.repair.on_gone(A0, "killed", bench.now_ms, bench.output)
    assert bench.repair.fresh == fresh


def test_when_the_fresh_domain_is_there_its_point_is_ordered_once() -> None:
    bench = Bench()
    fresh = bench.boot()
    assert not bench.repair.has_announced(fresh)
    assert bench.link(fresh) == [RepairPoint([fresh], 0, 1)]
    assert bench.repair.has_announced(fresh)
    assert not bench.repair.has_announced(A0)
    assert bench.tick(5 * TIMEOUT_MS) == [], "it is on its way through agreement"


def test_the_cell_learns_the_requested_image_or_else_the_booted_one() -> None:
    """A substitute image that injects faults must stay hidden."""
    bench = Bench()
    fresh = bench.boot()
    bench.booting.images[fresh] = "image-1"
    assert bench.link(fresh) == [RepairPoint([fresh], 0, 1, "image-1")]
    told = Bench()
    told.cell.roll_outs.settled[0] = "image-2"
    fresh = told.boot()
    told.booting.images[fresh] = "image-2+fault"
    assert told.link(fresh) == [RepairPoint([fresh], 0, 1, "image-2")]


def test_a_recovery_boots_the_settled_image_and_a_step_of_a_roll_out_the_new_one() -> None:
    for is_step, image in ((False, "image-1"), (True, "image-2")):
        bench = Bench()
        bench.cell.roll_outs.settled = {0: "image-1", 1: "image-1"}
        if is_step:
            bench.cell.recoveries.begin_step(0, Role.ACTIVE, "image-2", 1)
        else:
            bench.cell.recoveries.begin(RESILIENT, 0, (0, 1), 1)
        bench.tick()
        assert bench.output.boots == [FreshBoot(FRESH, image)]


def test_while_another_server_changes_its_image_a_repair_here_boots_the_one_that_is_settled_here() -> None:
    bench = Bench()
    bench.cell.roll_outs.settled = {0: "image-1", 1: "image-1"}
    bench.cell.recoveries.begin_step(1, Role.ACTIVE, "image-2", 1)
    bench.lose_passive()
    bench.tick()
    bench.tick(SETTLE_MS)
    assert bench.output.boots == [FreshBoot(FRESH, "image-1")]


def test_without_a_repair_no_domain_is_announced() -> None:
    assert not Bench().repair.has_announced(A0)


def test_a_step_of_a_roll_out_whose_domain_ends_while_it_boots_is_over() -> None:
    """The new image may be the reason, so that another boot would not help."""
    bench = Bench()
    bench.cell.recoveries.begin_step(0, Role.ACTIVE, "image-2", 1)
    bench.tick()
    bench.repair.on_gone(FRESH, "killed", bench.now_ms, bench.output)
    assert bench.ordered() == [RecoveryAborted(1, "s0.g3 on image-2: killed")]


def test_a_failed_repair_does_not_affect_a_roll_out_step_on_another_server() -> None:
    bench = Bench()
    fresh = bench.boot()
    bench.cell.recoveries.begin_step(1, Role.ACTIVE, "image-2", 1)
    bench.repair.on_gone(fresh, "killed", bench.now_ms, bench.output)
    assert bench.ordered() == []


def test_the_hello_of_another_domain_orders_nothing() -> None:
    bench = Bench()
    bench.boot()
    bench.repair.on_linked(A0, bench.now_ms, bench.output)
    assert bench.ordered() == []


def test_a_boot_has_its_own_time_limit() -> None:
    bench = Bench()
    fresh = bench.boot()
    assert bench.tick(100 * TIMEOUT_MS) == []
    assert bench.link(fresh) == [RepairPoint([fresh], 0, 1)]


def test_a_point_that_was_ignored_is_ordered_again() -> None:
    bench = Bench()
    fresh = bench.boot()
    bench.link(fresh)
    bench.repair.on_refused([OTHER_FRESH])
    assert bench.tick() == []
    bench.repair.on_refused([fresh])
    assert bench.tick() == [RepairPoint([fresh], 0, 1)]


def test_while_another_servers_point_is_open_none_is_ordered() -> None:
    """It would be ignored."""
    bench = Bench()
    fresh = bench.boot()
    bench.order(RepairPoint([OTHER_FRESH], 0, 1))
    assert bench.link(fresh) == []
    assert bench.tick(5 * TIMEOUT_MS) == []
    bench.order(Stopped(OTHER_FRESH, "given up", 0, 0))
    assert bench.tick() == [RepairPoint([fresh], 0, bench.cell.sequence)]


@pytest.mark.parametrize("kind", ["checkpoint", "export"])
def test_a_checkpoint_or_export_does_not_delay_a_repair(kind: str) -> None:
    bench = Bench()
    fresh = bench.boot()
    bench.order(RecoveryPoint(kind, 1, 7))
    assert bench.link(fresh) == [RepairPoint([fresh], 0, 2)]


def test_a_name_that_an_earlier_run_has_used_is_abandoned() -> None:
    """L9: an entry of that run was delivered late, and more may follow."""
    bench = Bench()
    fresh = bench.boot()
    bench.order(RepairPoint([fresh], 0, 1))
    assert bench.give(A0, GOOD) == []
    assert bench.asked() == []
    given_up = Stopped(fresh, "an earlier process run of its server has used its name", 2)
    assert bench.link(fresh) == [given_up]
    bench.order(given_up)
    bench.tick()
    bench.tick(SETTLE_MS)
    assert bench.booted() == [NEXT]


def test_a_name_that_an_earlier_run_used_for_another_image_is_abandoned_after_its_announcement() -> None:
    """The earlier entry came first, so the cell would record the wrong image."""
    bench = Bench()
    fresh = bench.boot()
    (point,) = bench.link(fresh)
    bench.order(RepairPoint([fresh], 0, 1, "former"))
    assert bench.give(A0, GOOD) == []
    assert bench.asked() == []
    bench.order(point)
    bench.repair.on_refused([fresh])
    assert bench.tick(TIMEOUT_MS) == [Stopped(fresh, "an earlier process run of its server has used its name", 3)]


def refuse(bench: Bench, entry: CellEntry) -> None:
    """Have an entry delivered that must be ignored."""
    sequence = bench.cell.sequence + 1
    (refused,) = apply(bench.cell, sequence, Entry(0, 1, sequence, encode_entry(entry)))
    assert isinstance(refused, RepairRefused)
    bench.settle()
    bench.repair.on_refused(refused.domains)


def test_a_name_below_one_of_an_earlier_run_is_abandoned_after_one_refusal() -> None:
    """The cell can never accept it. The next domain gets a higher name."""
    bench = Bench()
    fresh = bench.boot()
    (point,) = bench.link(fresh)
    bench.order(RepairPoint([NEXT], 0, 1))
    bench.order(Stopped(NEXT, "given up", 2))
    refuse(bench, point)
    bench.told()
    assert bench.tick() == []
    assert (bench.repair.fresh, bench.output.power) == (None, [(fresh, PowerAction.DESTROY)])
    bench.feeds.pop(fresh)
    bench.tick(SETTLE_MS)
    assert bench.booted() == [DomainId("s0.g5")]
    assert bench.link(DomainId("s0.g5")) == [RepairPoint([DomainId("s0.g5")], 0, bench.cell.sequence)]


def test_a_domain_that_cannot_read_the_current_format_is_discarded_after_one_refusal() -> None:
    bench = Bench()
    fresh = bench.boot()
    bench.feeds[fresh].state_format = 1
    (point,) = bench.link(fresh)
    bench.cell.version = 2  # programs of version 1 do not look at formats
    bench.cell.roll_outs.state_format = 2
    refuse(bench, point)
    assert bench.tick() == []
    assert (bench.repair.fresh, bench.output.power) == (None, [(fresh, PowerAction.DESTROY)])
    bench.feeds.pop(fresh)
    bench.tick(SETTLE_MS)
    assert bench.booted() == [NEXT]
    bench.feeds[NEXT].state_format = 2
    assert bench.link(NEXT) == [RepairPoint([NEXT], 0, bench.cell.sequence, "", 2)]


def test_a_leftover_domain_that_cannot_read_the_current_format_is_retired() -> None:
    """The cell knows it, so its retirement is proposed."""
    bench = Bench()
    fresh = begin_recovery(bench)
    bench.feeds[fresh].state_format = 1
    bench.link(fresh)
    bench.order(NextBooted(fresh, 1, "", 1))
    bench.order(RecoveryAborted(1, "late"))
    bench.order(RecoveryAborted(1, "late"))
    bench.order(Stopped(P0, "killed", 0, 0))
    bench.ordered()
    bench.cell.roll_outs.state_format = 2
    given_up = Stopped(fresh, "the cell cannot accept it: its name or snapshot format is outdated", bench.cell.sequence)
    assert bench.tick() == [given_up]
    bench.order(given_up)
    bench.booted()
    bench.tick(SETTLE_MS)
    assert bench.booted() == [NEXT]


def test_a_domain_on_an_image_that_is_not_wanted_any_more_is_abandoned_when_it_is_there() -> None:
    """A roll-out has got so far while it booted, or was halted."""
    bench = Bench()
    fresh = bench.boot()
    bench.cell.roll_outs.settled[0] = "image-2"
    assert bench.link(fresh) == []
    assert (bench.repair.fresh, bench.output.power) == (None, [(fresh, PowerAction.DESTROY)])


def test_the_fresh_domain_waits_for_the_state_of_the_point() -> None:
    bench = Bench()
    point = bench.begin_point()
    feed = bench.feeds[FRESH]
    assert (feed.cursor, feed.is_expecting) == (point, True)


@pytest.mark.parametrize("determinism", ["strict", "best-effort"])
def test_a_fresh_domain_executes_tentatively_only_under_best_effort_determinism(determinism: Determinism) -> None:
    bench = Bench()
    bench.cell.mode = mode_of("spare", 1, determinism)
    assert isinstance(bench.feeds[bench.boot()], TentativeFeed) is (determinism == "best-effort")


def test_a_server_that_stays_without_domains_repairs_even_if_repairs_are_left_to_recoveries() -> None:
    bench = Bench(is_immediate=False)
    bench.cell.version = FIRST_VERSION_OF_REVIVAL
    for domain in (P0, A0):
        bench.order(Stopped(domain, "killed", 0, 0))
    bench.tick()
    bench.tick(SETTLE_MS)
    assert bench.booted() == [FRESH]


@pytest.mark.parametrize(
    ("version", "is_halted", "is_destroyed"), [(3, True, True), (3, False, False), (2, True, False)]
)
def test_a_domain_that_boots_the_image_of_a_halted_roll_out_is_destroyed_at_once(
    version: int, is_halted: bool, is_destroyed: bool
) -> None:
    """Otherwise the next roll-out could run a second unproven image."""
    bench = Bench()
    bench.cell.version = version
    bench.cell.recoveries.begin_step(0, Role.ACTIVE, "image-2", 1)
    bench.tick()
    if is_halted:
        bench.cell.recoveries.current = None
    assert bench.tick() == []
    assert bench.output.power == ([(FRESH, PowerAction.DESTROY)] if is_destroyed else [])
    assert (bench.feeds[FRESH].power is Power.GONE) is is_destroyed


def test_the_boot_of_a_repair_is_not_interrupted_when_the_image_changes() -> None:
    bench = Bench()
    bench.cell.version = FIRST_VERSION_OF_REVIVAL
    bench.boot()
    bench.cell.roll_outs.settled[0] = "image-2"
    bench.tick()
    assert (bench.repair.fresh, bench.output.power) == (FRESH, [])


def test_an_extra_active_domain_that_is_wanted_is_no_future_passive_replica() -> None:
    bench = Bench(extra_active=1)
    bench.order(Promote(P0, 0))
    bench.tick()
    bench.tick(SETTLE_MS)
    assert bench.booted() == [FRESH]


def test_a_failed_boot_does_not_abort_an_ordinary_recovery() -> None:
    bench = Bench()
    bench.repair.on_gone(begin_recovery(bench), "killed", bench.now_ms, bench.output)
    assert (bench.ordered(), bench.repair.fresh) == ([], None)
