"""What the generic adapter notices about its service reaches the operator of a real cell."""

from collections.abc import Callable
from functools import partial

import pytest

from exec_wrapper.protocol.description import Request
from tests.exec_wrapper.adapters.http.conftest import Sites, post, sites, unruly
from tests.exec_wrapper.conftest import shim_library
from tests.operations.live_cell import LiveCell
from tests.operations.wrapped_cell import wrapped_cell
from tests.tiers import release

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


@pytest.mark.parametrize("mode", ["spare", "rebft", release("pbft")])
def test_the_lost_writes_of_enough_domains_end_the_writes_until_they_are_acknowledged(
    sites: Sites, make_cell: Callable[..., LiveCell], mode: str
) -> None:
    cell = wrapped_cell(partial(make_cell, mode=mode), sites, sites.describe())
    cell.ok("cell", "up")

    def lose_write(server: int) -> None:
        rows = cell.call(server, "status")["domains"]
        (domain,) = (row["domain"] for row in rows if row["role"] == "active" and row["domain"][1] == str(server))
        (notes,) = (
            path for path in cell.directory.rglob("notes") if f"/{domain}/" in str(path) and path.parent.name != "state"
        )
        (notes / "stray").touch()
        cell.wait("the server has the report", lambda: "writes_lost" in conditions(server))

    def conditions(server: int) -> set[str]:
        return {one["kind"] for one in cell.call(server, "status")["conditions"]}

    def write() -> bytes:
        return cell.send(post("/note"))[0].split()[1]

    lose_write(0)
    accepted = write()
    assert accepted != b"503"
    lose_write(1)
    cell.wait("writes are refused", lambda: write() == b"503")
    cell.down()
    assert cell.spare("cell", "up")[0] == 3
    assert write() == b"503"
    cell.wait("both conditions", lambda: {"writes_lost", "writes_refused"} <= conditions(0) & conditions(1))
    code, output, _ = cell.spare("status")
    assert (code, "acknowledged writes may be lost" in " ".join(output.split())) == (3, True)

    assert cell.json("service", "acknowledge", "--yes")["with_losses"] == [0, 1]
    assert write() == accepted
    cell.wait_whole()
    cell.ok("checkpoint")  # Fails unless all states are equal.
