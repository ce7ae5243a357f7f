"""Files are copied from both kinds of disk, and nothing on a disk leads to the files of the host."""

import os
import subprocess
from pathlib import Path, PurePath

import pytest

from replica_manager.hypervisor.disk_reader import copy_from_disk
from replica_manager.hypervisor.interface import DomainRefused
from replica_manager.hypervisor.lxc.container_disk import UPPER
from replica_manager.hypervisor.qemu.disk_overlay import create_overlay

pytestmark = pytest.mark.disk


def fill(root: Path, host: Path) -> None:
    (root / "data/pages").mkdir(parents=True)
    (root / "data/pages/a page").write_text("content")
    (root / "data/pages/a page").chmod(0o640)
    os.utime(root / "data/pages/a page", (1000, 1000))
    os.mkfifo(root / "data/pipe")
    (root / "data/link").symlink_to(host / "secret")
    (root / "cursor").write_text("7")
    (root / "outside").symlink_to(host)


def machine_disk(root: Path, directory: Path) -> tuple[Path, Path]:
    raw, base, overlay = directory / "raw", directory / "base.qcow2", directory / "s0.g1.qcow2"
    subprocess.run(["/sbin/mke2fs", "-q", "-t", "ext3", "-d", root, raw, "8M"], check=True)
    subprocess.run(["qemu-img", "convert", "-O", "qcow2", raw, base], check=True)
    create_overlay(base, overlay, reuse=False)
    return overlay, base


@pytest.mark.parametrize("kind", ["container", "machine"])
def test_files_are_copied_and_links_are_not_followed(tmp_path: Path, kind: str) -> None:
    host, disk = tmp_path / "host", tmp_path / "s0.g1"
    host.mkdir()
    (host / "secret").write_text("secret")
    fill(disk / UPPER, host)
    disk, base = machine_disk(disk / UPPER, tmp_path) if kind == "machine" else (disk, tmp_path)
    paths = map(PurePath, ["/data", "/cursor", "/missing", "/outside", "/outside/secret"])

    data, cursor, *absent = copy_from_disk(disk, list(paths), tmp_path / "copies", [base])

    assert (cursor.read_text(), absent) == ("7", [None, None, None])
    assert sorted(path.name for path in data.rglob("*")) == ["a page", "link", "pages"]
    page = data / "pages/a page"
    assert (page.read_text(), page.stat().st_mode & 0o777, page.stat().st_mtime) == ("content", 0o640, 1000)
    assert (data / "link").readlink() == host / "secret"


def test_an_overlay_on_a_file_that_is_no_image_is_refused(tmp_path: Path) -> None:
    (tmp_path / "root").mkdir()
    disk, _ = machine_disk(tmp_path / "root", tmp_path)
    with pytest.raises(DomainRefused, match="not an image in the catalog"):
        copy_from_disk(disk, [PurePath("/data")], tmp_path / "copies", [])
