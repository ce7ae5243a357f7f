"""The former state of a cell outlasts a replacement that fails or is interrupted."""

import itertools
import re
import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner, Result

from replica_manager.admin.events.reader import EventQuery, read_events
from replica_manager.cli.root import spare
from replica_manager.config.paths import SERVED_MARK, mark_served
from replica_manager.deploy.machine import former_state, lock, procedures
from replica_manager.deploy.machine.directories import claim
from replica_manager.deploy.machine.down import plan_fresh
from replica_manager.deploy.machine.former_state import kept_until_replaced, settle
from replica_manager.deploy.machine.up import bring_up, find_disks
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.records.events.file import EventFile, alarm_ages_s, mark_alarm
from replica_manager.records.state_files.state_file import StateHead
from replica_manager.state.backups import writing
from replica_manager.state.starting import Disks
from tests.replica_manager.deploy.machine.fake_members import FILE, Cell
from tests.replica_manager.records.state_files.memory_file import file_of

SERVERS = '[[server]]\nid = 0\nstorage = ["a", "b"]\n[[server]]\nid = 1\n'
STATE = ("state/s0/log", "state/w0/log", "a/s0.g1/data", "state/keys/membership.json", "state/keys/signing/s0/a.key")


@pytest.fixture
def cell(tmp_path: Path) -> Cell:
    cell = Cell(tmp_path)
    cell.config = cell.load(FILE + SERVERS)
    claim(cell.config)
    shutil.rmtree(cell.paths.runtime_dir)
    write_state(cell, "old")
    mark_served(cell.paths.state_dir)
    return cell


def write_state(cell: Cell, text: str) -> None:
    for name in STATE:
        (cell.directory / name).parent.mkdir(parents=True, exist_ok=True)
        (cell.directory / name).write_text(text)


def files(cell: Cell) -> dict[str, str]:
    paths = filter(Path.is_file, cell.directory.rglob("*"))
    return {str(path.relative_to(cell.directory)): path.read_text() for path in paths}


def replace(cell: Cell, *, serves: bool, fails: bool, is_saved: bool = False) -> None:
    with kept_until_replaced(cell.config, cell.lines.append, is_saved=is_saved):
        assert {name for name in STATE if name in files(cell)} == {name for name in STATE if "keys" in name}
        write_state(cell, "new")
        if serves:
            mark_served(cell.paths.state_dir)
        if fails:
            raise ProcessError("the start has failed")


def kept(cell: Cell) -> dict[str, dict[str, str]]:
    """Return the kept files of `STATE` under their former names, by the time of their replacement."""
    found: dict[str, dict[str, str]] = {}
    for name, text in files(cell).items():
        if (suffix := re.search(r"\.former-cell-\w+", name)) and (original := name.replace(suffix[0], "")) in STATE:
            found.setdefault(suffix[0], {})[original] = text
    return found


def test_a_state_that_is_saved_elsewhere_is_deleted(cell: Cell) -> None:
    before = files(cell)
    replace(cell, serves=True, fails=False, is_saved=True)
    assert files(cell) == before | dict.fromkeys(STATE, "new")


def test_a_replaced_state_outlasts_later_replacements(cell: Cell) -> None:
    replace(cell, serves=True, fails=False)
    assert list(kept(cell).values()) == [dict.fromkeys(STATE, "old")]
    replace(cell, serves=True, fails=False, is_saved=True)
    assert list(kept(cell).values()) == [dict.fromkeys(STATE, "old")]
    listed = CliRunner().invoke(spare, ["disks", "list", "-o", "json", "-c", str(cell.config.path)]).stdout
    assert all(f"{name}.former-cell-" in listed for name in ("state/s0", "a/s0.g1"))


@pytest.mark.parametrize("has_marker", [True, False])
def test_an_empty_start_keeps_the_state(cell: Cell, monkeypatch: pytest.MonkeyPatch, has_marker: bool) -> None:
    if not has_marker:
        (cell.paths.state_dir / SERVED_MARK).unlink()
    monkeypatch.setattr(procedures, "_start", lambda *_: True)
    assert CliRunner().invoke(spare, ["deploy", "--fresh", "--yes", "-c", str(cell.config.path)]).exit_code == 0
    assert list(kept(cell).values()) == [dict.fromkeys(STATE, "old")]
    assert not plan_fresh(cell.config)


def test_a_kept_state_does_not_hide_the_loss_of_the_present_one(cell: Cell) -> None:
    replace(cell, serves=True, fails=False)
    shutil.rmtree(cell.paths.state("server", 0))
    assert find_disks(cell.config) is Disks.REMAINS


def test_both_states_are_kept_if_the_new_cell_has_answered_before_it_fails(cell: Cell) -> None:
    with pytest.raises(ProcessError):
        replace(cell, serves=True, fails=True)
    settle(cell.config, print)
    found = files(cell)
    assert {found[name] for name in STATE} == {"new"}
    assert sum(text == "old" and ".former-cell-" in name for name, text in found.items()) == len(STATE)


def test_the_state_returns_wherever_a_failing_replacement_is_killed(cell: Cell) -> None:
    before, rename, renames_left = files(cell), former_state._rename, 0

    def rename_until_killed(path: Path, target: Path) -> None:
        nonlocal renames_left
        if not renames_left:
            raise SystemExit
        renames_left -= 1
        rename(path, target)

    for count in itertools.count():
        renames_left = count
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(former_state, "_rename", rename_until_killed)
            with pytest.raises((SystemExit, ProcessError)) as raised:
                replace(cell, serves=False, fails=True)
        settle(cell.config, print)
        assert files(cell) == before, count
        if raised.type is ProcessError:
            break
    assert count > 2 * len(STATE)


def kill_replacement(cell: Cell) -> None:
    """Leave the files of a replacement that was killed while the new cell started."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(former_state, "settle", lambda *_: None)
        with pytest.raises(ProcessError):
            replace(cell, serves=False, fails=True)


def restore(cell: Cell, *options: str) -> Result:
    file = cell.directory / "backup.state"
    file.write_bytes(file_of([b"data"], StateHead("proc", "", 1, 256 * 1024, 7, 0, 0)))
    return CliRunner().invoke(spare, ["restore", str(file), *options, "-c", str(cell.config.path)])


def test_up_stops_the_members_of_a_killed_replacement(cell: Cell, monkeypatch: pytest.MonkeyPatch) -> None:
    kill_replacement(cell)
    bring_up(cell.config, cell.network, print, cell.command, is_checked=True)
    try:
        (cell.paths.state_dir / SERVED_MARK).unlink()  # The command was killed before it wrote the marker.
        monkeypatch.setattr(procedures, "_start", lambda *_: True)
        assert CliRunner().invoke(spare, ["cell", "up", "-c", str(cell.config.path)]).exit_code == 0
        assert not cell.pids
        assert {files(cell)[name] for name in STATE} == {"old"}
    finally:
        cell.down()


def test_a_write_is_kept_that_the_new_cell_answers_while_it_stops(cell: Cell, monkeypatch: pytest.MonkeyPatch) -> None:
    kill_replacement(cell)
    monkeypatch.setattr(former_state, "clear_leftovers", lambda *_: mark_served(cell.paths.state_dir))
    settle(cell.config, print)
    assert {files(cell)[name] for name in STATE} == {"new"}


def test_a_hidden_disk_never_overwrites_another(cell: Cell) -> None:
    for name in ("former-s0.g2.qcow2", "s0.g2.qcow2"):
        (cell.directory / "a" / name).write_text(name)
    before = files(cell)
    with pytest.raises(ProcessError, match="exists too"):
        settle(cell.config, print)
    assert files(cell) == before


def test_the_plan_of_a_restore_includes_a_hidden_state(cell: Cell) -> None:
    kill_replacement(cell)
    assert "add --fresh" in restore(cell, "--dry-run").output
    assert "former-s0 " in restore(cell, "--dry-run", "--fresh").output


@pytest.mark.parametrize(
    ("command", "code", "text"),
    [
        ("cell up --dry-run", 0, "would undo the unfinished restore"),
        ("cell up --fresh --dry-run", 0, "former-s0 aside"),
        ("disks list", 0, "former-s0.g1"),
        ("image prune --yes", 1, "has not finished"),
        ("service dump rescued", 1, "has not finished"),
    ],
)
def test_commands_notice_a_hidden_state(
    cell: Cell, monkeypatch: pytest.MonkeyPatch, command: str, code: int, text: str
) -> None:
    kill_replacement(cell)
    monkeypatch.chdir(cell.directory)
    before = files(cell)
    result = CliRunner().invoke(spare, [*command.split(), "-c", str(cell.config.path)])
    assert text in result.output
    assert result.exit_code == code
    assert files(cell) == before


def test_a_state_that_may_be_undone_is_not_backed_up(cell: Cell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writing, "serving_server", lambda _: 0)
    kill_replacement(cell)
    with pytest.raises(ProcessError, match="has not finished"):
        writing.export_with_retries(cell.config, cell.directory / "backup.state", print, ())


def test_a_restore_keeps_the_lock_between_the_stop_and_the_start(cell: Cell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(procedures, "at_work", at_work := Mock(wraps=lock.at_work))
    monkeypatch.setattr(procedures, "_start", lambda *_: True)
    assert restore(cell, "--fresh", "--yes").exit_code == 0
    at_work.assert_called_once()


def test_an_import_refuses_a_file_that_it_would_set_aside(cell: Cell) -> None:
    (file := cell.paths.state("server", 0) / "saved.state").parent.mkdir(exist_ok=True)
    file.write_bytes(file_of([b"data"], StateHead("proc", "", 1, 256 * 1024, 7, 0, 0)))
    result = CliRunner().invoke(spare, ["state", "import", str(file), "--fresh", "--yes", "-c", str(cell.config.path)])
    assert "--fresh would set" in result.stderr
    assert file.exists()


def test_a_fresh_cell_has_no_events_or_alarms_of_the_former(cell: Cell, monkeypatch: pytest.MonkeyPatch) -> None:
    path, query = cell.paths.event_file(0), EventQuery(10, None)
    EventFile(path).close()
    path.write_text('{"id": 1, "at_us": 1, "server": 0, "kind": "request_disputed", "text": ""}\n')
    mark_alarm(path, "request_disputed")
    assert read_events(cell.config, [0], query)
    monkeypatch.setattr(procedures, "_start", lambda *_: EventFile(path).close() or True)
    assert CliRunner().invoke(spare, ["cell", "up", "--fresh", "--yes", "-c", str(cell.config.path)]).exit_code == 0
    assert (read_events(cell.config, [0], query), alarm_ages_s([path])) == ([], {})
    assert "request_disputed" in path.with_suffix(".jsonl.1").read_text()
