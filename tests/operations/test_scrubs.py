"""Scrubs and checkpoints in cells of processes."""

import json
from collections.abc import Callable

import msgspec
import pytest

from replica_manager.admin.cell_view import look
from replica_manager.admin.scrubs import upkeep_of
from replica_manager.server.control.scrubs import FILE, UNSUPPORTED, Timetable
from tests.operations.live_cell import LiveCell
from tests.operations.repairs import wait_for_replacement

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

ROTTING = "tests.operations.rotting_service"
DAY_S = 86_400


def started(cell: LiveCell) -> LiveCell:
    cell.ok("cell", "up")
    cell.put_and_get(b"kept", b"precious")
    cell.wait_whole()
    return cell


@pytest.mark.parametrize(
    ("mode", "victim"),
    [("spare", "s1.g2"), ("rebft", "s3.g1"), pytest.param("reminbft", "s2.g1", marks=pytest.mark.needs("swtpm"))],
)
def test_a_replica_that_cannot_check_its_disk_is_compared_and_replaced_without_a_command(
    make_cell: Callable[..., LiveCell], mode: str, victim: str
) -> None:
    cell = started(make_cell(mode=mode, service=ROTTING, rest="[recovery]\nscrub_interval_s = 2\n"))
    (cell.disk_of(victim) / "rot").touch()
    wait_for_replacement(cell, victim)
    cell.wait("a scrub on every server", lambda: all(cell.ask(one)["last_scrub_s"] for one in cell.servers))
    view = look(cell.config)
    last_s = min(one.last_scrub_s for one in view.answers.values())
    assert upkeep_of(view, last_s + 5).lines[0] == "last scrub: 5 s ago  last recovery: never"
    assert upkeep_of(view, last_s + DAY_S).scrub.is_overdue
    assert UNSUPPORTED in cell.json("status")["upkeep"]["not_covered"][0]


@pytest.mark.parametrize("mode", ["spare", "pbft"])
def test_a_checkpoint_finds_a_changed_byte_on_a_disk(make_cell: Callable[..., LiveCell], mode: str) -> None:
    cell = started(make_cell(mode=mode))
    assert cell.json("checkpoint")["damaged"] == {}
    scrub = cell.json("status")["upkeep"]["scrub"]
    assert (scrub["age_s"] is not None, scrub["interval_s"]) == (True, DAY_S)
    with (cell.disk_of("s1.g1") / "log").open("r+b") as log:
        log.seek(log.read().index(b"precious"))
        log.write(b"P")
    found = cell.json("checkpoint", code=1)
    assert list(found["damaged"]) == ["s1.g1"]
    assert "s1.g1" not in found["digests"]
    cell.put_and_get()
    wait_for_replacement(cell, "s1.g1")


@pytest.mark.parametrize("mode", ["spare", "pbft"])
def test_a_checkpoint_replaces_an_outvoted_replica_and_a_tie_outlasts_a_restart(
    make_cell: Callable[..., LiveCell], mode: str
) -> None:
    cell = started(make_cell(mode=mode, service=ROTTING))
    victim = "s1.g2" if mode == "spare" else "s2.g1"
    (cell.disk_of(victim) / "rot").touch()
    cell.json("checkpoint", code=1)
    wait_for_replacement(cell, victim)

    marks = [cell.disk_of(domain) / "rot" for domain in ("s0.g1", "s1.g1")]
    for mark in marks:
        mark.touch()
    domains = cell.json("checkpoint", code=1)["digests"].keys()
    files = [cell.paths.state("server", server) / FILE for server in cell.servers]
    cell.wait("the stored tie", lambda: all(json.loads(file.read_text())["split"] for file in files))
    cell.ok("cell", "down", "--yes")
    for mark in marks:
        mark.unlink()
    cell.spare("cell", "up")
    assert "replicas_split" in str(cell.json("status", code=3))
    assert cell.json("checkpoint")["digests"].keys() == domains
    cell.wait_whole()


def test_only_the_operator_decides_a_tie_in_pbft(make_cell: Callable[..., LiveCell]) -> None:
    cell = started(make_cell(mode="pbft", service=ROTTING))
    for domain in ("s0.g1", "s1.g1"):
        (cell.disk_of(domain) / "rot").touch()
    for words in (("recover", "--resilient"), ("recover",), ("backup", str(cell.directory / "saved"))):
        code, _, error = cell.spare(*words)
        assert (code, "none has won" in error) == (1, True), error
        cell.wait("the condition", lambda: "replicas_split" in str(cell.ask(0)))
    right = cell.json("checkpoint", code=1)["digests"]["s3.g1"]
    cell.ok("retire", "s0.g1", "--yes")
    cell.ok("recover", "--resilient")
    assert set(cell.json("checkpoint")["digests"].values()) == {right}


def test_a_daily_scrub_and_recovery_that_were_missed_follow_soon_after_a_start(
    make_cell: Callable[..., LiveCell],
) -> None:
    cell = started(make_cell(rest=f"[recovery]\ninterval_s = {DAY_S}\n"))
    since_s = cell.ask(0)["scheduled_since_s"]
    cell.ok("cell", "down", "--yes")
    (cell.paths.state("server", 0) / FILE).write_bytes(msgspec.json.encode(Timetable(since_s - DAY_S)))
    (cell.paths.state("server", 1) / FILE).write_bytes(b"\xff")
    cell.ok("cell", "up")
    keys = ("last_scrub_s", "last_recovery_s")
    cell.wait("both", lambda: all(cell.ask(one).get(key) for one in cell.servers for key in keys), 600)
    assert len(cell.events("scrub_file_failed")) == 1
