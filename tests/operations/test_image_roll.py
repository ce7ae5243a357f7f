"""A patched service comes into a living cell without a failed request; a wrong patch is halted, and goes back.

Source: SPARE §4.5.4.
"""

import json
from collections.abc import Callable
from typing import Any

import pytest

from replica_manager.admin.cell_view import look
from replica_manager.admin.trusted import roll_out_text
from replica_manager.state.loading import running_images
from tests.operations.live_cell import UNSUPERVISED, LiveCell
from tests.operations.rolling import CRASH_MS, REST, SERVICE, StrictClients, put_version

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]


@pytest.fixture
def cell(make_cell: Callable[..., LiveCell]) -> LiveCell:
    """A cell that runs the first version."""
    made = make_cell(cell=UNSUPERVISED, service_lines=SERVICE, rest=REST, crash_ms=CRASH_MS)
    made.first = put_version(made, "first")
    made.ok("cell", "up")
    return made


def images(cell: LiveCell) -> set[str]:
    """Return what the domains that are not retired run."""
    return {row["image"] for row in cell.ask(0).get("domains", ()) if row["role"] != "retired"}


def sleeper_of(cell: LiveCell, server: int) -> str:
    """Return the passive domain of a server: which one that is depends on who stepped in for the convicted one."""
    rows = cell.ask(server)["domains"]
    return next(str(row["domain"]) for row in rows if (row["server"], row["role"]) == (server, "passive"))


def checkpoint(cell: LiveCell) -> None:
    """Have all domains give their states, which are equal."""
    digests = json.loads(cell.ok("checkpoint", "-o", "json"))["digests"]
    assert len(digests) >= 4
    assert len(set(digests.values())) == 1


def rolled(cell: LiveCell, *words: str) -> tuple[int, dict[str, Any], str]:
    """Roll out, and return exit code, document and what was told."""
    code, out, err = cell.spare("image", "roll", "-o", "json", *words)
    return code, json.loads(out) if out else {}, err


def test_a_patched_service_replaces_the_running_one_and_no_request_fails(cell: LiveCell) -> None:
    """Its states are in another format: converted when it is filled, and given so when every domain reads it."""
    patched = put_version(cell, "patched")
    clients = StrictClients(cell)
    code, document, told = rolled(cell)
    assert (code, document["outcome"]) == (0, "complete"), f"{document}\n{told}"
    assert images(cell) == {patched}
    assert len(told.splitlines()) >= 3, f"steps are told as they come: {told}"
    assert cell.ask(0)["state_format"] == 2
    cell.ok("recover", "--resilient")
    clients.stop()
    checkpoint(cell)
    assert cell.events("role_changed")
    assert not [event for event in cell.events("role_changed") if "convicted" in str(event["data"]["reason"])]
    history = json.loads(cell.ok("image", "history", "-o", "json"))["roll_outs"]
    assert [(row["outcome"], set(row["images"].values())) for row in history] == [("complete", {patched})]
    assert "complete" in cell.ok("image", "history")
    changes = {
        (change["subject"], change["what"]) for change in json.loads(cell.ok("history", "-o", "json"))["changes"]
    }
    assert {("roll-out 1", "began"), ("roll-out 1", "complete"), ("cell", "state format 2")} <= changes
    cell.ok("history", "--verify")
    code, _, err = cell.spare("image", "roll")
    assert (code, "already run that image" in err) == (1, True)


@pytest.mark.long
def test_a_wrong_patch_is_halted_and_the_former_one_is_back_and_no_request_fails(cell: LiveCell) -> None:
    """Also what is repaired and recovered afterwards boots the former one."""
    put_version(cell, "deviating")
    clients = StrictClients(cell)
    code, document, told = rolled(cell)
    assert (code, document["outcome"]) == (1, "rolled back"), f"{document}\n{told}"
    assert "convicted" in document["halted"]
    cell.wait_whole()
    assert images(cell) == {cell.first}
    assert running_images(cell.config) == [cell.first], "a backup or an upgrade would use the rejected image"
    cell.ok("retire", sleeper_of(cell, 1), "--yes")
    cell.wait_whole()
    cell.ok("recover")
    clients.stop()
    assert images(cell) == {cell.first}
    assert len(cell.events("roll_out_halted")) >= 1
    checkpoint(cell)
    patched = put_version(cell, "patched")
    clients = StrictClients(cell)
    code, document, told = rolled(cell)
    clients.stop()
    assert (code, document["outcome"]) == (0, "complete"), f"{document}\n{told}"
    assert images(cell) == {patched}


@pytest.mark.long
def test_an_operator_halts_a_roll_out_that_waits_for_votes(cell: LiveCell) -> None:
    """Nobody asks anything: the new image can prove nothing."""
    put_version(cell, "patched")
    code, _, err = cell.spare("image", "roll", "--timeout", "1")
    assert (code, "has not finished after 1 s" in err) == (5, True)
    cell.wait("a domain that proves", lambda: "0 of 30 votes" in roll_out_text(look(cell.config)))
    assert "is proving the image" in cell.spare("status")[1]
    code, _, err = cell.spare("recover")
    assert (code, "a roll-out is in progress" in err) == (1, True)
    code, out, _ = cell.spare("image", "roll", "--halt")
    assert (code, "rolled back" in out) == (1, True)
    cell.wait_whole()
    assert images(cell) == {cell.first}
    code, _, err = cell.spare("image", "roll", "--halt")
    assert (code, "no roll-out is in progress" in err) == (1, True)


@pytest.mark.long
def test_a_roll_out_goes_on_after_a_restart_of_the_cell(cell: LiveCell) -> None:
    """Power is gone while the new image proves itself: domains come back on the images of their disks."""
    patched = put_version(cell, "patched")
    cell.spare("image", "roll", "--timeout", "1")
    cell.wait("a domain that proves", lambda: "is proving the image" in str(cell.ask(0).get("roll_out")))
    before = images(cell)
    assert before == {cell.first, patched}
    cell.ok("cell", "down")
    cell.ok("cell", "up")
    cell.wait_whole()
    clients = StrictClients(cell)
    cell.wait("the end of the roll-out", lambda: bool(cell.ask(0).get("roll_outs")))
    clients.stop()
    (ended,) = cell.ask(0)["roll_outs"]
    assert (ended["outcome"], ended["halted"]) == ("complete", "")
    cell.wait_whole()
    assert images(cell) == {patched}
    checkpoint(cell)
