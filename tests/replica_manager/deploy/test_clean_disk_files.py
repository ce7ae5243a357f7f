"""No command leaves clean disks behind, and none is refused because of them."""

import shutil
from pathlib import Path

import pytest

from replica_manager.config.paths import mark_served
from replica_manager.deploy.machine.directories import claim
from replica_manager.deploy.machine.down import has_remains
from replica_manager.deploy.machine.former_state import keep_state, kept_until_replaced, put_back
from replica_manager.deploy.machine.restart_plan import Restart, set_absent_aside
from replica_manager.protocol.identifiers import domain_id
from replica_manager.server.domains.clean_disk_removal import delete_clean_disks
from replica_manager.server.domains.disks import DomainStorage, mark_of
from tests.replica_manager.deploy.hosts.role_modules import load_module
from tests.replica_manager.deploy.machine.fake_members import FILE, Cell, command

SERVERS = '[[server]]\nid = 0\nstorage = ["a", "state/s0/b"]\n[[server]]\nid = 1\n'
CLEAN = ("a/s0.clean-0-7/data", "a/s0.clean-0-9.qcow2.new", "state/s0/b/s0.clean-1-7.qcow2", "state/s0/clean-disks/x/y")
STATE = ("a/s0.g1/data", "state/s0/agreement.db")


@pytest.fixture
def cell(tmp_path: Path) -> Cell:
    cell = Cell(tmp_path)
    cell.config = cell.load(FILE + SERVERS)
    claim(cell.config)
    shutil.rmtree(cell.paths.runtime_dir)
    for name in (*CLEAN, *STATE):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("data")
    mark_served(cell.paths.state_dir)
    return cell


def left(cell: Cell) -> list[str]:
    return sorted(path.name for path in cell.directory.rglob("*clean-*"))


def test_a_purge_leaves_none(cell: Cell) -> None:
    assert command(cell, "undeploy", "--purge", "--yes").exit_code == 0
    assert not left(cell)


def test_a_kept_state_has_none_and_can_be_put_back(cell: Cell) -> None:
    keep_state(cell.config, print)
    assert not left(cell)
    (kept,) = cell.directory.glob("a/*.former-cell-*")
    put_back(cell.config, kept.name.rpartition("-")[2], print)
    assert all((cell.directory / name).exists() for name in STATE)


def test_a_restore_leaves_none(cell: Cell) -> None:
    with kept_until_replaced(cell.config, print):
        assert not left(cell)


def test_a_server_that_the_cell_restarts_without_keeps_none(cell: Cell) -> None:
    set_absent_aside(cell.config, Restart(without=(0,)), print)
    assert not left(cell)


def test_those_of_another_cell_stay(cell: Cell) -> None:
    mark_of(cell.directory / "a", 0).write_text("other token")
    delete_clean_disks(cell.config, 0)
    assert left(cell) == ["s0.clean-0-7", "s0.clean-0-9.qcow2.new"]


def test_they_are_not_the_remains_of_a_state(cell: Cell) -> None:
    for name in ("state", "a/s0.g1"):
        shutil.rmtree(cell.directory / name)
    assert not has_remains(cell.config)


def test_a_host_keeps_none_with_a_former_state(cell: Cell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.sync", lambda: None)
    member = {"state": str(cell.paths.state("server", 0)), "storage": cell.config.server[0].storage}
    load_module("spare_members").delete_clean_disks(member)
    assert not left(cell)
    assert all((cell.directory / name).exists() for name in STATE)


def test_the_console_of_the_updater_outlasts_those_of_former_domains(cell: Cell) -> None:
    consoles = [cell.paths.console(domain_id(0, generation)) for generation in range(20)]
    consoles[0].parent.mkdir(exist_ok=True)
    for console in consoles:
        console.touch()
    DomainStorage(cell.config, 0).delete_old_consoles(())
    assert [console.exists() for console in consoles[:2]] == [True, False]
