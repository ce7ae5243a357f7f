"""`spare deploy` takes over the running cells of former releases."""

from pathlib import Path

import pytest
import tomlkit

from replica_manager.admin.pki.cell_keys import ensure_keys
from replica_manager.config.loader import load
from replica_manager.protocol.version import NEWEST_VERSION
from tests.hosts.desk import Cell, start_desk
from tests.hosts.layers import CURRENT, installed, package_of, precompiled, with_dependencies
from tests.hosts.sites import SITE, STATE, UNITS, WRAPPER, token_site
from tests.hosts.testbed import Bed, paced
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.netns]

RELEASE_0_1_0 = Path(__file__).parents[1] / "upgrade/recorded/version-2/program.tar.xz"
FORMER_UNIT = """\
[Service]
Environment=PYTHONPATH=/opt/old:/opt/libraries
EnvironmentFile=-/run/born
ExecStart=python3 -m replica_manager {kind} run --id %i --config /etc/spare/cell.toml $BORN
[Install]
WantedBy=multi-user.target
"""


def test_a_cell_of_release_0_1_0_that_was_installed_by_hand_is_adopted(bed: Bed, tmp_path: Path) -> None:
    bed.layers = precompiled(CURRENT) + with_dependencies()
    site = token_site(bed, tmp_path)
    document = tomlkit.parse(site.file.read_text())
    wrapper = ["env", "PYTHONPATH=/mnt:/opt/libraries", *WRAPPER[2:], "{disk}"]
    document["service"] = {"command": wrapper, "listen": "http"}
    del document["alarm"], document["resources"], document["witness"][0]["admin_address"]
    for server in document["server"]:
        del server["framed_address"]
    site.file.write_text(tomlkit.dumps(document))
    keys = site.directory / "keys"
    ensure_keys(load(site.file), keys)
    program = bed.share(RELEASE_0_1_0)
    bed.share(SITE)
    for host, unit in zip(site.hosts, UNITS, strict=True):
        kind, number = unit.removeprefix("spare-").split("@")
        host.run("ln -s /usr/lib/spare/releases/*/lib/*/site-* /opt/libraries")
        host.run(f"python3 -m tarfile -e {program} /opt/old; echo BORN=--born > /run/born")
        host.write("/opt/old/spare-0.1.0.dist-info/METADATA", "Name: spare\nVersion: 0.1.0\n")
        for name in ("authority.crt", f"{kind}-{number}.crt", f"{kind}-{number}.key"):
            host.write(f"{STATE}/keys/{name}", (keys / name).read_text())
        host.write("/etc/spare/cell.toml", site.file.read_text())
        host.write(f"/etc/systemd/system/spare-{kind}@.service", FORMER_UNIT.format(kind=kind))
    site.show("systemctl enable --now $unit; rm /run/born")
    old = "PYTHONPATH=/opt/old:/opt/libraries python3 -m replica_manager status -c /etc/spare/cell.toml"
    until(paced(lambda: all(host.attempt(old).returncode == 0 for host in site.hosts[:2])), "the old cell to serve")
    site.fetch(site.hosts[0], "t1")

    site.refuse("installed by hand", "deploy")
    site.show("rm /etc/systemd/system/spare-*@.service")
    assert "restart server 1 (new release)" in site.run("deploy")
    assert site.fetch(site.hosts[1]) == "t1"
    assert site.show("systemctl is-enabled $unit") == ["enabled"] * 3
    assert "nothing to do" in site.run("deploy")
    site.run("status", "-o", "json")


@pytest.mark.release
def test_a_cell_of_release_0_2_0_is_upgraded_under_load(bed: Bed, package: Path, tmp_path: Path) -> None:
    hosts = bed.start("alpha", "beta", "gamma", layers=precompiled(CURRENT) + installed("0.2.0"))
    cell = Cell(start_desk(bed), "shop", hosts)
    document = tomlkit.parse(cell.desk.run("cat shop/spare.toml"))
    del document["resources"]  # `spare init` of that release does not write it.
    cell.desk.write("shop/spare.toml", tomlkit.dumps(document))
    cell.spare(f"deploy --package {bed.share(package_of('0.2.0'))}")
    cell.start_proxy()
    with cell.under_load(tmp_path):
        cell.spare(f"deploy --package {bed.share(package)}")
        assert cell.ask("status")["version"] == NEWEST_VERSION
    for host in hosts:
        assert "/releases/1.0-" in host.run("pgrep --list-full --full '[r]eplica_manager (server|witness) run'")
