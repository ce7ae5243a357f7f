"""`spare deploy` runs a gateway and its standby on real hosts, and keeps their secrets from everyone else."""

from pathlib import Path

import pytest
import tomlkit

from benchmarks.sites.outside_costs import SENDER
from tests.exec_wrapper.conftest import shim_library
from tests.hosts.sites import token_site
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


@pytest.mark.parametrize("mode", ["spare", release("rebft")])
def test_a_gateway_and_its_standby_deliver_mail(bed: Bed, tmp_path: Path, shim_library: str, mode: str) -> None:
    site = token_site(bed, tmp_path, mode)
    create_mailing_site(tmp_path, shim_library, PYTHON)
    set_rules(tmp_path, f'[mail]\nsenders = ["{SENDER}"]\n')
    document = tomlkit.parse(site.file.read_text())
    command = domain_command(bed.share(tmp_path / "domain"), PYTHON)
    document["service"] = {"command": command, "listen": "http", "determinism": "best-effort"}
    document["timeouts"] = {"stall_start_ms": 5000}
    document["gateway"] = {"service": "../site"}
    if mode == "spare":
        first, standby, *others = site.hosts
    else:
        site.file.write_text(tomlkit.dumps(document))
        site.refuse("has no host", "deploy")
        (first, standby), others = bed.start("first", "standby"), site.hosts
        document["gateway"]["hosts"] = [first.address, standby.address]
        document["byzantine"] = {"clients": ["gateway-0", "gateway-1"]}
    site.file.write_text(tomlkit.dumps(document))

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

    document["gateway"]["hosts"] = [first.address]
    site.file.write_text(tomlkit.dumps(document))
    assert "removed the gateway" in site.run("deploy")
    assert (standby.run(search), standby.run(f"{SHOW} MainPID"), first.run(f"{SHOW} ActiveState")) == (
        "",
        "0",
        "active",
    )
    site.run("deploy", "--stop")
    assert first.run(f"{SHOW} ActiveState") == "inactive"
