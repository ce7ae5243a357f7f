"""The front on real hosts: one address that survives changes and the loss of any host."""

import json
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import tomlkit

from tests.hosts.pebble import Pebble, open_pebble
from tests.hosts.test_deployment import CHANGE, SITE, Site
from tests.hosts.test_life_on_hosts import Load
from tests.hosts.testbed import SUBNET, Bed, Guest, wait_for

pytestmark = [pytest.mark.long, pytest.mark.netns, pytest.mark.timeout(3600)]

ADDRESS, DOMAIN = f"{SUBNET}.200", "shop.test"


class Front:
    """The front of a `Site`, as a client on the bridge sees it."""

    def __init__(self, site: Site, pebble: Pebble) -> None:
        self.site, self.pebble = site, pebble

    def configure(self, **keys: object) -> None:
        """Set keys of [front], which always names Pebble."""
        document: Any = tomlkit.parse(self.site.file.read_text())
        own = {"acme_directory": self.pebble.directory, "acme_ca_file": str(self.pebble.ca_file)}
        document.setdefault("front", {"domains": [DOMAIN], "address": ADDRESS}).update(own | keys)
        self.site.file.write_text(tomlkit.dumps(document))

    def curl(self, path: str, *options: str, scheme: str = "https", at: str = ADDRESS) -> list[str]:
        resolve = ["--connect-to", f"::{at}:", "--cacert", str(self.pebble.root_file), "--noproxy", "*"]
        return [*self.site.bed.enter, "curl", "--silent", *resolve, *options, f"{scheme}://{DOMAIN}{path}"]

    def fetch(self, path: str, *options: str, **where: str) -> str:
        """Return the body of a successful reply; otherwise nothing."""
        command = self.curl(path, "--fail", "--connect-timeout", "0.5", "--max-time", "120", *options, **where)
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout

    def status(self) -> dict[str, Any]:
        with self.site.start("status", "-o", "json") as process:
            output = process.communicate()[0]
        return json.JSONDecoder().raw_decode(output, output.index("{"))[0]  # a slow command also reports progress

    def holders(self) -> list[Guest]:
        running = [guest for guest in self.site.bed.guests.values() if guest.is_on]
        return [guest for guest in running if f"{ADDRESS}/32" in guest.run("ip address")]

    def cut_power(self, host: Guest, path: str) -> None:
        """Print how long it takes until a new connection gets a page again."""
        began_s = time.monotonic()
        host.cut_power()
        wait_for("the site", lambda: self.fetch(path))
        print(f"the site was back {time.monotonic() - began_s:.1f} s after {host.name} lost power", flush=True)

    def wait_until_whole(self) -> None:
        def is_whole() -> bool:
            status = self.status()
            return status["state"] == "serving" and {one["state"] for one in status["front"]["hosts"]} == {"ready"}

        wait_for("the cell and its front", lambda: time.sleep(3) or is_whole(), 900)


@pytest.fixture
def pebble(bed: Bed, tmp_path: Path) -> Iterator[Pebble]:
    with open_pebble(tmp_path / "pebble", bed.enter, f"{SUBNET}.1", ADDRESS) as running:
        yield running
    for host in (one for one in bed.guests.values() if one.is_on):
        print(host.attempt("journalctl --lines 30 --unit 'spare-haproxy*' --unit 'spare-keepalived*'").stdout)


def token_front(site: Site, pebble: Pebble) -> Front:
    document: Any = tomlkit.parse(site.file.read_text())
    document["limits"] = {"request_bytes_max": 8 << 20}
    if "witness" in document:
        for server, host in zip(document["server"], site.hosts, strict=False):
            server["framed_address"] = f"{host.address}:7701"
    site.file.write_text(tomlkit.dumps(document))
    (front := Front(site, pebble)).configure()
    return front


def load_on(front: Front, prefix: str) -> Load:
    arguments = ["-m", f"tests.hosts.{SITE.stem}", prefix, ADDRESS, str(front.pebble.root_file)]
    return Load([*front.site.bed.enter, sys.executable, *arguments], front.site.directory.parent / f"load-{prefix}")


def check_requests(front: Front, hosts: list[Guest]) -> None:
    assert front.fetch("/", "--write-out", "%{http_version}", "--output", "/dev/null") == "2"
    redirect = ("--write-out", "%{http_code} %{redirect_url}")
    assert front.fetch("/a?b", *redirect, scheme="http") == f"308 https://{DOMAIN}/a?b"
    head = front.fetch("/head", "-H", "X-Forwarded-For: 203.0.113.9", "-H", "X-Forwarded-Host: other.test").lower()
    claims = [line for line in head.splitlines() if "forwarded" in line]
    assert claims == [f"x-forwarded-for: {SUBNET}.1", "x-forwarded-proto: https"]
    (holder,) = front.holders()
    assert f"{SUBNET}.1 - - " in holder.run("journalctl -u spare-gateway@shop -o cat --grep 'GET /head'")
    status = front.status()["front"]
    assert status["holder"] == holder.address
    assert status["hosts"] == [{"host": host.address, "state": "ready"} for host in hosts]
    for host in hosts:
        assert "0" not in host.run("ps -o uid= -C keepalived; ps -o uid= -p $(pgrep -f 'cells/shop/haprox[y]')").split()
        assert host.attempt("systemctl is-active haproxy || systemctl is-enabled haproxy").returncode
        journal = host.run("journalctl --unit spare-keepalived@shop")
        assert ("VRRP_Script(may_hold) succeeded" in journal, "SECURITY VIOLATION" in journal) == (True, False)


def change_under_load(front: Front, prefix: str, *options: str) -> None:
    """No request fails, not even an upload that lasts as long as the deployment, and the address stays."""
    site, load, holders = front.site, load_on(front, prefix), front.holders()
    upload, is_over = front.curl("/", "--upload-file", "-", "--request-target", "/"), False
    with load.running(), subprocess.Popen(upload, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as slow:
        with site.start("deploy", *options) as deployment:
            while deployment.poll() is None:
                if not is_over:
                    slow.stdin.write(b"x" * 1000)
                    slow.stdin.flush()
                    is_over = "is stopping" in holders[0].attempt("curl -s 127.0.0.1:7380/healthz").stdout
                    if is_over:  # the holder's proxy waits for the rest, for longer than a failed one may
                        time.sleep(25)
                        assert int(slow.communicate(b"x" * (5 << 20))[0]) > 5 << 20
                time.sleep(3)
            print(output := deployment.stdout.read())
        assert (deployment.returncode, is_over, output.count("restarted the proxy")) == (0, True, 2)
        load.require_progress()
    requests, stored = load.requests(), Counter(front.fetch("/").split())
    print(f"{len(requests)} requests, none failed; the slowest took {max(one[2] for one in requests):.1f} s")
    assert {stored[token] for token, _, _ in requests} == {1}
    assert front.holders() == holders


def lose_the_holder(front: Front) -> None:
    """The standby has a valid certificate, and keeps the address when the former holder is back."""
    (first,) = front.holders()
    front.cut_power(first, "/head")
    (second,) = front.holders()
    front.site.bed.power_on(first)
    front.wait_until_whole()
    time.sleep(15)  # until its priority is as high as the holder's
    assert front.holders() == [second]


def lose_proxies(front: Front, hosts: list[Guest]) -> None:
    """A host without a proxy passes requests on and gives the address up, unless no host has one."""
    (first,) = front.holders()
    (second,) = (host for host in hosts if host != first)
    first.run("systemctl stop spare-gateway@shop")
    assert front.fetch("/head")
    wait_for("the address to move", lambda: front.holders() == [second], 60)
    second.run("systemctl stop spare-gateway@shop")
    time.sleep(25)
    assert len(front.holders()) == 1
    for host in hosts:
        host.run("systemctl start spare-gateway@shop")
    wait_for("the site", lambda: front.fetch("/head"))


def replace_the_holder(front: Front) -> None:
    """The new host becomes a front. The former one, when it is back, does not take the address."""
    site, (former,) = front.site, front.holders()
    number = site.hosts.index(former)
    former.cut_power()
    (site.hosts[number],) = site.bed.start("delta")
    site.run("server", "replace", str(number), "--host", site.hosts[number].address, "--yes")
    assert front.holders() == [site.hosts[1 - number]]
    site.bed.power_on(former)
    time.sleep(20)
    assert front.holders() == [site.hosts[1 - number]]
    site.hosts[1 - number].run("systemctl stop spare-keepalived@shop")
    wait_for("the new host", lambda: front.holders() == [site.hosts[number]] and front.fetch("/head"), 60)


def test_the_address_survives_changes_and_failures(
    bed: Bed, tmp_path: Path, package: Path, next_package: Path, pebble: Pebble
) -> None:
    site = Site(bed, tmp_path, package)
    front, hosts = token_front(site, pebble), site.hosts[:2]
    assert "start HAProxy, start keepalived" in site.run("deploy", "--dry-run")
    assert f"holds {ADDRESS}" in site.run("deploy")
    assert "nothing to do" in site.run("deploy")
    check_requests(front, hosts)
    site.file.write_text(site.file.read_text() + CHANGE + "\n[http]\nclient_timeout_ms = 70000\n")
    change_under_load(front, "a", "--package", str(next_package))
    site.options += ["--package", str(next_package)]
    lose_the_holder(front)
    lose_proxies(front, hosts)
    replace_the_holder(front)
    site.run("deploy", "--stop")
    assert set(front.holders()) & set(site.hosts) == set()


def test_servers_that_may_lie_have_a_front_on_other_hosts(
    bed: Bed, tmp_path: Path, package: Path, pebble: Pebble
) -> None:
    site = Site(bed, tmp_path, package, ("alpha", "beta", "gamma", "delta"), "rebft")
    front, hosts = token_front(site, pebble), bed.start("first", "second")
    site.refuse("has no host", "deploy")
    site.file.write_text(site.file.read_text() + '\n[byzantine]\nclients = ["gateway-0", "gateway-1"]\n')
    front.configure(hosts=[host.address for host in hosts])
    site.run("deploy")
    check_requests(front, hosts)
    front.configure(access_log="json")
    change_under_load(front, "a")
    lose_the_holder(front)
