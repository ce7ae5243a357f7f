"""Q3 and Q4 in the simulator: which alarms are raised, and each part of the rules is missed when it is taken out."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from replica_manager.core.health import judgement
from replica_manager.core.membership.membership import Membership
from replica_manager.protocol import maintenance
from replica_manager.protocol.maintenance import Windows
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.roles import Role
from replica_manager.server import maintenance as tracking
from replica_manager.server.control.status import explanation, has_lost_votes
from tests.simulation.cell.options import quiet
from tests.simulation.cell.rules import RuleBroken
from tests.simulation.cell.run import Run

pytestmark = pytest.mark.slow
SECOND_US = 1_000_000


def cell(f: int = 1, maintenance_ms: int = 60_000) -> Run:
    options = replace(quiet(f), is_upgraded=True, think_us=100_000, maintenance_ms=maintenance_ms)
    return Run(f, options)


def wait(run: Run, seconds: float) -> None:
    run.world.run_until(run.world.now_us + int(seconds * SECOND_US), lambda: False)


def wait_until(run: Run, is_so: Callable[[], bool]) -> None:
    assert run.world.run_until(run.world.now_us + 60 * SECOND_US, is_so)


def stop(run: Run, number: int) -> None:
    """Stop a server as planned, and return when its process has exited."""
    server, life = run.servers[number], run.servers[number].life
    run.faults.of_servers.planned_stop_of(server)
    while server.life == life:
        wait(run, 0.01)


def stop_for_good(run: Run, number: int) -> None:
    stop(run, number)
    run.servers[number].life += 1  # cancels its start


def wait_until_back(run: Run) -> None:
    wait_until(run, run.faults.budget.is_whole)
    wait(run, 0.5)


def alarms(run: Run) -> list[tuple[int, str]]:
    """Return the servers and alarms since the previous call."""
    raised, run.history.alarms = sorted(run.history.alarms), []
    return raised


# -- scenarios -------------------------------------------------------------------------------------------------


def stays_away() -> Run:
    wait(run := cell(maintenance_ms=1000), 1)
    stop_for_good(run, 1)
    wait(run, 2)
    return run


def keeps_stopping() -> Run:
    """Each stop alone is within the limit."""
    wait(run := cell(maintenance_ms=4000), 1)
    for _ in range(5):
        stop(run, 1)
        wait_until_back(run)
    return run


def second_server_crashes() -> Run:
    wait(run := cell(f=2), 1)
    stop_for_good(run, 1)
    run.servers[2].lose_power()
    wait_until(run, lambda: run.servers[0].core.cell.live_servers == (0,))
    wait(run, 0.2)
    return run


def domain_is_lost() -> Run:
    wait(run := cell(f=2), 1)
    stop_for_good(run, 1)
    lost = next(one for one in run.servers[0].core.cell.domains_of(0) if one.role is Role.ACTIVE)
    run.servers[0].kill_domain(lost.domain)
    wait(run, 2)
    return run


def after_a_crash() -> Run:
    """Return a whole cell with the alarm `server_left` in its log."""
    wait(run := cell(), 1)
    run.faults.of_servers.crash_of(run.servers[1])
    wait_until_back(run)
    assert (0, "server_left") in alarms(run)
    return run


def restarts_without_a_server() -> Run:
    wait(run := after_a_crash(), 1)
    for server in run.servers:
        server.lose_power()
    run.servers[0].start(MemberState.RETURNING)
    wait_until(run, lambda: run.servers[0].is_serving)
    return run


# -- the rules hold --------------------------------------------------------------------------------------------


def test_a_planned_restart_raises_no_alarm_although_the_log_has_old_ones() -> None:
    run = after_a_crash()
    for number in (0, 1):
        stop(run, number)
        wait_until_back(run)
    assert alarms(run) == []
    assert [one.maintenance and one.maintenance.tracker.members for one in run.servers] == [set(), set()]


def test_a_server_that_rejoins_after_a_crash_raises_no_old_alarm() -> None:
    run = after_a_crash()
    run.servers[0].lose_power()
    wait_until(run, lambda: run.servers[1].core.cell.live_servers == (1,))
    run.servers[0].start(MemberState.RETURNING)
    wait_until_back(run)
    assert alarms(run) == [(0, "server_rejoins"), (1, "server_left")]


def test_a_departure_during_a_cell_restart_raises_its_alarm_and_an_earlier_one_does_not() -> None:
    assert alarms(restarts_without_a_server()) == [(0, "server_left")]


def test_a_server_that_stays_away_becomes_overdue() -> None:
    assert alarms(stays_away()) == [(0, "maintenance_overdue")]


def test_a_server_that_keeps_stopping_becomes_overdue() -> None:
    assert (0, "maintenance_overdue") in alarms(keeps_stopping())


def test_a_second_fault_is_reported_during_maintenance() -> None:
    assert alarms(second_server_crashes()) == [(0, "server_left")]
    assert domain_is_lost().history.events["domain_gone"]


# -- canaries --------------------------------------------------------------------------------------------------

_close_overdue, _gaps = Windows.close_overdue, judgement._gaps
CANARIES: dict[str, tuple[object, str, Any, Callable[[], Run], str]] = {
    "never-overdue": (Windows, "close_overdue", lambda *_: [], stays_away, "maintenance is bounded"),
    "overdue-silently": (
        *(Windows, "close_overdue", lambda *given: _close_overdue(*given)[:0]),
        *(stays_away, "overdue maintenance raises an alarm"),
    ),
    "forgets-used-time": (maintenance, "REST_FACTOR", 0.001, keeps_stopping, "maintenance is bounded"),
    "excuses-any-departure": (
        *(tracking, "is_about_absence", lambda *_: True),
        *(second_server_crashes, "maintenance hides no alarm"),
    ),
    "excuses-any-absence": (
        *(judgement, "_gaps", lambda facts, network: () if facts.maintenance else _gaps(facts, network)),
        *(second_server_crashes, "maintenance hides no condition: server 2"),
    ),
    "excuses-lost-domains": (
        *(judgement, "_stands_in", lambda *_: True),
        *(domain_is_lost, "maintenance hides no condition: server 0"),
    ),
}
"""What is replaced and by what, the scenario, and the rule that the checker names."""


@pytest.mark.parametrize("name", CANARIES)
def test_a_rule_that_is_taken_out_is_missed(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    owner, attribute, planted, scenario, rule = CANARIES[name]
    monkeypatch.setattr(owner, attribute, planted)
    with pytest.raises(RuleBroken, match=f"^{rule}"):
        scenario()


@pytest.mark.parametrize(("is_old", "count"), [(False, 2), (True, 0)])
def test_alarms_are_repeated_or_lost_if_the_position_is_ignored(
    monkeypatch: pytest.MonkeyPatch, is_old: bool, count: int
) -> None:
    monkeypatch.setattr(Membership, "was_reported", lambda one, _: is_old and one.member_state != MemberState.SERVING)
    assert alarms(restarts_without_a_server()) == [(0, "server_left")] * count


def test_a_restarted_server_does_not_explain_a_decided_request_as_open() -> None:
    run = cell()
    wait(run, 3)
    stop(run, 0)
    wait_until_back(run)
    wait(run, 1)
    restarted, other = run.servers[0].core, run.servers[1].core
    decided = range(1, restarted.status().stable + 1)
    lost = [one for one in decided if has_lost_votes(restarted, one)]
    assert lost
    assert lost == [one for one in decided if (explanation(restarted, one) or {}).get("outcome") == "open"]
    assert not any(has_lost_votes(other, one) for one in range(1, other.cell.sequence + 1))
