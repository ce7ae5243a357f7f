"""What a real cell says of itself, in every output, while it is degraded or answers no client."""

import json
import re
import signal
from collections.abc import Callable

import pytest

from replica_manager.deploy.last_writes import paused
from replica_manager.protocol.addresses import parse_address
from replica_manager.state.export import export_state
from tests.operations.live_cell import LiveCell
from tests.operations.poisonous_service import POISON
from tests.replica_manager.proxy.web_cell import fetch

pytestmark = pytest.mark.slow


def await_health(cell: LiveCell, code: int, tolerated: int, kind: str | None = None) -> None:
    """Wait until `/healthz` and `/metrics` of both servers say this."""

    def is_so(server: int) -> bool:
        admin = parse_address(cell.config.server[server].admin_address)
        status, body = fetch(admin, "/healthz")
        kinds = [one["kind"] for one in json.loads(body)["conditions"] or () if one["effect"] != "warning"]
        gauge = re.findall(r"(?m)^spare_faults_tolerated_now (.*)", fetch(admin, "/metrics")[1])
        return (status, kinds[:1], gauge) == (code, [kind] if kind else [], [f"{tolerated}.0"])

    cell.wait(f"{code} with {kind}", lambda: is_so(0) and is_so(1))


@pytest.mark.long
def test_a_witness_that_hangs_degrades_the_cell_and_a_pause_stops_it(make_cell: Callable[..., LiveCell]) -> None:
    """The connections of a stopped process stay open."""
    cell = make_cell(cell='restart = "never"')
    cell.ok("cell", "up")
    await_health(cell, 200, 1)
    cell.kill("witness 0", number=signal.SIGSTOP)
    try:
        await_health(cell, 200, 0, "witness_missing")
        code, out, _ = cell.spare("status")
        assert (code, "(now 0)" in out, out.count("degraded: witness 0 does not answer")) == (3, True, 1)
        cell.wait("the alarm", lambda: any(event["server"] == 1 for event in cell.events("degraded")))
    finally:
        cell.kill("witness 0", number=signal.SIGCONT)
    await_health(cell, 200, 1)
    with paused(cell.config):
        await_health(cell, 503, 0, "intake_paused")
        assert cell.spare("status")[0] == 4
        assert export_state(cell.config, cell.directory / "paused.state", lambda _: None)["digest"]
    await_health(cell, 200, 1)


@pytest.mark.long
def test_a_held_request_stops_the_cell_until_it_is_skipped(make_cell: Callable[..., LiveCell]) -> None:
    cell = make_cell(cell='held_requests = "wait"', service="tests.operations.poisonous_service")
    cell.ok("cell", "up")
    with pytest.raises(TimeoutError):
        cell.send(POISON, patience_s=4.0)
    await_health(cell, 503, 0, "request_held")
    assert (cell.spare("status")[0], cell.is_silent(1.0)) == (4, True)
    cell.wait("the alarm", lambda: bool(cell.events("not_serving")))
    cell.ok("resolve", str(cell.events("request_held")[0]["data"]["sequence"]), "--skip", "--yes")
    await_health(cell, 200, 1)
