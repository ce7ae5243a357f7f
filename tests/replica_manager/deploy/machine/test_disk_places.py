"""`--fresh` and `--purge` find a cell's disks wherever they are, and leave the operator's mounts and links in place."""

import errno
import itertools
import re
import shutil
from collections import Counter
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest

from replica_manager.cli import image
from replica_manager.config.paths import BOOTSTRAP_MARK, SERVED_MARK, mark_served
from replica_manager.deploy.machine import down, former_state
from replica_manager.deploy.machine.directories import claim
from replica_manager.deploy.machine.former_state import keep_state, kept_until_replaced, put_back
from replica_manager.deploy.machine.up import check_start, find_disks, has_served
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.server.domains.disks import find_unused
from replica_manager.server.storage.clean_stop import ASIDE
from replica_manager.state.starting import Disks
from replica_manager.system import mounts
from replica_manager.system.required_mounts import NotMounted
from tests.listings import fail_listings
from tests.replica_manager.deploy.machine.fake_members import FILE, Cell, command

LAYOUTS = {
    "beside the members": ("state/disks/a", None, None),
    "default": ("state/s0/a", None, None),
    "outside": ("a", None, None),
    "mounted storage": ("state/s0/a", "state/s0/a", None),
    "mounted member": ("state/s0/a", "state/s0", None),
    "mounted on the way": ("state/s0/disk/a", "state/s0/disk", None),
    "mounted member as storage": ("state/s0", "state/s0", None),
    "linked storage": ("state/s0/a", None, "state/s0/a"),
    "linked on the way": ("state/s0/disk/a", None, "state/s0/disk"),
}


class Site:
    def __init__(self, directory: Path, storage: str, mount: str | None, link: str | None) -> None:
        self.cell = cell = Cell(directory)
        cell.config = cell.load(f'{FILE}[[server]]\nid = 0\nstorage = ["{storage}", "b"]\n[[server]]\nid = 1\n')
        claim(cell.config)
        shutil.rmtree(cell.paths.runtime_dir)
        if link:
            (directory / "target").mkdir()
            (directory / link).parent.mkdir()
            (directory / link).symlink_to(directory / "target")
        self.files = [directory / "state/s0/agreement.db", directory / storage / "s0.g1/data"]
        self.write("old")
        mark_served(cell.paths.state_dir)
        self.place = directory / (mount or link or ("state" if storage == "state/s0/a" else storage))
        self.inode = self.place.stat().st_ino

    def write(self, text: str) -> None:
        for file in self.files:
            assert not file.exists()
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)

    def holding(self, text: str) -> list[Path]:
        return [file for file in self.cell.directory.rglob("*") if file.is_file() and file.read_text() == text]

    def replace(self) -> str:
        """Give the cell a new state. Return the time of the former one."""
        keep_state(self.cell.config, self.cell.lines.append)
        self.write("new")
        mark_served(self.cell.paths.state_dir)
        return max(self.cell.paths.state_dir.glob(f"{SERVED_MARK}.*")).name.rpartition("-")[2]

    def assert_replaced(self) -> None:
        assert self.place.stat().st_ino == self.inode
        assert [".former-cell-" in str(file) for file in self.holding("old")] == [True, True]


@pytest.fixture(params=LAYOUTS)
def site(request, tmp_path: Path, monkeypatch) -> Site:
    storage, mount, link = LAYOUTS[request.param]
    monkeypatch.setattr(former_state, "sync_directory", lambda _: None)
    monkeypatch.setattr(down, "mount_points", lambda: [("0:1", tmp_path / mount)] if mount else [])
    return Site(tmp_path, storage, mount, link)


def test_a_fresh_cell_begins_without_the_former_disks(site: Site) -> None:
    for text in ("new", "newer"):
        keep_state(site.cell.config, site.cell.lines.append)
        site.write(text)
        site.assert_replaced()


def test_a_restored_cell_begins_without_the_former_disks(site: Site) -> None:
    with kept_until_replaced(site.cell.config, site.cell.lines.append):
        site.write("new")
        mark_served(site.cell.paths.state_dir)
    site.assert_replaced()
    assert [file.read_text() for file in site.files] == ["new", "new"]


def test_a_failed_restore_puts_the_disks_back(site: Site) -> None:
    def restore() -> None:
        with kept_until_replaced(site.cell.config, site.cell.lines.append):
            site.write("new")
            raise ProcessError("the start has failed")

    with pytest.raises(ProcessError, match="the start has failed"):
        restore()
    assert [file.read_text() for file in site.files] == ["old", "old"]
    assert site.holding("new") == []


def test_a_purge_leaves_no_data(site: Site) -> None:
    keep_state(site.cell.config, site.cell.lines.append)
    site.write("new")
    site.cell.down(purge=True)
    assert site.holding("old") + site.holding("new") == []


def test_other_files_behind_a_link_stay(tmp_path: Path) -> None:
    site = Site(tmp_path, *LAYOUTS["linked on the way"])
    (other := tmp_path / "target/accounts.db").write_text("not the cell's")
    with kept_until_replaced(site.cell.config, site.cell.lines.append, is_saved=True):
        site.write("new")
    assert site.holding("not the cell's") == [other]
    keep_state(site.cell.config, site.cell.lines.append)
    site.cell.down(purge=True)
    assert site.holding("not the cell's") == [other]


def test_a_kept_state_comes_back_although_the_command_is_interrupted(site: Site, monkeypatch) -> None:
    for limit in itertools.count():
        time, syncs = site.replace(), itertools.count()
        with monkeypatch.context() as patch, suppress(KeyboardInterrupt):

            def sync(_: Path, syncs=syncs, limit=limit) -> None:
                if next(syncs) == limit:
                    raise KeyboardInterrupt

            patch.setattr(former_state, "sync_directory", sync)
            put_back(site.cell.config, time, site.cell.lines.append)
        if not has_served(site.cell.paths):
            put_back(site.cell.config, time, site.cell.lines.append)
        assert [file.read_text() for file in site.files] == ["old", "old"]
        times = Counter(re.search(r"former-cell-\w+", str(file))[0] for file in site.holding("new"))
        assert list(times.values()) == [2] * (limit + 1)
        if next(syncs) <= limit:
            break
    assert limit > 4


def test_no_other_command_splits_a_state_that_is_half_back(tmp_path: Path, monkeypatch) -> None:
    site = Site(tmp_path, *LAYOUTS["outside"])
    time, (_, disk) = site.replace(), site.files

    def sync(_: Path) -> None:
        if disk.exists() and disk.read_text() == "old":
            raise KeyboardInterrupt

    monkeypatch.setattr(former_state, "sync_directory", sync)
    with pytest.raises(KeyboardInterrupt):
        put_back(site.cell.config, time, site.cell.lines.append)
    monkeypatch.setattr(former_state, "sync_directory", lambda _: None)
    (other,) = (mark.name.rpartition("-")[2] for mark in site.cell.paths.state_dir.glob(f"{SERVED_MARK}.*"))
    changes = (("disks", "put-back", other, "--yes"), ("deploy", "--fresh", "--dry-run"), ("image", "prune", "--yes"))
    for words in changes:
        result = command(site.cell, *words)
        assert (result.exit_code, f"spare disks put-back {time}" in result.stderr) == (1, True), result.stderr
    assert command(site.cell, "disks", "put-back", time, "--yes").exit_code == 0
    assert [file.read_text() for file in site.files] == ["old", "old"]


def test_only_a_state_that_is_kept_can_be_put_back(tmp_path: Path) -> None:
    site = Site(tmp_path, *LAYOUTS["default"])
    time = site.replace()
    shutil.rmtree(tmp_path / f"state/s0.former-cell-{time}")
    for wrong in ("", "*", "20260101T000000", time):
        result = command(site.cell, "disks", "put-back", wrong, "--yes")
        assert (result.exit_code, "has no state that is kept" in result.stderr) == (1, True), result.stderr
    assert [file.read_text() for file in site.files] == ["new", "new"]


@pytest.mark.parametrize("point", ["state", "state/s1", "state/w0", "a"])
def test_no_state_is_begun_or_given_up_below_an_empty_mount_point(tmp_path: Path, mount_table, point: str) -> None:
    cell = Site(tmp_path, *LAYOUTS["outside"]).cell
    mounts.FSTAB.write_text(f"/dev/sdb1 {tmp_path / point} ext4 nofail 0 0\n")
    check_start(cell.config, fresh=False, imports=False)  # A restart does without a failed disk.
    for words in (("deploy", "--fresh", "--dry-run"), ("undeploy", "--purge", "--yes")):
        result = command(cell, *words)
        assert (result.exit_code, "which is not mounted" in result.stderr) == (1, True), result.stderr
    for directory in (cell.paths.state_dir, tmp_path / "a"):
        shutil.rmtree(directory)
    with pytest.raises(NotMounted):
        check_start(cell.config, fresh=False, imports=True)
    mount_table.append(tmp_path / point)
    check_start(cell.config, fresh=False, imports=True)


def test_a_start_does_not_discard_what_an_interrupted_command_has_left(tmp_path: Path, monkeypatch) -> None:
    cell = Site(tmp_path, *LAYOUTS["default"]).cell
    (cell.paths.state_dir / BOOTSTRAP_MARK).touch()
    monkeypatch.setattr(former_state, "sync_directory", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        keep_state(cell.config, cell.lines.append)
    assert find_disks(cell.config) is Disks.REMAINS


def test_a_kept_disk_is_listed_and_keeps_its_image(site: Site, monkeypatch) -> None:
    site.replace()
    (data,) = (file for file in site.holding("old") if file.name == "data")
    assert any(data.is_relative_to(one.path.resolve()) for one in find_unused(site.cell.config, 0))
    monkeypatch.setattr(image, "_image_of", examined := Mock(return_value=""))
    monkeypatch.setattr(image, "_running_images", lambda _: set())
    image.unused_images(site.cell.config, 1)
    assert data.parent in [call.args[0].resolve() for call in examined.call_args_list]


@pytest.mark.parametrize("site", ["mounted storage", "mounted on the way"], indirect=True)
def test_other_files_on_a_mounted_disk_stay(site: Site) -> None:
    (other := site.place / "accounts.db").write_text("not the cell's")
    with kept_until_replaced(site.cell.config, site.cell.lines.append, is_saved=True):
        site.write("new")
    keep_state(site.cell.config, site.cell.lines.append)
    site.cell.down(purge=True)
    assert (site.holding("not the cell's"), site.holding("old") + site.holding("new")) == ([other], [])


@pytest.mark.parametrize(("mount", "cause"), [("s0", "has not created photos"), ("s0/photos", "is a mount point")])
@pytest.mark.parametrize("words", [("undeploy", "--purge"), ("deploy", "--fresh")])
def test_a_mounted_disk_with_another_use_is_refused(tmp_path: Path, monkeypatch, mount, cause, words) -> None:
    site = Site(tmp_path, *LAYOUTS["default"])
    monkeypatch.setattr(down, "mount_points", lambda: [("0:1", tmp_path / "state" / mount)])
    (photos := tmp_path / "state/s0/photos").mkdir()
    (photos / "cat").write_text("not the cell's")
    result = command(site.cell, *words, "--yes")
    assert (result.exit_code, cause in " ".join(result.stderr.split())) == (1, True), result.stderr
    assert (site.holding("not the cell's"), len(site.holding("old"))) == ([photos / "cat"], 2)


@pytest.mark.parametrize("is_restore", [False, True])
@pytest.mark.parametrize("part", ["s0.g1*", "s1*", "agreement.db*"])
def test_a_partly_deleted_state_is_not_put_back(site: Site, part: str, is_restore: bool) -> None:
    (site.cell.directory / "state/s1").mkdir()
    if is_restore:
        with kept_until_replaced(site.cell.config, site.cell.lines.append):
            site.write("new")
            mark_served(site.cell.paths.state_dir)
    else:
        site.replace()
    time = next(site.cell.paths.state_dir.glob(f"{SERVED_MARK}.*")).name.rpartition("-")[2]
    former_state.find_kept(site.cell.config, time)
    down.discard([next(path for path in site.cell.directory.rglob(part) if time in str(path))])
    with pytest.raises(ProcessError, match=f"is incomplete: it lacks .*{part[:-1]}"):
        put_back(site.cell.config, time, site.cell.lines.append)
    assert [file.read_text() for file in site.files] == ["new", "new"]


def test_a_state_that_was_half_kept_comes_back_whole(tmp_path: Path, monkeypatch) -> None:
    site = Site(tmp_path, *LAYOUTS["outside"])
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):  # noqa: PT012
        patch.setattr(former_state, "sync_directory", Mock(side_effect=[None, KeyboardInterrupt]))
        keep_state(site.cell.config, site.cell.lines.append)
    time = next(site.cell.paths.state_dir.glob(f"{SERVED_MARK}.*")).name.rpartition("-")[2]
    put_back(site.cell.config, time, site.cell.lines.append)
    assert [file.read_text() for file in site.files] == ["old", "old"]


def test_a_state_is_not_kept_with_an_incomplete_list_of_its_parts(tmp_path, monkeypatch):
    site = Site(tmp_path, *LAYOUTS["default"])
    with monkeypatch.context() as patch:
        fail_listings(patch, tmp_path / "state/s0/a", errno.EACCES)
        with pytest.raises(PermissionError):
            keep_state(site.cell.config, site.cell.lines.append)
    assert has_served(site.cell.paths)
    assert sorted(site.holding("old")) == sorted(site.files)


@pytest.mark.parametrize("name", [f"s0.g2.{ASIDE}-20270101T000000/work", "lost+found"])
def test_a_directory_without_parts_need_not_be_readable(tmp_path, monkeypatch, name):
    site = Site(tmp_path, *LAYOUTS["default"])
    (closed := tmp_path / "state/s0/a" / name).mkdir(parents=True)
    with monkeypatch.context() as patch:
        fail_listings(patch, closed, errno.EACCES)
        site.replace()
    site.assert_replaced()
