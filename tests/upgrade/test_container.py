"""The cell of a container image keeps its data; `stored_container` describes it."""

import pytest

from tests.containers.local_images import TOOLS
from tests.images.conftest import BUILDER
from tests.operations.live_cell import REPOSITORY
from tests.upgrade.recordings import unpack_recorded, versions_with
from tests.upgrade.stored_container import NOTES, build, create_site, notes_of
from tests.vm.site_cell import write_site_file

pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.needs(*BUILDER, *TOOLS), pytest.mark.timeout(1800)]


@pytest.mark.parametrize("version", versions_with("container.tar.xz"))
def test_the_image_and_disks_of_the_release_serve_and_its_backup_fits_a_rebuilt_image(
    make_cell, programs, monkeypatch, version
) -> None:
    cell = make_cell()
    monkeypatch.chdir(unpack_recorded(version, "container", cell.directory))  # or Python would find the checkout first
    cell.program = programs[version]
    create_site(cell)
    cell.ok("restore", str(cell.directory / "backup.state"), "--yes")
    notes_of(cell, "third")
    cell.ok("cell", "down")

    cell.program = REPOSITORY
    cell.ok("cell", "up")
    assert notes_of(cell, "fourth") == [*NOTES, "third", "fourth"]

    rebuilt = build(cell)
    assert rebuilt.image_id != cell.config.service.image
    write_site_file(cell.file, rebuilt)
    cell.ok("restore", str(cell.directory / "backup.state"), "--fresh", "--yes")
    assert notes_of(cell) == NOTES
