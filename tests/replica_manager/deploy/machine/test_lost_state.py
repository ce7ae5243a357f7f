"""What `spare cell up` does about lost disks (rule D5), with fake members."""

import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from replica_manager.cli.options import Settings
from replica_manager.cli.terminal import Terminal
from replica_manager.config.paths import OWNER_MARK, SERVED_MARK
from replica_manager.deploy.machine.down import discard, plan_fresh
from replica_manager.deploy.machine.implementation import one_machine
from replica_manager.deploy.machine.up import bring_up
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.records.state_files.fitting import ImportedState
from replica_manager.state.presence import record_file, recorded_presence
from replica_manager.state.starting import StartRefused
from tests.replica_manager.deploy.machine.fake_members import Cell, command

pytestmark = pytest.mark.slow


@pytest.fixture
def cell(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cell]:
    it = Cell(tmp_path_factory.mktemp("c"))
    it.up()
    it.down()
    yield it
    it.down()


@pytest.mark.parametrize("lost", ["state", "state/[!.]*", "state/s*/*", f"state/{SERVED_MARK}"])
def test_d5_a_start_without_the_state_is_refused_and_changes_nothing(cell: Cell, lost: str) -> None:
    discard(list(cell.directory.glob(lost)))
    before = sorted(cell.directory.rglob("*"))
    for options in ((), ("--accept-loss",), ("--dry-run",), ("--without", "1", "--yes")):
        result = command(cell, "cell", "up", *options)
        assert (result.exit_code, "its data is lost" in " ".join(result.stderr.split())) == (1, True)
    assert sorted(cell.directory.rglob("*")) == before
    cell.down(purge=True)
    assert not record_file(cell.config).exists()
    cell.up()


@pytest.mark.parametrize("is_new_machine", [False, True])
def test_a_failed_restore_does_not_make_the_cell_new(cell: Cell, is_new_machine: bool) -> None:
    if is_new_machine:
        record_file(cell.config).unlink()
    shutil.rmtree(cell.paths.state_dir)
    cell.behaviour["server", 1] = "fail"
    with pytest.raises(ProcessError, match="exited"):
        bring_up(cell.config, cell.network, print, cell.command, imported=ImportedState(cell.directory / "file"))
    with pytest.raises(StartRefused, match="did not finish"):
        cell.up()
    shutil.rmtree(cell.paths.state_dir)
    with pytest.raises(StartRefused, match="has had a state"):
        cell.up()


def test_the_record_is_set_before_a_member_starts_and_cleared_if_none_has_served(cell: Cell) -> None:
    def interrupt(*_: object) -> list[str]:
        seen.append(recorded_presence(cell.config))
        raise KeyboardInterrupt

    seen = []
    cell.down(purge=True)
    with suppress(KeyboardInterrupt):
        bring_up(cell.config, cell.network, print, interrupt)
    assert (seen, recorded_presence(cell.config)) == ([True], False)


def test_a_cell_of_an_earlier_release_gets_its_record_when_it_stops(cell: Cell) -> None:
    record_file(cell.config).unlink()
    assert (command(cell, "cell", "down").exit_code, recorded_presence(cell.config)) == (0, True)


def test_an_upgrade_does_not_delete_the_disks_of_another_history(cell: Cell) -> None:
    deployment = one_machine(cell.config, Terminal(Settings(), yes=True))
    (kept := cell.paths.state_dir / "s1.former-cell-20260101T000000000000").mkdir()
    deployment.plan_upgrade("new", [], Path("after.state"))
    assert kept not in plan_fresh(cell.config)
    (cell.paths.state_dir / "s1/a/s1.g1.former-cell-20260101T000000000000").mkdir(parents=True)
    with pytest.raises(ProcessError, match="writes which the cell lacks"):
        deployment.plan_upgrade("new", [], Path("after.state"))


def test_a_purge_empties_a_linked_state_directory_and_refuses_a_linked_member(cell: Cell) -> None:
    state = cell.paths.state_dir
    target, member = state.with_name("other-disk"), state.with_name("disk-of-s0")
    state.rename(target)
    state.symlink_to(target)
    (state / "s0").mkdir(exist_ok=True)
    (state / "s0").rename(member)
    (state / "s0").symlink_to(member)
    for words in (("undeploy", "--purge"), ("deploy", "--fresh")):
        assert "is a symbolic link" in command(cell, *words, "--yes").stderr
    (state / "s0").unlink()
    (other := state.with_name("other-cell")).mkdir()
    (other / OWNER_MARK).write_text("another cell")
    (state / "log").mkdir(exist_ok=True)
    (state / "log" / "previous").symlink_to(other)
    assert command(cell, "undeploy", "--purge", "--yes").exit_code == 0
    assert (state.is_symlink(), list(target.iterdir())) == (True, [])
    assert (other / OWNER_MARK).exists(), "a link inside the state is not followed"
