"""What the generic adapter notices about its service reaches the operator of a real cell."""

from collections.abc import Callable

import pytest

from exec_wrapper.protocol.description import Request
from tests.exec_wrapper.adapters.http.conftest import Sites, sites, unruly
from tests.exec_wrapper.conftest import shim_library
from tests.operations.live_cell import LiveCell
from tests.operations.wrapped_cell import wrapped_cell

__all__ = ["shim_library", "sites"]
pytestmark = pytest.mark.long


def test_a_failed_warm_up_fails_the_start_and_a_stray_change_raises_an_alarm(
    sites: Sites, make_cell: Callable[..., LiveCell]
) -> None:
    cell = wrapped_cell(make_cell, sites, unruly(sites, {"TICKING": "1"}, warm_up=[Request("/broken")]))
    code, _, error = cell.spare("cell", "up")
    assert (code, "is running, but the warm-up request for /broken returned status 500" in " ".join(error.split())) == (
        1,
        True,
    ), error
    assert "Booting worker" in error, "the service's own last lines"
    assert "degraded" in cell.spare("status")[1]
    cell.ok("service", "run", "note", "repaired")
    cell.wait("an alarm on each server", lambda: {event["server"] for event in cell.events("stray_change")} == {0, 1})
    cell.ok("checkpoint")  # Fails unless all four states are equal.
    reasons = [event["data"]["reason"].rpartition(" changed ")[2] for event in cell.events("stray_change")]
    assert (reasons, cell.events("domain_gone")) == (["notes: file ticks"] * 2, [])
