"""`spare deploy` upgrades a running cell of the previous release, and refuses an older one."""

from pathlib import Path

import pytest

from replica_manager.protocol.version import NEWEST_VERSION, PREVIOUS_RELEASE
from tests.hosts.desk import Cell
from tests.hosts.layers import CURRENT, installed, package_of, precompiled
from tests.hosts.sites import SITE
from tests.hosts.testbed import Bed

pytestmark = [pytest.mark.long, pytest.mark.netns]


def deployed_by(bed: Bed, version: str) -> Cell:
    """Return a cell that a workstation with this release has deployed."""
    layers = precompiled(CURRENT) + installed(version)
    *hosts, desk = bed.start("alpha", "beta", "gamma", "desk", layers=layers)
    desk.make_workstation()
    bed.share(SITE)
    cell = Cell(desk, "shop", hosts)
    cell.spare(f"deploy --package {bed.share(package_of(version))}")
    return cell


def test_a_cell_of_the_previous_release_is_upgraded_under_load(bed: Bed, package: Path, tmp_path: Path) -> None:
    cell, shared = deployed_by(bed, PREVIOUS_RELEASE), bed.share(package)
    cell.desk.run(f"dpkg --install {shared}")
    cell.start_proxy()
    with cell.under_load(tmp_path):
        cell.spare(f"deploy --package {shared}")
        assert cell.ask("status")["version"] == NEWEST_VERSION
    for host in cell.hosts:
        assert "/releases/1.0-" in host.run("pgrep --list-full --full '[r]eplica_manager (server|witness) run'")


def test_a_cell_of_an_older_release_is_refused_until_it_is_stopped(bed: Bed, package: Path) -> None:
    cell, shared = deployed_by(bed, "0.4.0"), bed.share(package)
    processes, digest = cell.processes(), cell.digest()
    cell.desk.run(f"dpkg --install {shared}")
    assert f"with release {PREVIOUS_RELEASE} first" in cell.spare(f"deploy --package {shared}", code=1)
    assert cell.processes() == processes
    assert {host.run("dpkg-query --show --showformat='${Version}' spare-replication") for host in cell.hosts} == {
        "0.4.0"
    }
    cell.spare("deploy --stop --yes")
    cell.spare(f"deploy --package {shared}")
    assert cell.digest() == digest
