"""The steps and deadlines of a planned stop."""

import pytest

from replica_manager.core.cell.state import CellState
from replica_manager.core.membership.planned_stop import NOTICE_MS, STEP_MS_MAX, PlannedStop, Step
from replica_manager.protocol.roles import Role

DRAIN_MS, LEAVE_MS = 5_000, 4_000


@pytest.fixture
def cell() -> CellState:
    return CellState(1, 100)


def test_a_server_leaves_once_its_clients_are_answered_and_exits_if_the_cell_does_not_agree(cell: CellState) -> None:
    stop = PlannedStop(0, cell, 0, DRAIN_MS, LEAVE_MS)
    assert stop.next_step(NOTICE_MS - 1, is_drained=True, staying=[1]) is Step.WAIT
    assert stop.next_step(1_000, is_drained=False, staying=[1]) is Step.WAIT
    steps = [stop.next_step(now_ms, is_drained=True, staying=[1]) for now_ms in (1_001, 5_000, 5_001)]
    assert steps == [Step.LEAVE, Step.WAIT, Step.EXIT]


@pytest.mark.parametrize(("drain_ms", "waited_ms"), [(DRAIN_MS, DRAIN_MS), (10 * STEP_MS_MAX, STEP_MS_MAX)])
def test_a_request_that_never_ends_does_not_keep_a_server(cell: CellState, drain_ms: int, waited_ms: int) -> None:
    stop = PlannedStop(0, cell, 0, drain_ms, LEAVE_MS)
    assert stop.next_step(waited_ms - 1, is_drained=False, staying=[1]) is Step.WAIT
    assert stop.next_step(waited_ms, is_drained=False, staying=[1]) is Step.LEAVE


def test_a_long_crash_timeout_does_not_keep_a_server_until_it_is_killed(cell: CellState) -> None:
    stop = PlannedStop(0, cell, 0, DRAIN_MS, 10 * STEP_MS_MAX)
    steps = [stop.next_step(NOTICE_MS + ms, is_drained=True, staying=[1]) for ms in (0, STEP_MS_MAX - 1, STEP_MS_MAX)]
    assert steps == [Step.LEAVE, Step.WAIT, Step.EXIT]


def test_a_server_keeps_its_domains_if_nobody_could_serve_after_its_departure(cell: CellState) -> None:
    assert PlannedStop(0, cell, 0, DRAIN_MS, LEAVE_MS).next_step(NOTICE_MS, is_drained=True, staying=[]) is Step.EXIT
    cell.table.change(cell.domains_of(1)[0], Role.RETIRED, "stopped", 1)
    assert PlannedStop(0, cell, 0, DRAIN_MS, LEAVE_MS).next_step(NOTICE_MS, is_drained=True, staying=[1]) is Step.EXIT
