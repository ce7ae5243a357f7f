"""A copy of a cell's directory cannot harm its original, and a cell that was moved keeps working."""

import shutil
from pathlib import Path

import pytest

from replica_manager.config.loader import load
from replica_manager.config.paths import OWNER_MARK, CellPaths
from replica_manager.deploy.machine.up import is_running
from replica_manager.protocol.control_errors import ForeignDirectory
from replica_manager.records.home import HOME_FILE, Home, Origin, may_share, origin_of
from replica_manager.records.standby_pair import Pair, write_pair
from replica_manager.server.domains.disks import DomainStorage, make_directories
from tests.replica_manager.deploy.machine.fake_members import FILE, Cell, command

pytestmark = pytest.mark.slow
STORAGE = '[[server]]\nid = 0\nstorage = ["{0}/a", "{0}/b"]\n[[server]]\nid = 1\n'
CHANGES = (("deploy",), ("deploy", "--fresh", "--yes"), ("undeploy", "--purge", "--yes"))


def use(cell: Cell, directory: Path) -> None:
    """Turn to the cell in `directory`."""
    cell.directory, cell.config = directory, load(directory / "spare.toml")
    cell.paths = CellPaths.of(cell.config)


def served(cell: Cell, text: str) -> tuple[Path, Path]:
    """Run a cell in the directory `site`, and stop it. Return that directory, and a disk of the cell."""
    site = cell.directory / "site"
    site.mkdir()
    (site / "spare.toml").write_text(text)
    use(cell, site)
    cell.up()
    make_directories(cell.config, 0)
    (storage := DomainStorage(cell.config, 0)).claim()
    (disk := storage.directories[0] / "s0.g1").mkdir()
    cell.down()
    return site, disk


def copied(cell: Cell, site: Path) -> Path:
    use(cell, copy := shutil.copytree(site, site.with_name("copy"), symlinks=True))
    return copy


def assert_refused(cell: Cell, cause: str, commands=CHANGES) -> None:
    for words in commands:
        result = command(cell, *words)
        assert (result.exit_code, cause in " ".join(result.stderr.split())) == (2, True), (words, result.stderr)


@pytest.mark.parametrize("is_of_former_release", [False, True])
def test_a_copy_leaves_the_disks_of_its_original_alone(cell: Cell, is_of_former_release: bool) -> None:
    site, disk = served(cell, FILE + STORAGE.format(cell.directory))
    if is_of_former_release:
        (cell.paths.state_dir / HOME_FILE).unlink()
    copied(cell, site)
    others = (("disks", "prune", "--yes"), ("backup", str(site / "saved")))
    assert_refused(cell, f"both use the storage directory {disk.parent}", (*CHANGES, *others))
    with pytest.raises(ForeignDirectory):
        cell.down(purge=True)
    assert command(cell, "events").exit_code != 2
    use(cell, site)
    cell.up()
    assert disk.exists()
    cell.down(purge=True)
    assert not disk.exists()


@pytest.mark.parametrize(
    ("former", "new", "cause"),
    [
        ("[service]", '[backup]\ndirectory = "../saved"\n[service]', "the backup directory"),
        ("[service]", '[backup]\nrepository = "../repository"\n[service]', "the repository"),
        ('"state"', '"../state"', "state_dir"),
    ],
)
def test_a_copy_may_share_nothing_that_a_cell_changes(cell: Cell, former: str, new: str, cause: str) -> None:
    site, disk = served(cell, FILE)
    (site / "spare.toml").write_text(FILE.replace(former, new))
    if cause == "state_dir":
        disk = (site / "state").rename(site.parent / "state")
    use(cell, site)
    cell.up()
    cell.down()
    copied(cell, site)
    assert_refused(cell, f"both use {cause}")
    assert disk.exists()


@pytest.mark.parametrize("linked", ["state", "state/s1", "state/s0/a"])
def test_a_link_does_not_hide_what_is_shared(cell: Cell, linked: str) -> None:
    site, disk = served(cell, FILE)
    (site / linked).symlink_to((site / linked).rename(site.parent / "target"))
    copied(cell, site)
    assert_refused(cell, "is a copy of")
    assert disk.exists()


@pytest.mark.parametrize("mistake", [b"f = one\n", b"# Gr\xfc\xdfe\n"], ids=["syntax", "encoding"])
def test_an_original_whose_file_cannot_be_read_is_still_protected(cell: Cell, mistake: bytes) -> None:
    site, disk = served(cell, FILE + STORAGE.format(cell.directory))
    copied(cell, site)
    (site / "spare.toml").write_bytes(mistake + (site / "spare.toml").read_bytes())
    assert_refused(cell, f"both use the storage directory {disk.parent}")
    assert disk.exists()


def test_a_copy_cannot_take_over_the_standby(cell: Cell) -> None:
    site, _ = served(cell, FILE)
    write_pair(Pair("0" * 64, "proc", "far", "../far/spare.toml", "following"), cell.config, None)
    copied(cell, site)
    assert_refused(cell, "both use the paired cell")


def test_a_copy_with_its_own_disks_is_a_cell_of_its_own(cell: Cell) -> None:
    site, disk = served(cell, FILE + STORAGE.format("disks"))
    copy = copied(cell, site)
    cell.up()
    cell.down(purge=True)
    assert (disk.exists(), (copy / "disks/a/s0.g1").exists()) == (True, False)


def test_commands_do_not_reach_the_members_of_the_other_copy(cell: Cell) -> None:
    site, _ = served(cell, FILE.replace('"run"', '"../run"'))
    copied(cell, site)
    cell.up()
    use(cell, site)
    commands = (("status",), ("recover", "--yes"), ("server", "leave", "1", "--yes"), ("deploy", "--stop"))
    assert_refused(cell, f"is running with state_dir {site.parent}/copy/state", commands)
    use(cell, site.with_name("copy"))
    assert is_running(cell.config)


def test_a_copy_of_the_cell_file_alone_does_not_reach_the_members(cell: Cell) -> None:
    site, _ = served(cell, FILE.replace('"run"', '"../run"'))
    cell.up()
    (checkout := site.with_name("checkout")).mkdir()
    shutil.copy(site / "spare.toml", checkout)
    use(cell, checkout)
    commands = (("status",), ("recover", "--yes"), ("resolve", "1", "--skip", "--yes"), ("disks", "prune", "--yes"))
    assert_refused(cell, f"is running with state_dir {site}/state", commands)
    assert_refused(cell, "--nfs-listen", [("proxy", "--listen", "127.0.0.1:1", "--nfs-any-port")])
    use(cell, site)
    assert is_running(cell.config)


def test_a_moved_cell_keeps_its_disks_and_its_copy_gets_none(cell: Cell) -> None:
    site, disk = served(cell, FILE + STORAGE.format(cell.directory))
    copied(cell, site)
    moved = site.rename(site.with_name("moved"))
    assert_refused(cell, "may be a copy")
    use(cell, moved)
    cell.up()
    cell.down(purge=True)
    assert not disk.exists()


def test_the_operator_can_let_a_copy_replace_a_deleted_original(cell: Cell) -> None:
    site, disk = served(cell, FILE + STORAGE.format(cell.directory))
    copied(cell, site)
    shutil.rmtree(site)
    assert_refused(cell, f"delete {cell.paths.state_dir / HOME_FILE}")
    (cell.paths.state_dir / HOME_FILE).unlink()
    cell.up()
    assert disk.exists()


def test_a_cell_from_another_file_system_must_start_before_it_deletes() -> None:
    origin = origin_of(Home("/a/spare.toml", 1, 7), Home("/b/spare.toml", 2, 7), is_home_in_use=False)
    assert (origin, may_share(origin, deletes=False), may_share(origin, deletes=True)) == (
        Origin.TRANSFERRED,
        True,
        False,
    )


def test_a_purge_deletes_only_what_the_cell_has_created(cell: Cell) -> None:
    _, disk = served(cell, FILE + STORAGE.format(cell.directory))
    state = cell.paths.state_dir
    kept = [disk.with_name("s0.g1.bak"), state / "backups", state / "s0.copy"]
    for path in (*kept, disk.with_name("s0.g2.aside-20260101T000000"), state / "s0.former-cell-20260101T000000"):
        path.mkdir()
    result = command(cell, "undeploy", "--purge", "--yes")
    assert (result.exit_code, f"keeping {kept[1]}, {kept[2]}," in result.output) == (0, True), result.output
    assert {*disk.parent.iterdir(), *state.iterdir()} == {*kept, state / OWNER_MARK}
    cell.up()


def test_the_root_of_an_empty_file_system_can_be_the_state_directory(cell: Cell) -> None:
    (cell.paths.state_dir / "lost+found").mkdir(parents=True)
    cell.up()
    for _ in range(2):
        cell.down(purge=True)
        assert [path.name for path in cell.paths.state_dir.iterdir()] == ["lost+found"]
