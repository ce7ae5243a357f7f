"""The files of a saved machine, and who shares them."""

# ruff: noqa: E402
from tests.needs import need

need("module:libvirt")

import os
import struct
from pathlib import Path

import pytest
from msgspec.structs import replace

from replica_manager.config.paths import CellPaths
from replica_manager.hypervisor.libvirt_selection import saved_place
from replica_manager.hypervisor.qemu.saved_files import KEPT_MAX, SavedFiles, SavedMachineDamaged, prune
from tests.replica_manager.hypervisor.benches import config


def save_file(xml: bytes) -> bytes:
    return b"LibvirtQemudSave" + struct.pack("=19I", 2, len(xml) + 1, 1, *[0] * 16) + xml + b"\0QEVM pages"


@pytest.fixture
def files(tmp_path: Path) -> SavedFiles:
    files = SavedFiles(tmp_path / "saved/image/key", tmp_path / "state/key.sha256")
    (tmp_path / "first").write_bytes(b"blocks")
    with files.locked(lambda: None):
        files.memory.write_bytes(save_file(b"<first/>"))
        assert not files.exists()
        files.seal(tmp_path / "first")
    return files


def copies(files: SavedFiles, disk: Path) -> tuple[bytes, bytes]:
    with files.memory_for("<another/>") as memory:
        files.copy_disk(disk)
        return memory.read_bytes(), disk.read_bytes()


def test_a_domain_gets_private_copies_with_its_own_description(files: SavedFiles, tmp_path: Path) -> None:
    assert copies(files, tmp_path / "disk") == (save_file(b"<another/>"), b"blocks")
    paths = (tmp_path / "saved", files.memory, files.disk, tmp_path / "disk")
    assert [path.stat().st_mode & 0o777 for path in paths] == [0o700, 0o400, 0o400, 0o600]


@pytest.mark.parametrize("name", ["memory", "disk", "digests"])
def test_a_changed_or_cut_file_is_refused(files: SavedFiles, tmp_path: Path, name: str) -> None:
    path: Path = getattr(files, name)
    path.chmod(0o600)
    whole = path.read_bytes()
    for at in range(0, len(whole), 11):
        for damaged in (whole[:at], whole[:at] + bytes([whole[at] ^ 128]) + whole[at + 1 :]):
            path.write_bytes(damaged)
            with pytest.raises(SavedMachineDamaged):
                copies(files, tmp_path / "disk")
    assert not list(tmp_path.glob("disk*"))


def test_the_least_recently_used_machine_is_pruned(files: SavedFiles, tmp_path: Path) -> None:
    others = [tmp_path / f"saved/other/{number}" for number in range(KEPT_MAX)]
    for time_s, directory in enumerate((files.directory, *others)):
        directory.mkdir(parents=True, exist_ok=True)
        os.utime(directory, (time_s, time_s))
    with files.locked(lambda: None):
        prune(tmp_path / "saved")
    assert set(tmp_path.glob("saved/*/*")) == {files.directory, *others[1:]}


def test_only_servers_on_one_machine_share_and_approvals_keep_digests_out_of_the_catalog(tmp_path: Path) -> None:
    local, paths = config({"driver": "libvirt"}), CellPaths(tmp_path, tmp_path)
    hosts = replace(local, cell=replace(local.cell, kind="hosts"))
    approving = replace(local, approval=replace(local.approval, public_key="key"))
    assert saved_place(local, 0, paths) == saved_place(local, 1, CellPaths(Path("/a"), Path("/b")))
    assert saved_place(hosts, 0, paths) != saved_place(hosts, 1, paths)
    assert saved_place(approving, 0, paths).digests == paths.saved_digests
