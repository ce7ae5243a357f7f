"""`spare deploy` runs a gateway and its standby on real hosts, and keeps their secrets from everyone else."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.sites.outside_costs import SENDER
from tests.exec_wrapper.conftest import shim_library
from tests.hosts.layers import CURRENT, installed, precompiled
from tests.hosts.sites import ENVIRONMENT, Site, token_site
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


def use_adapter_of(code: Path, domain: Path) -> None:
    """Like an image, the domain then keeps the adapter and the shim of one release, which share a memory layout."""
    shutil.copytree(code / "exec_wrapper", domain / "exec_wrapper")
    build = (
        "from exec_wrapper.adapters import shim; import subprocess as s; s.check_call(shim.compile_command('shim.so'))"
    )
    subprocess.run([sys.executable, "-c", build], cwd=domain, check=True)


def mailing_site(
    bed: Bed, directory: Path, shim_library: str, mode: str, former_code: Path | None = None
) -> tuple[Site, list[Guest]]:
    """Return a site without a relay, which is not deployed yet, and the hosts of its two gateways."""
    site = token_site(bed, directory, mode)
    create_mailing_site(directory, shim_library, PYTHON)
    set_rules(directory, f'[mail]\nsenders = ["{SENDER}"]\n')
    if former_code:
        use_adapter_of(former_code, directory / "domain")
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


@pytest.mark.release
@pytest.mark.parametrize("mode", ["spare", "rebft"])
def test_gateways_of_release_0_3_0_keep_their_files_and_the_waiting_mail(
    bed: Bed, tmp_path: Path, shim_library: str, mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The upgrade changes the gateways' Unix user."""
    bed.layers = precompiled(CURRENT) + installed("0.3.0")
    (former_code,) = installed("0.3.0")[0].glob("usr/lib/spare/releases/*/lib/*/site-packages")
    user, kept = f"$(ps -o uid= -p $({SHOW} MainPID))", "/var/lib/spare-gateway/shop/kept"
    with monkeypatch.context() as patch:
        patch.setitem(ENVIRONMENT, "PYTHONPATH", str(former_code))
        site, gateways = mailing_site(bed, tmp_path, shim_library, mode, former_code)
        assert "0.3.0" in site.run("--version")
        site.use_version("0.3.0")
        site.run("deploy")
    send_mail(gateways[0], "alice@example.test")
    former_users = [host.run(f"install -m 600 -o {user} /dev/null {kept}; echo {user}") for host in gateways]
    for host in gateways:  # This stands for another cell's gateway. Without it, systemd would reuse the user id.
        host.run("systemd-run --service-type exec -p DynamicUser=yes -p User=spare-gateway sleep infinity")

    site.use_version(CURRENT)
    site.run("deploy")
    for host, former_user in zip(gateways, former_users, strict=True):
        assert host.run(f"stat -c %u {kept}") == host.run(f"echo {user}") != former_user
    send_mail(gateways[1], "bob@example.test")
    with bed.call(lambda: MailServer(tmp_path, interface=f"{SUBNET}.1")) as relay:
        set_rules(tmp_path, relay.section(SENDER))
        site.run("deploy")
        until(lambda: len(relay.mails) == 2, "both mails")
        assert "nothing to do" in site.run("deploy")
        recipients = sorted(one for mail in relay.mails for one in mail.recipients)
        assert recipients == ["alice@example.test", "bob@example.test"]
