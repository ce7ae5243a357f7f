"""A stopped cell whose `storage` is edited."""

import shutil
from pathlib import Path

import pytest

from replica_manager.config.loader import load
from replica_manager.deploy.machine.storage_record import record_storage, require_no_abandoned_disks
from replica_manager.protocol.control_errors import ProcessError
from tests.operations.live_cell import LiveCell


@pytest.fixture
def file(tmp_path: Path) -> Path:
    cell = LiveCell(tmp_path / "site")
    for disk in ("a/s0.g1", "b/s0.g2"):
        (cell.paths.state("server", 0) / disk).mkdir(parents=True)
    record_storage(cell.config)
    return cell.file


def with_storage(file: Path, *directories: str):
    file.write_text(file.read_text().replace("id = 0\n", f"id = 0\nstorage = {list(directories)}\n", 1))
    return load(file)


@pytest.mark.parametrize("first", ["state/s0/a", "other"])
def test_a_restart_is_refused_until_the_disks_have_followed(file: Path, first: str) -> None:
    config, site = with_storage(file, first, "new"), file.parent
    with pytest.raises(ProcessError, match=r"server 0 has changed, but its disks are still in .*state/s0/b"):
        require_no_abandoned_disks(config)
    (site / "state/s0/a").rename(site / first)
    shutil.copytree(site / "state/s0/b", site / "new")
    require_no_abandoned_disks(config)


def test_a_lost_disk_may_be_replaced(file: Path) -> None:
    shutil.rmtree(file.parent / "state/s0/b")
    require_no_abandoned_disks(with_storage(file, "state/s0/a", "new"))


def test_the_record_of_a_copy_names_its_own_disks(file: Path, tmp_path: Path) -> None:
    copy = shutil.copytree(file.parent, tmp_path / "copy")
    with pytest.raises(ProcessError, match=f"still in {copy}/state/s0/b"):
        require_no_abandoned_disks(with_storage(copy / file.name, "state/s0/a", "new"))
