"""The directory that a container writes to."""

import os
from pathlib import Path

import pytest

from replica_manager.hypervisor.interface import DomainRefused, HypervisorError
from replica_manager.hypervisor.lxc.container_disk import (
    base_of_container_disk,
    copy_instead,
    create_container_disk,
    delete_container_disk,
    overlay_options,
)


@pytest.fixture
def base(tmp_path: Path) -> Path:
    """An unpacked root file system."""
    root = tmp_path / "image" / "root"
    root.mkdir(parents=True)
    root.chmod(0o751)
    (root / "file").write_text("of the image")
    return root


def test_a_disk_names_its_base_and_looks_like_it(base: Path, tmp_path: Path) -> None:
    """The root directory of the domain has the mode that the image gave it."""
    disk = tmp_path / "storage" / "s0.g1"
    create_container_disk(base, disk, reuse=False)
    assert base_of_container_disk(disk) == base
    assert (disk / "upper").stat().st_mode & 0o7777 == 0o751
    assert overlay_options(disk) == f"lowerdir={base},upperdir={disk}/upper,workdir={disk}/work,index=off"
    assert not list(disk.parent.glob("*.new"))


def test_an_earlier_disk_is_discarded_unless_it_is_to_be_reused(base: Path, tmp_path: Path) -> None:
    """A restart continues with it; a fresh domain never does."""
    disk = tmp_path / "s0.g1"
    create_container_disk(base, disk, reuse=True)
    (disk / "upper" / "written").touch()
    create_container_disk(base, disk, reuse=True)
    assert (disk / "upper" / "written").exists()
    create_container_disk(base, disk, reuse=False)
    assert not (disk / "upper" / "written").exists()


def test_a_disk_of_another_image_is_not_reused(base: Path, tmp_path: Path) -> None:
    """Over another base it would be no disk at all."""
    disk, other = tmp_path / "s0.g1", tmp_path / "other"
    other.mkdir()
    create_container_disk(other, disk, reuse=False)
    with pytest.raises(DomainRefused, match=str(base)):
        create_container_disk(base, disk, reuse=True)
    (disk / "base").unlink()
    with pytest.raises(DomainRefused, match="None"):
        create_container_disk(base, disk, reuse=True)


def test_a_half_made_disk_is_made_again(base: Path, tmp_path: Path) -> None:
    """A crash in the middle leaves another name."""
    disk = tmp_path / "s0.g1"
    (tmp_path / "s0.g1.new" / "upper").mkdir(parents=True)
    create_container_disk(base, disk, reuse=True)
    assert base_of_container_disk(disk) == base


def test_without_overlays_a_disk_is_a_whole_copy(base: Path, tmp_path: Path) -> None:
    """Made once; what the domain writes to it stays."""
    disk = tmp_path / "s0.g1"
    create_container_disk(base, disk, reuse=False)
    copy = copy_instead(disk, "no such file system")
    assert (copy / "file").read_text() == "of the image"
    (copy / "file").write_text("of the domain")
    assert copy_instead(disk, "no such file system") == copy
    assert (copy / "file").read_text() == "of the domain"
    assert (base / "file").read_text() == "of the image"


def test_an_overlay_with_data_is_never_replaced_by_a_copy(base: Path, tmp_path: Path) -> None:
    """A mount that fails later is an error: the domain would come back without what it acknowledged."""
    disk = tmp_path / "s0.g1"
    create_container_disk(base, disk, reuse=False)
    (disk / "upper" / "written").touch()
    with pytest.raises(HypervisorError, match="wrong fs type"):
        copy_instead(disk, "wrong fs type")


def test_a_disk_that_cannot_be_made_is_an_error_in_one_sentence(base: Path, tmp_path: Path) -> None:
    """Another file is in the way."""
    (tmp_path / "file").touch()
    with pytest.raises(HypervisorError, match="Not a directory"):
        create_container_disk(base, tmp_path / "file" / "s0.g1", reuse=False)


@pytest.mark.needs("root")
def test_deleting_goes_through_whatever_the_domain_left(base: Path, tmp_path: Path) -> None:
    """This includes unreadable directories, names that are not text, and a disk that is already gone."""
    disk = tmp_path / "s0.g1"
    create_container_disk(base, disk, reuse=False)
    os.mkdir(os.fsencode(disk / "upper") + b"/\xff", mode=0)
    delete_container_disk(disk)
    assert not disk.exists()
    delete_container_disk(disk)


def test_a_disk_follows_its_image_into_a_moved_catalog(base: Path, tmp_path: Path) -> None:
    disk, catalog = tmp_path / "s0.g1", tmp_path / "moved"
    create_container_disk(base, disk, reuse=False)
    (disk / "upper" / "written").touch()
    catalog.mkdir()
    moved = base.parent.rename(catalog / base.parent.name) / base.name
    create_container_disk(moved, disk, reuse=True)
    assert (base_of_container_disk(disk), (disk / "upper" / "written").exists()) == (moved, True)
