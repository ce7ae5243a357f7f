"""Paths whose file system is not mounted, and mount points with unusual names."""

import os
from pathlib import Path

import pytest

from replica_manager.hypervisor.lxc.cgroup_hierarchies import read_hierarchies
from replica_manager.services.errors import ServiceError
from replica_manager.state.backups.directory import BackupError
from replica_manager.state.backups.restic import Restic
from replica_manager.state.nfs.moving import find_tree
from replica_manager.system import mounts
from replica_manager.system.required_mounts import NotMounted, require_mounted


@pytest.mark.parametrize(
    ("path", "mounted", "is_refused"),
    [
        ("my disk", "", True),
        ("my disk/new/file", "", True),
        ("link/file", "", True),
        ("my disk/file", "my disk", False),
        ("my disk/inner/file", "my disk/inner", False),
        ("my disk/file", "my disk/inner", True),
        ("my disk/../file", "", False),
        ("my disk 2/file", "", False),
        ("retired/file", "", False),
    ],
)
def test_a_path_needs_the_file_system_that_fstab_names(
    tmp_path: Path, mount_table: list[Path], path: str, mounted: str, is_refused: bool
) -> None:
    (tmp_path / "link").symlink_to("my disk")
    lines = (
        "/dev/a / ext4",
        "/swap none swap",
        "",
        f"#/dev/b {tmp_path}/retired",
        rf"/dev/c {tmp_path}/my\040disk/ xfs",
    )
    mounts.FSTAB.write_text("\n".join(lines))
    mount_table.append(tmp_path / mounted)
    if is_refused:
        with pytest.raises(NotMounted):
            require_mounted(tmp_path / path)
    else:
        require_mounted(tmp_path / path)


@pytest.mark.usefixtures("mount_table")
def test_an_empty_mount_point_becomes_neither_a_repository_nor_the_data_of_a_site(tmp_path: Path) -> None:
    mounts.FSTAB.write_text(f"nas:/data {tmp_path} nfs\n")
    with pytest.raises(BackupError, match="not mounted"):
        Restic(str(tmp_path / "repository"), tmp_path / "keys").create()
    with pytest.raises(NotMounted):
        find_tree(None, [str(tmp_path)])


def test_an_empty_name_does_not_import_the_working_directory() -> None:
    with pytest.raises(ServiceError, match="is empty"):
        find_tree(None, [""])


def test_a_mount_point_may_have_any_name(mount_table: list[Path]) -> None:
    mount_table += [Path(os.fsdecode(b"/media/cl\xe9 usb")), Path("/media/a\x0cb")]
    assert [point for _, point in mounts.mount_points()] == [Path("/"), *mount_table]
    assert read_hierarchies(mounts.mount_table()) == []
