"""One cell with `rebft` on real hosts: its keys, a replacement, a front, a change of mode and a restore."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.hosts.front import allow_uploads, change_under_load, check_requests, lose_the_holder, self_signed_front
from tests.hosts.layers import CURRENT, precompiled, with_dependencies
from tests.hosts.sharing import SharedCell, shared_fixture
from tests.hosts.sites import CHANGE, STATE, Site, sabotage, token_site
from tests.hosts.testbed import Bed, Guest, paced
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.netns]


@shared_fixture
def site(bed: Bed, directory: Path) -> Iterator[Site]:
    """One server misses the bootstrap, and joins with a new key."""
    allow_uploads(site := token_site(bed, directory, "rebft"))
    with site.editing() as document:
        document["byzantine"] = {"clients": ["proxy", "gateway-0", "gateway-1"]}
    repair = sabotage(site.hosts[2], "spare-server@2")
    output = site.run("deploy", "--wait", "45")
    assert "server 2 did not start" in output
    assert "warning: the cell serves, but server 2 is silent" in output
    site.hosts[2].run(f"systemctl stop 'spare-*@*'; {repair}")
    assert "replace the key of s2" in site.run("deploy")
    site.run("deploy")
    yield site


@pytest.fixture
def client(site: Site) -> Guest:
    """A host for a proxy. It keeps its first cell file, so it has to learn of later changes from the cell."""
    if "client" not in site.bed.guests:
        site.bed.start("client")[0].write("/etc/spare/cell.toml", site.file.read_text())
    return site.bed.guests["client"]


def start_proxy(site: Site, host: Guest) -> None:
    """Copy the keys as the manual says."""
    keys = site.directory / "keys"
    files = [keys / "membership.json", keys / "handovers", keys / "authority.crt", *(keys / "signing/proxy").iterdir()]
    site.bed.run("scp", "-F", str(site.bed.ssh_config), *map(str, files), f"{host.address}:/etc/spare/proxy-keys")
    host.run("systemctl restart spare-proxy")


def fetch(proxy: Guest, token: str = "") -> str:
    """Add a token, or read all tokens."""
    request = f"'http://127.0.0.1:8080/{token}', {b'' if token else None}"
    return proxy.run("python3", f"import urllib.request as web; print(web.urlopen({request}).read().decode())")


def confirmed(site: Site) -> dict[str, Any]:
    return site.ask("status")["confirmed"]


def require_only_own_secrets(site: Site, count: int = 1) -> None:
    for number, host in enumerate(site.hosts):
        found = host.run(f"cd {STATE}/keys; find . -name '*.key' -o -name operator.pem -o -name tls.pem").split()
        assert sorted(path[:13] for path in found) == [f"./server-{number}.ke", *[f"./signing/s{number}/"] * count]
    assert not list(site.directory.glob("keys/signing/s[0-9]*/*.key"))


def test_each_host_has_only_its_own_secrets(site: Site) -> None:
    require_only_own_secrets(site)
    assert "nothing to do" in site.run("deploy")


def test_a_packaged_proxy_works_with_its_first_and_a_refreshed_key(site: Site, client: Guest) -> None:
    assert client.attempt("systemctl start spare-proxy").returncode
    until(paced(lambda: "proxy-keys lacks membership.json" in client.run("journalctl -u spare-proxy")), "the error")
    start_proxy(site, client)
    assert fetch(client, "t1") == "added"
    site.run("keys", "refresh", "proxy", "--yes")
    start_proxy(site, client)
    assert fetch(client, "t2") == "added"


@pytest.mark.release
@pytest.mark.usefixtures("client")  # so that its cell file names the former host
def test_a_live_host_is_replaced_without_sharing_a_secret(site: Site) -> None:
    epoch = confirmed(site)["epoch"]
    site.hosts[1].run("systemctl stop spare-server@1")
    site.run("server", "join", "1", *site.options)

    former, (site.hosts[3],) = site.hosts[3], site.bed.start("epsilon")
    site.run("server", "replace", "3", "--host", site.hosts[3].address, "--yes")
    require_only_own_secrets(site)
    assert confirmed(site)["epoch"] == epoch + 1
    assert former.attempt("systemctl is-active spare-server@3").stdout.strip() == "inactive"
    assert former.attempt("spare server run --id 3").returncode == 7


@pytest.mark.release
def test_the_cell_changes_its_mode_and_is_restored(site: Site, client: Guest, tmp_path: Path) -> None:
    start_proxy(site, client)
    assert fetch(client, "t3") == "added"
    tokens, epoch = fetch(client), confirmed(site)["epoch"]
    site.file.write_text(site.file.read_text().replace('"rebft"', '"pbft"') + CHANGE.replace("lag_ms", "state_ms"))
    assert "restart server 3" in site.run("deploy")
    facts = confirmed(site)
    assert (facts["epoch"], facts["mode"], facts["passive"]) == (epoch + 1, "pbft", [])
    assert "4 domains" in site.run("checkpoint", "--timeout", "120")
    # The default catalog of this machine lacks the image.
    assert "checksums are correct, but it was not loaded" in site.run("backup", str(tmp_path / "backups"))

    assert fetch(client, "t4") == "added"
    site.run("restore", str(tmp_path / "backups"), "--fresh", "--yes", *site.options)
    require_only_own_secrets(site, 2)  # one belongs to the state that was set aside
    start_proxy(site, client)
    assert fetch(client) == tokens


@pytest.mark.release
def test_the_front_runs_on_other_hosts(site: Site, shared_cell: SharedCell) -> None:
    front, hosts = (
        self_signed_front(site),
        site.bed.start("first", "second", layers=precompiled(CURRENT) + with_dependencies()),
    )
    site.refuse("has no host", "deploy")
    front.configure(hosts=[host.address for host in hosts])
    site.run("deploy")
    check_requests(front, hosts)
    front.configure(access_log="json")
    change_under_load(front, "a")
    lose_the_holder(front)
    shared_cell.close()
