"""A release's daemon begins a new life on its data; `stored_daemon` describes the cell."""

import pytest

from tests.upgrade.recordings import versions_with
from tests.upgrade.stored_daemon import install_daemon, pack
from tests.upgrade.stored_services import restore_service

pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.timeout(1200)]


@pytest.mark.parametrize("source", ["disks", "backup"])
@pytest.mark.parametrize("version", versions_with("daemon.tar.xz"))
def test_the_daemon_starts_once_and_continues_its_work(make_cell, version, source) -> None:
    cell = make_cell()
    stored = restore_service(cell, version, "daemon", install_daemon)["rows"]
    if source == "disks":
        cell.ok("cell", "up")
    else:
        cell.ok("restore", str(cell.directory / "backup.state"), "--fresh", "--yes")
    rows = pack(cell, "third")
    assert rows[: len(stored)] == stored
    assert sorted(rows[len(stored) :]) == [["start", "noted"], ["third", "packed"]]
