"""The cell of a container image keeps its data; `stored_container` describes it."""

import sys

import pytest

from replica_manager.protocol.version import FLOOR_VERSION
from replica_manager.state.rescue.disks import local_disks
from tests.containers.local_images import TOOLS
from tests.images.conftest import BUILDER
from tests.operations.live_cell import REPOSITORY, LiveCell
from tests.upgrade.former_python import former_python
from tests.upgrade.recordings import unpack_recorded, versions_with
from tests.upgrade.stored_container import NOTES, build, create_site, notes_of
from tests.vm.site_cell import write_site_file

pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.needs(*BUILDER, *TOOLS), pytest.mark.timeout(1800)]

VERSIONS = versions_with("container.tar.xz")


@pytest.fixture
def cell(make_cell, programs, monkeypatch, version) -> LiveCell:
    """A cell that the release has stopped. Its disks have a third note, which its backup lacks."""
    cell = make_cell()
    monkeypatch.chdir(unpack_recorded(version, "container", cell.directory))  # or Python would find the checkout first
    cell.python, cell.program = str(former_python()), programs[version]
    create_site(cell)
    cell.ok("restore", str(cell.directory / "backup.state"), "--yes")
    notes_of(cell, "third")
    cell.ok("cell", "down")
    cell.python, cell.program = sys.executable, REPOSITORY
    return cell


def use_rebuilt_image(cell: LiveCell) -> None:
    rebuilt = build(cell)
    assert rebuilt.image_id != cell.config.service.image
    write_site_file(cell.file, rebuilt)


def require_backup(cell: LiveCell) -> None:
    cell.ok("restore", str(cell.directory / "backup.state"), "--fresh", "--yes")
    assert notes_of(cell) == NOTES


@pytest.mark.parametrize("version", [version for version in VERSIONS if version >= FLOOR_VERSION])
def test_the_image_and_disks_of_the_release_serve_and_its_backup_fits_a_rebuilt_image(cell: LiveCell) -> None:
    cell.ok("cell", "up")
    assert notes_of(cell, "fourth") == [*NOTES, "third", "fourth"]

    use_rebuilt_image(cell)
    require_backup(cell)


@pytest.mark.parametrize("version", [version for version in VERSIONS if version < FLOOR_VERSION])
def test_an_older_image_is_refused_and_its_disks_and_backup_fit_a_rebuilt_one(cell: LiveCell) -> None:
    old, disks, rescued = cell.config.service.image, local_disks(cell.config), str(cell.directory / "rescued")

    def require_refusal(*words: str) -> None:
        code, out, err = cell.spare(*words)
        assert code != 0
        assert f"{old} was built by a release before 0.5.0" in " ".join(err.split()), out + err
        assert local_disks(cell.config) == disks != []

    require_refusal("cell", "up")
    require_refusal("restore", str(cell.directory / "backup.state"), "--fresh", "--yes")
    require_refusal("service", "dump", rescued)

    use_rebuilt_image(cell)
    require_refusal("cell", "up")  # The disks still belong to the old image.
    cell.ok("service", "dump", rescued)
    cell.ok("service", "import", rescued, "--fresh", "--yes")
    assert notes_of(cell, "fourth") == [*NOTES, "third", "fourth"]
    require_backup(cell)
