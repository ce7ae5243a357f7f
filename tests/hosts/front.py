"""The front of a site on the test bed, and the checks that apply to it in every mode."""

import contextlib
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path
from typing import Any

from tests.hosts.load import Load
from tests.hosts.pebble import Pebble, open_pebble
from tests.hosts.sites import SITE, Site, json_in
from tests.hosts.testbed import SUBNET, Bed, Guest, paced
from tests.needs import need
from tests.replica_manager.intake.certificates import issue
from tests.waiting import until

ADDRESS, DOMAIN = f"{SUBNET}.200", "shop.test"


class Front:
    """The front of a `Site`, as a client on the bridge sees it."""

    def __init__(self, site: Site, root_file: Path) -> None:
        """The client trusts the certificate in `root_file`."""
        need("curl")
        self.site, self.root_file = site, root_file

    def configure(self, **keys: object) -> None:
        """Set keys of [front]."""
        with self.site.editing() as document:
            document.setdefault("front", {"domains": [DOMAIN], "address": ADDRESS}).update(keys)

    def curl(self, path: str, *options: str, scheme: str = "https", at: str = ADDRESS) -> list[str]:
        resolve = ["--connect-to", f"::{at}:", "--cacert", str(self.root_file), "--noproxy", "*"]
        return [*self.site.bed.enter, "curl", "--silent", *resolve, *options, f"{scheme}://{DOMAIN}{path}"]

    def fetch(self, path: str, *options: str, **where: str) -> str:
        """Return the body of a successful reply; otherwise nothing."""
        command = self.curl(path, "--fail", "--connect-timeout", "20", "--max-time", "120", *options, **where)
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout

    def status(self) -> dict[str, Any]:
        with self.site.start("status", "-o", "json") as process:
            return json_in(process.communicate()[0])

    def holders(self) -> list[Guest]:
        running = [guest for guest in self.site.bed.guests.values() if guest.is_on]
        return [guest for guest in running if f"{ADDRESS}/32" in guest.run("ip address")]

    def cut_power(self, host: Guest, path: str) -> None:
        """Print how long it takes until a new connection gets a page again."""
        began_s = time.monotonic()
        host.cut_power()
        until(lambda: self.fetch(path, "--connect-timeout", "0.5"), "the site")
        print(f"the site was back {time.monotonic() - began_s:.1f} s after {host.name} lost power", flush=True)

    def wait_until_whole(self) -> None:
        def is_whole() -> bool:
            status = self.status()
            return status["state"] == "serving" and {host["state"] for host in status["front"]["hosts"]} == {"ready"}

        until(paced(is_whole), "the cell and its front", 900)


def pebble_on(bed: Bed, directory: Path, site_address: str = ADDRESS) -> contextlib.AbstractContextManager[Pebble]:
    return open_pebble(directory / "pebble", bed.enter, f"{SUBNET}.1", site_address)


def acme_front(site: Site, pebble: Pebble) -> Front:
    """Give the site a front that gets its certificates from Pebble."""
    (front := Front(site, pebble.root_file)).configure(
        acme_directory=pebble.directory, acme_ca_file=str(pebble.ca_file)
    )
    return front


def self_signed_front(site: Site) -> Front:
    """Give the site a front with a certificate of its own, which deploys faster."""
    issue(site.directory, names=[DOMAIN])
    (front := Front(site, site.directory / "site.crt")).configure(certificate="site.crt", key="site.key")
    return front


def allow_uploads(site: Site) -> None:
    """Prepare a new cell for `change_under_load`."""
    with site.editing() as document:
        document["limits"] = {"request_bytes_max": 8 << 20}


def load_on(front: Front, prefix: str) -> Load:
    arguments = ["-m", f"tests.hosts.{SITE.stem}", prefix, ADDRESS, str(front.root_file)]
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
        journal = host.run("journalctl --unit spare-keepalived@shop")
        assert ("VRRP_Script(may_hold) succeeded" in journal, "SECURITY VIOLATION" in journal) == (True, False)


def change_under_load(front: Front, prefix: str) -> None:
    """No request fails, not even an upload that lasts as long as the deployment, and the address stays."""
    site, load, holders = front.site, load_on(front, prefix), front.holders()
    upload, is_over = front.curl("/", "--upload-file", "-", "--request-target", "/"), False
    with load.running(), subprocess.Popen(upload, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as slow:
        with site.start("deploy") as deployment:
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
    print(f"{len(requests)} requests, none failed; the slowest took {max(request[2] for request in requests):.1f} s")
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
