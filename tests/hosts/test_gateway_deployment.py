"""`spare deploy` runs a gateway and its standby on real hosts, and keeps their secrets from everyone else."""

from pathlib import Path

import pytest

from benchmarks.sites.outside_costs import SENDER
from tests.exec_wrapper.conftest import shim_library
from tests.hosts.sites import Site, token_site
from tests.hosts.testbed import SUBNET, Bed, Guest, paced
from tests.operations.mailing_site import create_mailing_site, domain_command, set_rules
from tests.outside.servers import MailServer
from tests.tiers import release
from tests.waiting import until

__all__ = ["shim_library"]
pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.timeout(3600)]

PYTHON = "/usr/lib/spare/current/bin/python3"
SHOW = "systemctl show --value spare-gateway@shop --property"


def send_mail(gateway: Guest, recipient: str) -> None:
    request = f"'http://{gateway.address}:8080/quotes', b'email={recipient}'"
    gateway.run("python3", f"import urllib.request as web; web.urlopen({request})")


def mailing_site(bed: Bed, directory: Path, shim_library: str, mode: str) -> tuple[Site, list[Guest]]:
    """Return a site without a relay, which is not deployed yet, and the hosts of its two gateways."""
    site = token_site(bed, directory, mode)
    create_mailing_site(directory, shim_library, PYTHON)
    set_rules(directory, f'[mail]\nsenders = ["{SENDER}"]\n')
    domain = bed.share(directory / "domain")
    command = ["env", f"PYTHONPATH={domain}", *domain_command(domain, PYTHON)]
    with site.editing() as document:
        document["service"] = {"command": command, "listen": "http", "determinism": "best-effort"}
        document["timeouts"] = {"stall_start_ms": 5000}
        document["gateway"] = {"service": "../site"}
    if mode == "spare":
        return site, site.hosts[:2]
    site.refuse("has no host", "deploy")
    gateways = bed.start("first", "standby")
    with site.editing() as document:
        document["gateway"]["hosts"] = [host.address for host in gateways]
        document["byzantine"] = {"clients": ["gateway-0", "gateway-1"]}
    return site, gateways


@pytest.mark.parametrize("mode", ["spare", release("rebft")])
def test_a_gateway_and_its_standby_deliver_mail(bed: Bed, tmp_path: Path, shim_library: str, mode: str) -> None:
    site, (first, standby) = mailing_site(bed, tmp_path, shim_library, mode)
    others = [host for host in site.hosts if host not in (first, standby)]

    assert f"clients connect to the gateway at http://{first.address}:8080/" in site.run("deploy")
    send_mail(first, "alice@example.test")
    until(paced(lambda: "the gateway has no relay" in site.run("status")), "the warning")
    assert "alice@example.test" in site.run("outbox")

    with bed.call(lambda: MailServer(tmp_path, interface=f"{SUBNET}.1")) as relay:
        set_rules(tmp_path, relay.section(SENDER))
        output = site.run("deploy")
        assert (output.count("started the gateway"), "restart server" in output) == (2, False)
        until(lambda: len(relay.mails) == 1, "the mail")
        assert "nothing to do" in site.run("deploy")

        search = (
            f"(grep -rls {relay.password} /etc /var/lib /var/log /root /tmp; journalctl | grep {relay.password}) || :"
        )
        for host in (first, standby):
            assert host.run(f"ps -o uid= -p $({SHOW} MainPID)") != "0"
            assert host.run(search) == "/etc/spare/cells/shop/gateway/gateway.json"
            assert host.run("stat -c %U:%a /etc/spare/cells/shop/gateway") == "root:700"
        assert [host.run(search) for host in others] == [""] * len(others)
        assert relay.password not in (site.directory / "deploy.log").read_text()

        first.run("systemctl stop spare-gateway@shop")
        send_mail(standby, "bob@example.test")
        until(lambda: len(relay.mails) == 2, "the standby's mail")

    with site.editing() as document:
        document["gateway"]["hosts"] = [first.address]
    output = site.run("deploy")
    assert ("removed the gateway" in output, "replace the key of gateway-1" in output) == (True, mode == "rebft")
    assert (standby.run(search), standby.run(f"{SHOW} MainPID"), first.run(f"{SHOW} ActiveState")) == (
        "",
        "0",
        "active",
    )

    with site.editing() as document:
        document["gateway"]["hosts"] = [standby.address]
    assert ("replace the key of gateway-0" in site.run("deploy")) == (mode == "rebft")
    send_mail(standby, "carol@example.test")
    site.run("deploy", "--stop")
    assert standby.run(f"{SHOW} ActiveState") == "inactive"
