"""A correct domain that is slow because its host is overloaded is not replaced; a silent one still is."""

import pytest

from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.roles import Role
from tests.replica_manager.core.lockstep_cell import LockstepCell, RecordingSink
from tests.scenarios.domains import ACTIVE_1
from tests.scenarios.stalls import outcomes, pass_time, roles, suspected, told, with_clients


def run_late(slowdown: float, seconds: int, *, uses_cpu: bool) -> LockstepCell:
    """The active replica of server 1 takes `seconds` for a request; only its host is loaded."""
    cell, sink = LockstepCell(1), RecordingSink()
    (client,) = with_clients(cell, sink, 1)
    pass_time(cell, 100)
    cell.pause(ACTIVE_1)
    cell.submit(0, sink, client, 1, b"append a x")
    for second in range(1, seconds + 1):
        cell.cores[1].on_host_load(slowdown, {ACTIVE_1: 0.1 * second * uses_cpu}, cell.now_ms)
        pass_time(cell, 1000)
        assert outcomes(sink) == [Outcome.ANSWERED], "a passive replica steps in meanwhile"
    cell.proceed(ACTIVE_1)
    pass_time(cell, 3000)
    return cell


def test_a_domain_that_works_on_an_overloaded_host_stays() -> None:
    cell = run_late(8, 5, uses_cpu=True)
    assert (suspected(cell), roles(cell, Role.RETIRED), told(cell, "repair_began")) == (set(), set(), [])
    assert told(cell, "host_overloaded") == [{"load_per_cpu": 8}]
    assert len(roles(cell, Role.ACTIVE)) == 2


@pytest.mark.parametrize(("slowdown", "seconds", "uses_cpu"), [(2, 5, True), (8, 5, False), (8, 20, True)])
def test_load_excuses_neither_an_idle_domain_nor_any_delay(slowdown: float, seconds: int, uses_cpu: bool) -> None:
    cell = run_late(slowdown, seconds, uses_cpu=uses_cpu)
    assert {data["domain"] for data in told(cell, "domain_suspected")} == {ACTIVE_1}


def test_overload_ends_only_well_below_the_load_at_which_it_begins() -> None:
    cell = LockstepCell(1)
    changes = []
    for slowdown in (2.9, 3.0, 2.1, 1.9):
        cell.cores[0].on_host_load(slowdown, {}, cell.now_ms)
        pass_time(cell, 50)
        changes.append((len(told(cell, "host_overloaded")), len(told(cell, "host_load_normal"))))
    assert changes == [(0, 0), (1, 0), (1, 0), (1, 1)]
