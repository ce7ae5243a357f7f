"""Whole cells under random faults: every seed keeps every rule and finishes."""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace

import pytest

from agreement.paxos.node import Node
from agreement.paxos.records import PREFIX, PREFIX_END
from replica_manager.core.recovery.proactive_recovery import ProactiveRecovery
from replica_manager.protocol.version import FLOOR_VERSION, NEWEST_VERSION
from tests.simulation.cell import checkers
from tests.simulation.cell.history import Operation
from tests.simulation.cell.images import check_alone
from tests.simulation.cell.options import draw_pinned_options, quiet
from tests.simulation.cell.pinned import with_empty_batches
from tests.simulation.cell.rest import unrest
from tests.simulation.cell.rules import RuleBroken
from tests.simulation.cell.run import Run, draw_options, run_seed
from tests.tiers import sample

SEEDS_FAST = 10
SEEDS = 200
CHUNK = 19


def run_chunk(first: int, count: int) -> list[dict[str, object]]:
    return [run_seed(seed) for seed in range(first, first + count)]


def require_work(reports: list[dict[str, object]]) -> None:
    """A request that kills too many ends a cell early: then nothing is asked of it but safety."""
    finished = [report for report in reports if "lost" not in report["events"]]  # type: ignore[operator]
    assert len(finished) > len(reports) // 2
    assert all(report["requests"] >= 100 for report in finished)  # type: ignore[operator]


@pytest.mark.parametrize(("first", "count"), [(0, 1), pytest.param(1, SEEDS_FAST - 1, marks=pytest.mark.slow)])
def test_some_seeds_keep_every_rule(first: int, count: int) -> None:
    require_work(run_chunk(first, count))


@pytest.mark.long
@pytest.mark.parametrize("first", range(SEEDS_FAST, SEEDS, CHUNK))
def test_seeds_keep_every_rule(first: int) -> None:
    require_work(run_chunk(first, CHUNK))


@pytest.mark.slow
def test_the_drawn_options_are_as_promised() -> None:
    """At least 3 clients, faults in nine of ten seeds, f = 2 in half of them."""
    drawn = [draw_options(seed) for seed in range(1000)]
    assert min(options.clients for options in drawn) >= 3
    assert 0.85 < sum(options.is_faulty for options in drawn) / 1000 < 0.95
    assert 0.45 < sum(options.f == 2 for options in drawn) / 1000 < 0.55


@pytest.mark.slow
def test_a_third_of_the_seeds_start_with_the_previous_release() -> None:
    drawn = [draw_options(seed) for seed in range(1000)]
    first = Counter(options.old_version if options.old_servers else options.new_version for options in drawn)
    assert set(first) == {FLOOR_VERSION, NEWEST_VERSION}
    assert 300 < first[FLOOR_VERSION] < 420
    assert all(options.is_upgraded for options in drawn if not options.old_servers)


@pytest.mark.slow
def test_a_seed_gives_the_same_run_again() -> None:
    assert run_seed(7) == run_seed(7)


LOSE_POWER = (14, 23, 33)
"""Seeds in which whole cells, or servers of them, come back by their logs."""


@pytest.mark.slow
@pytest.mark.parametrize("seed", sample(LOSE_POWER, keep=[14]))
def test_a_log_that_is_cut_for_its_bytes_brings_everybody_back(seed: int) -> None:
    """Servers cut theirs at different entries, wherever two thousand bytes are full."""
    options = replace(draw_pinned_options(seed), log_bytes_max=2_000, checkpoint_entries=1_000_000)
    assert options.power_losses > 0
    run = Run(seed, options, with_empty_batches)
    run.go()
    assert run.history.events["log_compacted"] > 0
    assert run.history.events["cell_restarted"] > 0


def test_sleepers_that_no_update_wakes_do_not_keep_the_log_from_being_cut() -> None:
    """Few updates among many requests: the next refresh is far away, and the log has its bound all the same."""
    options = replace(quiet(1), refresh_updates_max=10_000, checkpoint_entries=1_000_000, log_bytes_max=2_000)
    run = Run(0, options)
    run.go()
    for server in run.live:
        assert isinstance(server.agreement, Node)
        content = server.storage.scan(PREFIX, PREFIX_END)
        assert sum(len(value) for _, value in content) < 3 * 2_000 < server.agreement.decided_bytes


def quiet_run() -> Run:
    run = Run(0, replace(quiet(1), requests_per_client=15))
    run.go()
    return run


@pytest.mark.slow
def test_a_planted_wrong_row_is_found() -> None:
    run = quiet_run()
    server = run.live[0]
    next(iter(server.domains.values())).rows[b"k0"] = b"planted"
    with pytest.raises(RuleBroken, match="state"):
        run.check()


@pytest.mark.slow
def test_a_second_domain_on_an_unproven_image_is_found_unless_its_server_has_left() -> None:
    """Who left may run on, unfenced, without knowing it."""
    run = quiet_run()
    booting, other = run.live[:2]
    for server in (booting, other):
        server.hosted.images[min(server.domains)] = "bad-2"
    with pytest.raises(RuleBroken, match="an unproven image"):
        check_alone(booting)
    booting.core.cell.members[other.number].is_live = False
    check_alone(booting)


@pytest.mark.slow
def test_a_cell_in_which_something_is_due_is_not_at_rest(monkeypatch: pytest.MonkeyPatch) -> None:
    run = quiet_run()
    lowest, *others = run.live
    with monkeypatch.context() as patch:
        patch.setattr(ProactiveRecovery, "is_due", lambda *_: True)
        assert unrest(lowest, run.options) == "a recovery is due"
        assert {unrest(other, run.options) for other in others} == {None}, "they order none"
    lowest.core.parts.upgrade.common = lowest.core.cell.version + 1
    assert unrest(lowest, run.options) == "the version is to be raised"


@pytest.mark.slow
def test_a_planted_second_delivery_is_found() -> None:
    run = quiet_run()
    order = run.history.longest_order
    order.append(order[3])
    with pytest.raises(RuleBroken, match="at most once"):
        checkers.check_at_most_once(run.history)


@pytest.mark.slow
def test_a_planted_stale_reply_is_found() -> None:
    run = quiet_run()
    operation = next(one for one in run.history.operations if one.payload.startswith(b"append"))
    operation.reply = b"stale"
    with pytest.raises(RuleBroken, match="linearizable"):
        run.check()


@pytest.mark.slow
def test_a_planted_reordering_in_real_time_is_found() -> None:
    run = quiet_run()
    first, *_, last = [one for one in run.history.operations if one.replied_us >= 0]
    first.invoked_us, first.replied_us = last.replied_us + 1, last.replied_us + 2
    with pytest.raises(RuleBroken, match="linearizable"):
        run.check()


@pytest.mark.slow
def test_the_general_checker_alone_finds_stale_reads_swaps_and_values_from_nowhere() -> None:
    """It is not told the order, so it must find by itself what the checker with the order finds."""
    plants: list[Callable[[list[Operation]], None]] = [reply_staler, reply_from_nowhere, reply_in_the_past]
    for plant in plants:
        run = quiet_run()
        checkers.check_client_history(run.history)
        plant(run.history.operations)
        with pytest.raises(RuleBroken, match="client history: not linearizable"):
            checkers.check_client_history(run.history)


def reply_staler(operations: list[Operation]) -> None:
    last = max(
        (one for one in operations if one.payload.startswith(b"get ") and one.reply), key=lambda one: one.invoked_us
    )
    last.reply = b""


def reply_from_nowhere(operations: list[Operation]) -> None:
    next(one for one in operations if one.payload.startswith(b"get ")).reply = b"nobody wrote this"


def reply_in_the_past(operations: list[Operation]) -> None:
    first, *_, last = [one for one in operations if one.payload.startswith(b"append k0 ")]
    first.invoked_us, first.replied_us = last.replied_us + 1, last.replied_us + 2


@pytest.mark.slow
def test_a_planted_difference_of_orders_is_found() -> None:
    run = quiet_run()
    order = run.history.orders[0].entries
    order[5], order[6] = order[6], order[5]
    with pytest.raises(RuleBroken, match=r"order|at most once"):
        run.check()


@pytest.mark.slow
def test_a_server_whose_clock_was_set_back_comes_back_all_the_same() -> None:
    """S4: its new incarnation has to be higher than any that the cell has named, whatever its clock shows."""
    run = Run(5, quiet(1))
    server = run.servers[1]

    def again() -> None:
        if server.is_serving and run.history.events["rejoined"]:
            server.clock_offset_us -= 3_600_000_000
            run.faults.of_servers.crash_of(server)
        else:
            run.world.after(50_000, again)

    run.world.after(300_000, lambda: run.faults.of_servers.crash_of(server))
    run.world.after(400_000, again)
    run.go()
    assert run.history.events["rejoined"] == 2
