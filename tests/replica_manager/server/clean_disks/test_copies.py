"""The copy of a container's clean disk shows the same files, or is refused."""

import asyncio
import subprocess
from pathlib import Path

import pytest

from replica_manager.hypervisor.lxc.container_disk import create_container_disk, overlay_options
from replica_manager.server.domains.clean_disk_files import CleanDiskError, clone

pytestmark = pytest.mark.disk


def run_on(disk: Path, script: str) -> str:
    """Run a script in the disk's root directory, as on a kernel whose overlays have an index by default."""
    mount = 'mount -t overlay overlay -o "index=on,$1" "$2"; cd "$2"; '
    command = ["unshare", "--mount", "sh", "-ec", mount + script, "sh", overlay_options(disk), str(disk)]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout


@pytest.fixture
def disk(tmp_path: Path) -> Path:
    """A disk on which a file of the image is deleted, and a directory of it is replaced."""
    base, disk = tmp_path / "base", tmp_path / "disk"
    (base / "data").mkdir(parents=True)
    (base / "data/former").touch()
    (base / "deleted").touch()
    create_container_disk(base, disk, reuse=False)
    run_on(disk, "rm -r data deleted; mkdir data; touch data/new; chown 7:8 data/new")
    return disk


def test_a_copy_can_be_mounted_and_hides_what_was_deleted(disk: Path, tmp_path: Path) -> None:
    asyncio.run(clone(disk, tmp_path / "copy"))
    assert run_on(tmp_path / "copy", "ls; stat -c '%n %u:%g' data/*") == "data\ndata/new 7:8\n"


def test_a_copy_that_lacks_an_attribute_is_refused(disk: Path, tmp_path: Path) -> None:
    storage = tmp_path / "storage"
    storage.mkdir()
    subprocess.run(["mount", "-t", "ramfs", "ramfs", storage], check=True)
    try:
        with pytest.raises(CleanDiskError):
            asyncio.run(clone(disk, storage / "copy"))
        assert not list(storage.iterdir())
    finally:
        subprocess.run(["umount", storage], check=True)
