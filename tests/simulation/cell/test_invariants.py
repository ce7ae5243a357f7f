"""Each invariant of the simulator fails on a state that breaks its rule."""

from collections.abc import Callable

import pytest

from replica_manager.core.cell.recoveries import LIGHTWEIGHT
from replica_manager.core.cell.restarting import End, Restarting
from replica_manager.core.cell.rounds import Round
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.state_points import REPAIR, StatePoint
from replica_manager.core.execution.request_log import RequestRecord
from replica_manager.core.manager import ManagerCore
from replica_manager.protocol.identifiers import ClientId, DomainId
from replica_manager.protocol.peer_messages import Reads
from replica_manager.protocol.reasons import DEMOTED
from replica_manager.protocol.roles import Role
from tests.replica_manager.core.lockstep_cell import core_settings, new_core
from tests.simulation.cell.invariants import Before, check_core, check_entry
from tests.simulation.cell.rules import RuleBroken

ACTIVE, PASSIVE = DomainId("s0.g1"), DomainId("s0.g2")


def leave_with_domains(cell: CellState) -> None:
    cell.members[0].is_live = False
    cell.recompute_thresholds()


def switch_together(cell: CellState) -> None:
    for renewal in cell.recoveries.begin(LIGHTWEIGHT, 0, (0, 1), 1).renewals:
        renewal.old = f"s{renewal.server}.g1"


def await_retired(cell: CellState) -> None:
    cell.restarting = Restarting(1, [ACTIVE])
    cell.table.change(cell.domains[ACTIVE], Role.RETIRED, "", 0)


CELL_MISTAKES: dict[str, Callable[[CellState], object]] = {
    "V2": lambda cell: setattr(cell, "version", 0),
    "L12": lambda cell: setattr(cell, "stable_all", -1),
    "L4: durable_all": lambda cell: setattr(cell, "durable_all", -1),
    "D2": lambda cell: setattr(cell, "durable_all", 1),
    "S1": lambda cell: setattr(cell, "f_prime", 0),
    "S2": lambda cell: setattr(cell, "threshold", 1),
    "L2": lambda cell: setattr(cell.rounds, "current", Round(1, 1, 1, accepted=2)),
    "M6": switch_together,
    "M12": lambda cell: setattr(cell, "state_point", StatePoint(1, REPAIR, (), domains=(PASSIVE,))),
    "L10": lambda cell: cell.table.change(cell.domains[ACTIVE]._replace(is_counted=False), Role.ACTIVE, "", 0),
    "L9: only live": leave_with_domains,
    "L9: names": lambda cell: cell.next_generation.update({0: 2}),
    "L5": lambda cell: cell.table.change(cell.domains[ACTIVE], Role.PASSIVE, DEMOTED, 0),
    "L4: a restart": await_retired,
}


@pytest.mark.parametrize("rule", CELL_MISTAKES)
def test_a_wrong_cell_state_is_found(rule: str) -> None:
    cell = CellState(1, 10)
    cell.revival.ended[PASSIVE] = End(1)
    before = Before.of(cell)
    check_entry(before, cell)
    CELL_MISTAKES[rule](cell)
    with pytest.raises(RuleBroken, match=f"^{rule}"):
        check_entry(before, cell)


def read_during_request(core: ManagerCore, _record: RequestRecord) -> None:
    core.feeds[ACTIVE].reading[1] = (Reads(0, b"", 0, 0, []), 0)


def decide_frozen(core: ManagerCore, record: RequestRecord) -> None:
    core.parts.requests.freeze(record)
    record.stable_digest = b"d"


CORE_MISTAKES: dict[str, Callable[[ManagerCore, RequestRecord], object]] = {
    "L1: outstanding": lambda core, _: core.feeds[ACTIVE].executing.append(1),
    "L1: a domain confirms": lambda core, _: setattr(core.feeds[ACTIVE], "confirmed", 2),
    "R4": read_during_request,
    "L13": decide_frozen,
    "L12": lambda _, record: setattr(record, "is_complete", True),
}


@pytest.mark.parametrize("rule", CORE_MISTAKES)
def test_a_wrong_local_state_is_found(rule: str) -> None:
    core, record = new_core(core_settings(0, 1), 0), RequestRecord(1, ClientId(b"c"), 1, 0, b"", b"")
    core.parts.requests.append(1, record)
    core.feeds[ACTIVE].cursor = 2
    core.feeds[ACTIVE].executing.append(1)
    check_core(core)
    CORE_MISTAKES[rule](core, record)
    with pytest.raises(RuleBroken, match=f"^{rule}"):
        check_core(core)
