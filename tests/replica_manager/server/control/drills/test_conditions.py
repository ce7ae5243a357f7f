"""When a server refuses a drill, and what it counts as another fault."""

from collections.abc import Callable

import pytest

from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.state_points import CHECKPOINT, REBUILD, StatePoint
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.drills import DrillOrder
from replica_manager.protocol.health import Condition, Effect, Health, Kind
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.modes import ModeName
from replica_manager.protocol.roles import Role
from replica_manager.server.control.drills.drill import other_fault, require_ready
from tests.replica_manager.core.lockstep_cell import core_settings, new_core

HEALTHY = Health("serving", 1)
ORDER = DrillOrder("0badc0de", "lie", "s1.g1")
OTHER = DomainId("s0.g1")


@pytest.mark.parametrize("mode", ["crash", "appbft"])
def test_a_baseline_refuses(mode: ModeName) -> None:
    with pytest.raises(RequestRefused, match="cannot mask"):
        require_ready(new_core(core_settings(0, 1, mode_name=mode), 0), HEALTHY, ORDER)


@pytest.mark.parametrize(
    ("disturb", "reason"),
    [
        (lambda cell: cell.recoveries.begin("lightweight", 0, (0, 1), 1), "a recovery is in progress"),
        (lambda cell: list(cell.table.begin(["s1.g3"], "to be filled", 1)), "a repair is in progress"),
        (lambda cell: cell.table.suspect(cell.domains[OTHER], "slow"), "is suspected: slow"),
    ],
)
def test_a_cell_that_is_not_at_rest_refuses(disturb: Callable[[CellState], object], reason: str) -> None:
    core = new_core(core_settings(0, 1), 0)
    require_ready(core, HEALTHY, ORDER)
    disturb(core.cell)
    with pytest.raises(RequestRefused, match=reason):
        require_ready(core, HEALTHY, ORDER)


def test_a_checkpoint_refuses_but_a_rebuild_of_clean_disks_does_not() -> None:
    core = new_core(core_settings(0, 1), 0)
    core.cell.state_point = StatePoint(1, REBUILD, ())
    require_ready(core, HEALTHY, ORDER)
    core.cell.state_point = StatePoint(1, CHECKPOINT, ())
    with pytest.raises(RequestRefused, match="a checkpoint"):
        require_ready(core, HEALTHY, ORDER)


def test_a_missing_member_is_a_refusal_and_another_fault() -> None:
    core = new_core(core_settings(0, 1), 0)
    health = Health("degraded", 0, (Condition(Effect.DEGRADED, Kind.WITNESS_MISSING, "witness 0 does not answer"),))
    with pytest.raises(RequestRefused, match="witness 0"):
        require_ready(core, health, ORDER)
    assert other_fault(core, health, ()) == "witness 0 does not answer"


@pytest.mark.parametrize(("reason", "is_fault"), [("replaced by s0.g3", False), ("convicted: it differs", True)])
def test_a_routine_replacement_is_not_another_fault(reason: str, is_fault: bool) -> None:
    core = new_core(core_settings(0, 1), 0)
    core.cell.table.change(core.cell.domains[OTHER], Role.RETIRED, reason, 1)
    assert bool(other_fault(core, HEALTHY, {OTHER})) is is_fault
    assert not other_fault(core, HEALTHY, ())
