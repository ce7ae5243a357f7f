"""`spare init`, `deploy` and `replace` for a cell with `rebft`, on real hosts."""

import json
from pathlib import Path

import pytest

from tests.hosts.test_deployment import CHANGE, STATE, Site
from tests.hosts.testbed import Bed

pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.timeout(3600)]


def test_a_cell_is_deployed_and_a_live_host_is_replaced_without_sharing_a_secret(
    bed: Bed, tmp_path: Path, package: Path
) -> None:
    site = Site(bed, tmp_path, package, ("alpha", "beta", "gamma", "delta"), "rebft")

    def confirmed() -> dict[str, object]:
        return json.loads(site.run("status", "-o", "json"))["confirmed"]

    def require_only_own_secrets() -> None:
        for number, host in enumerate(site.hosts):
            found = host.run(f"cd {STATE}/keys; find . -name '*.key' -o -name operator.pem -o -name tls.pem").split()
            assert sorted(one[:13] for one in found) == [f"./server-{number}.ke", f"./signing/s{number}/"]
        assert not list(site.directory.glob("keys/signing/s[0-9]*/*.key"))

    site.run("deploy")
    require_only_own_secrets()
    assert "nothing to do" in site.run("deploy")

    former, (site.hosts[3],) = site.hosts[3], bed.start("epsilon")
    site.run("server", "replace", "3", "--host", site.hosts[3].address, "--yes")
    require_only_own_secrets()
    assert (confirmed()["epoch"], former.run("systemctl is-active spare-server@3")) == (1, "active")

    site.file.write_text(site.file.read_text().replace('"rebft"', '"pbft"') + CHANGE.replace("lag_ms", "state_ms"))
    assert "restart server 3" in site.run("deploy")
    assert (confirmed()["epoch"], confirmed()["mode"]) == (2, "pbft")
    assert "4 domains" in site.run("checkpoint", "--timeout", "120")
    assert "verified" in site.run("backup", str(tmp_path / "backups"))
