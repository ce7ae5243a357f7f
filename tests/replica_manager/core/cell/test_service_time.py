"""An operator can release a service time that is ahead of the clocks.

Source: docs/internals/rules.md, M9.
"""

import pytest

from replica_manager.core.cell.effects import RequestAccepted, ServiceTimeReleased
from replica_manager.core.cell.entries import ClockAccepted, Request
from replica_manager.core.cell.state import CellState
from tests.replica_manager.core.cell.ordered_cell import OrderedCell


class Cell(OrderedCell):
    """A cell with one client."""

    def __init__(self, clock_start_us: int = 0) -> None:
        self.state = CellState(1, 10, clock_start_us)
        self.advance(1)

    def service_time(self, clock_us: int) -> int:
        """Order a request that was proposed at `clock_us`, and return the time that the service sees."""
        client = (1).to_bytes(8) + bytes(16)
        (accepted,) = self.order(Request(client, self.state.sequence, clock_us, bytes(16), b"p"))
        assert isinstance(accepted, RequestAccepted)
        return accepted.timestamp_us


@pytest.mark.parametrize("ahead_us", [1, 4_000])
def test_the_service_time_steps_back_to_an_accepted_clock(ahead_us: int) -> None:
    cell = Cell()
    cell.service_time(1_000 + ahead_us)
    assert cell.order(ClockAccepted(1_000)) == (ServiceTimeReleased(ahead_us),)
    assert cell.service_time(900) == 1_001


@pytest.mark.parametrize("clock_us", [5_000, 5_001])
def test_accepting_a_clock_that_is_not_behind_changes_nothing(clock_us: int) -> None:
    cell = Cell()
    cell.service_time(5_000)
    assert cell.order(ClockAccepted(clock_us)) == ()


def test_a_service_time_with_its_own_start_advances_again_without_stepping_back() -> None:
    cell = Cell(clock_start_us=90_000)
    assert cell.service_time(5_000) == 90_000
    assert cell.order(ClockAccepted(1_000)) == (ServiceTimeReleased(0),)
    assert cell.service_time(1_200) == 90_200
