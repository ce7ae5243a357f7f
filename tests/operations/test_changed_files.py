"""A running cell's files are edited or moved behind its back."""

import pytest

from tests.operations.backups import append, digest_of
from tests.operations.live_cell import LiveCell
from tests.operations.standby_pair import MakeCell

pytestmark = [pytest.mark.slow, pytest.mark.long]


def crash(cell: LiveCell, name: str) -> None:
    former = cell.record(name)
    cell.kill(name)
    cell.wait("the restart", lambda: cell.record(name) != former and cell.spare("status")[0] == 0)


@pytest.mark.parametrize("mode", ["spare", "pbft"])
def test_a_crash_applies_no_edit(make_cell: MakeCell, mode: str) -> None:
    cell = make_cell(mode=mode)
    cell.up()
    append(cell, "kept")
    cell.file.write_text(cell.file.read_text() + "[alarm]\ninterval_ms = 1234\n")
    cell.ok("server", "reload", "1")
    applied = cell.file.read_text()
    cell.file.write_text(applied.replace("[[server]]\nid = 1\n", '[[server]]\nid = 1\nstorage = ["x", "y"]\n'))
    assert "cannot change" in cell.spare("deploy")[2]
    crash(cell, "server 1")
    assert not (cell.directory / "x").exists()
    cell.file.write_text(applied)
    assert cell.call(1, "reload", dry_run=True)["changed"] == []
    assert cell.call(0, "reload", dry_run=True)["changed"] == ["alarm.interval_ms"]


@pytest.mark.parametrize("mode", ["spare", "pbft"])
def test_members_stop_while_their_state_is_elsewhere(make_cell: MakeCell, mode: str) -> None:
    cell = make_cell(mode=mode)
    cell.up()
    append(cell, "kept")
    digest, state = digest_of(cell), cell.paths.state_dir
    cell.wait("the supervisor", lambda: cell.paths.supervisor_event_file.exists())
    moved = state.rename(state.with_name("moved"))
    cell.wait("the exits", lambda: not any(one.is_alive for one in cell.records() if one.kind != "proxy"))
    assert "was moved, replaced or deleted" in (moved / "log/events-0.jsonl").read_text()
    assert (state.exists(), list(state.rglob("*"))) == (False, [])
    moved.rename(state)
    cell.wait_whole()
    assert digest_of(cell) == digest
