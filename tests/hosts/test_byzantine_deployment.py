"""`spare init`, `deploy` and `replace` for a cell with `rebft`, on real hosts."""

import json
from pathlib import Path

import pytest

from tests.hosts.test_deployment import CHANGE, STATE, Site, sabotage
from tests.hosts.testbed import Bed, Guest, wait_for

pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.timeout(3600)]


def start_proxy(site: Site, host: Guest) -> None:
    """Copy the keys as the manual says."""
    keys = site.directory / "keys"
    files = [keys / "membership.json", keys / "authority.crt", *(keys / "signing/proxy").iterdir()]
    site.bed.run("scp", "-F", str(site.bed.ssh_config), *map(str, files), f"{host.address}:/etc/spare/proxy-keys")
    host.run("systemctl restart spare-proxy")


def fetch(proxy: Guest, token: str = "") -> str:
    """Add a token, or read all tokens."""
    request = f"'http://127.0.0.1:8080/{token}', {b'' if token else None}"
    return proxy.run("python3", f"import urllib.request as web; print(web.urlopen({request}).read().decode())")


def test_a_cell_is_deployed_and_a_live_host_is_replaced_without_sharing_a_secret(
    bed: Bed, tmp_path: Path, package: Path
) -> None:
    site = Site(bed, tmp_path, package, ("alpha", "beta", "gamma", "delta"), "rebft")

    def confirmed() -> dict[str, object]:
        return json.loads(site.run("status", "-o", "json"))["confirmed"]

    def require_only_own_secrets(count: int = 1) -> None:
        for number, host in enumerate(site.hosts):
            found = host.run(f"cd {STATE}/keys; find . -name '*.key' -o -name operator.pem -o -name tls.pem").split()
            assert sorted(one[:13] for one in found) == [f"./server-{number}.ke", *[f"./signing/s{number}/"] * count]
        assert not list(site.directory.glob("keys/signing/s[0-9]*/*.key"))

    # A server that misses the bootstrap joins with a new key.
    repair = sabotage(site.hosts[2], "spare-server@2")
    output = site.run("deploy", "--wait", "90")
    assert "server 2 did not start" in output
    assert "warning: the cell serves, but server 2 is silent" in output
    site.hosts[2].run(f"systemctl stop 'spare-*@*'; {repair}")
    assert "replace the key of s2" in site.run("deploy")
    site.run("deploy")
    require_only_own_secrets()
    assert "nothing to do" in site.run("deploy")

    (client,) = bed.start("client")
    client.install(bed.share(package))
    client.write("/etc/spare/cell.toml", site.file.read_text())
    assert client.attempt("systemctl start spare-proxy").returncode
    wait_for("the error", lambda: "proxy-keys lacks membership.json" in client.run("journalctl -u spare-proxy"))
    start_proxy(site, client)
    assert fetch(client, "t1") == "added"
    site.run("keys", "refresh", "proxy", "--yes")
    start_proxy(site, client)
    assert fetch(client, "t2") == "added"

    site.hosts[1].run("systemctl stop spare-server@1")
    site.run("server", "join", "1", *site.options)

    former, (site.hosts[3],) = site.hosts[3], bed.start("epsilon")
    site.run("server", "replace", "3", "--host", site.hosts[3].address, "--yes")
    require_only_own_secrets()
    assert confirmed()["epoch"] == 3
    assert former.attempt("systemctl is-active spare-server@3").stdout.strip() == "inactive"
    assert former.attempt("spare server run --id 3").returncode == 7

    site.file.write_text(site.file.read_text().replace('"rebft"', '"pbft"') + CHANGE.replace("lag_ms", "state_ms"))
    assert "restart server 3" in site.run("deploy")
    assert [confirmed()[key] for key in ("epoch", "mode", "passive")] == [4, "pbft", []]
    assert "4 domains" in site.run("checkpoint", "--timeout", "120")
    # The default catalog of this machine lacks the image.
    assert "checksums are correct, but it was not loaded" in site.run("backup", str(tmp_path / "backups"))

    assert fetch(client, "t3") == "added"
    site.run("restore", str(tmp_path / "backups"), "--fresh", "--yes", *site.options)
    require_only_own_secrets(2)  # one belongs to the state that was set aside
    start_proxy(site, client)
    assert fetch(client).split() == ["t1", "t2"]
