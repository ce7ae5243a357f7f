"""The site's certificate on real hosts: from ACME and from files, through the packaged units."""

import time
from pathlib import Path
from typing import Any

import pytest
import tomlkit
from cryptography import x509

from tests.hosts.front import ADDRESS, DOMAIN, Front, acme_front, load_on, pebble_on
from tests.hosts.sites import Site, token_site
from tests.hosts.testbed import SUBNET, Bed, Guest, paced
from tests.replica_manager.intake.certificates import issue
from tests.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.timeout(3600)]

PROCESSES = "pgrep -f '^/usr/sbin/haproxy .*cells/shop'; systemctl show --value -p InvocationID spare-gateway@shop"


def statuses(site: Site) -> list[dict[str, Any]]:
    return site.ask("certificate", "status", *site.options[:2])["hosts"]


def gauges(host: Guest) -> tuple[int, int]:
    """Return the days that the certificate has left, and whether its replacement is failing."""
    scrape = host.run("curl -sS 127.0.0.1:7380/metrics")
    lines = [line for line in scrape.splitlines() if line.startswith("spare_site_certificate")]
    assert lines, host.run("namei -l /run/spare-haproxy/shop/certificate.json; pgrep -af certificate-status") + scrape
    expiry, _, failing = lines
    return round((float(expiry.split()[1]) - time.time()) / 86400), int(float(failing.split()[1]))


def served_serial(host: Guest, address: str) -> int:
    script = f"import ssl; print(ssl.get_server_certificate(('{address}', 443), timeout=10))"
    return x509.load_pem_x509_certificate(host.run("python3", script).encode()).serial_number


def renew_under_load(front: Front, hosts: list[Guest]) -> None:
    site, load = front.site, load_on(front, "r")
    before, processes = statuses(site), [host.run(PROCESSES) for host in hosts]
    with load.running():
        load.require_progress()
        site.certificate("renew")
        load.require_progress()
    print(f"{len(load.requests())} requests during the renewal, none failed")
    after = statuses(site)
    assert len({one["serial"] for one in (*before, *after)}) == 4
    assert served_serial(hosts[0], ADDRESS) == int(after[hosts.index(front.holders()[0])]["serial"], 16)
    assert [host.run(PROCESSES) for host in hosts] == processes


def use_own_files(site: Site, hosts: list[Guest]) -> None:
    document: Any = tomlkit.parse(site.file.read_text())
    document["front"] = {"domains": [DOMAIN], "address": ADDRESS, "certificate": "site.crt", "key": "site.key"}
    site.file.write_text(tomlkit.dumps(document))
    issue(site.directory, names=["other.test"])
    site.refuse(f"not valid for {DOMAIN}", "deploy")
    issue(site.directory, days=40, names=[DOMAIN])
    site.certificate("renew")
    assert [gauges(host) for host in hosts] == [(40, 0)] * 2
    assert hosts[0].run("ls /etc/spare/cells/shop/certificate | xargs") == "request settings.json site.crt site.key"
    hosts[0].run("echo damaged > /etc/spare/cells/shop/certificate/site.key; systemctl restart spare-haproxy@shop")
    until(paced(lambda: hosts[0].attempt("ls /run/spare-haproxy/shop/certificate.json").stdout), "the check", 120)
    assert gauges(hosts[0]) == (40, 1)
    assert "the key is damaged" in site.certificate("status", code=3)


def renew_a_packaged_proxy(site: Site, host: Guest) -> None:
    def install() -> int:
        issue(site.directory)
        for name in ("site.crt", "site.key"):
            host.write(f"/root/{name}", (site.directory / name).read_text())
        host.run("install -m 644 site.crt site.key /etc/spare/proxy-keys/https")
        return x509.load_pem_x509_certificate((site.directory / "site.crt").read_bytes()).serial_number

    key = site.run("keys", "proxy", "add", "own").partition("the key of the proxy own: ")[2].splitlines()[0]
    host.write("/etc/spare/proxy-keys/link.pem", (site.directory / key).read_text())
    files = "--tls-certificate /run/spare-proxy-https/site.crt --tls-key /run/spare-proxy-https/site.key"
    host.write("/etc/default/spare-proxy", f"ARGUMENTS=--listen 127.0.0.1:443 {files}\n")
    first = install()
    host.run("systemctl start spare-proxy")
    assert served_serial(host, "127.0.0.1") == first
    second = install()
    until(paced(lambda: served_serial(host, "127.0.0.1") == second), "the new certificate", 60)
    for path in ("/etc/spare/proxy-keys/https", "/run/spare-proxy-https"):
        assert host.attempt(f"setpriv --reuid nobody cat {path}/site.key").returncode


def test_the_certificate_is_obtained_renewed_and_replaced(bed: Bed, tmp_path: Path) -> None:
    site = token_site(bed, tmp_path)
    hosts = site.hosts[:2]
    with pebble_on(bed, tmp_path, f"{SUBNET}.1") as pebble:  # a wrong DNS record
        acme_front(site, pebble)
        output = site.run("deploy", code=3)
        assert (output.count("serves a self-signed certificate"), pebble.orders) == (2, 2)
        assert "urn:ietf:params:acme:error:connection" in output
        hosts[0].attempt("systemctl start spare-certificate@shop")
        assert (gauges(hosts[0])[1], pebble.orders) == (1, 2)
    with pebble_on(bed, tmp_path) as pebble:
        assert site.run("deploy").count("serves a certificate from Pebble") == 2
        assert [gauges(host) for host in hosts] == [(90, 0)] * 2
        renew_under_load(Front(site, pebble.root_file), hosts)
        assert pebble.orders == 4
    for host in hosts:
        assert host.run("systemctl is-active spare-certificate@shop.timer") == "active"
        assert host.run("stat -c %u /var/lib/spare-haproxy/shop/orders.json") != "0"
        print(journal := host.run("journalctl -u spare-certificate@shop"))
        assert journal.count("serving a new certificate") == 2
    use_own_files(site, hosts)
    renew_a_packaged_proxy(site, site.hosts[2])
