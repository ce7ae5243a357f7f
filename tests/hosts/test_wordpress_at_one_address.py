"""From empty hosts to WordPress over HTTPS, which Chromium uses while each host in turn loses power."""

import base64
import hashlib
import json
import shlex
import subprocess
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from playwright.sync_api import Browser, Page, sync_playwright

from tests.hosts.front import ADDRESS, DOMAIN, Front, acme_front
from tests.hosts.pebble import MANAGEMENT_PORT, Pebble
from tests.hosts.sites import Site
from tests.hosts.testbed import SUBNET, Bed
from tests.vm.browser import CHROMIUM_ARGUMENTS, SITE_NAME, log_in, open_page

pytestmark = [pytest.mark.release, pytest.mark.netns, pytest.mark.browser, pytest.mark.timeout(3600)]

KEEP_POSTING = """async () => {
    const nonce = await (await fetch("/wp-admin/admin-ajax.php?action=rest-nonce")).text();
    Object.assign(window, {acknowledged: [], isOver: false});
    window.posting = (async () => {
        for (let number = 0; !window.isOver; number++) {
            const body = new URLSearchParams({title: `post-${number}`, status: "publish"});
            const request = {method: "POST", body, headers: {"X-WP-Nonce": nonce}, signal: AbortSignal.timeout(20000)};
            const reply = await fetch("/wp-json/wp/v2/posts", request).catch(() => null);
            if (reply?.status === 201) window.acknowledged.push(`post-${number}`);
            await new Promise(resume => setTimeout(resume, 1000));
        }
    })();
}"""
"""Each post is sent once, whatever becomes of it."""


@pytest.fixture
def browser(bed: Bed, pebble: Pebble, tmp_path: Path) -> Iterator[Browser]:
    """Chromium on the bridge. It accepts only certificates that Pebble's intermediate authority has issued."""
    program = tmp_path / "chromium"
    program.write_text(f'#!/bin/sh\nexec {shlex.join(bed.enter)} /usr/bin/chromium "$@"\n')
    program.chmod(0o755)
    curl = ["curl", "--silent", "--noproxy", "*", "--cacert", str(pebble.ca_file)]
    pem = subprocess.check_output([*bed.enter, *curl, f"https://{SUBNET}.1:{MANAGEMENT_PORT}/intermediates/0"])
    key = x509.load_pem_x509_certificate(pem).public_key()
    der = key.public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo)
    arguments = [one for one in CHROMIUM_ARGUMENTS if "resolver" not in one]
    arguments += [f"--host-resolver-rules=MAP {DOMAIN} {ADDRESS}, MAP * ~NOTFOUND", "--no-proxy-server"]
    arguments += [f"--ignore-certificate-errors-spki-list={base64.b64encode(hashlib.sha256(der).digest()).decode()}"]
    with sync_playwright() as playwright:
        launched = playwright.chromium.launch(executable_path=program, args=arguments)
        yield launched
        launched.close()


def post_and_read(author: Page, visitor: Page) -> None:
    """Wait for two more posts, and find the newest on the home page."""
    author.wait_for_function(f"acknowledged.length >= {author.evaluate('acknowledged.length') + 2}", polling=500)
    newest = author.evaluate("acknowledged.at(-1)")
    visitor.goto(f"/{newest}/")
    assert visitor.title() == f"{newest} \N{EN DASH} {SITE_NAME}"


def renew(front: Front) -> None:
    def serial_and_processes() -> tuple[str, list[str]]:
        chain = front.fetch("/wp-login.php", "--output", "/dev/null", "--write-out", "%{certs}")
        processes = [
            host.run("pgrep -f 'cells/shop/haprox[y]|replica_manager prox[y]'") for host in front.site.hosts[:2]
        ]
        return next(line for line in chain.splitlines() if line.startswith("Serial Number")), processes

    before = serial_and_processes()
    front.site.certificate("renew")
    after = serial_and_processes()
    assert (after[0] != before[0], after[1]) == (True, before[1])


def use_wordpress(front: Front, browser: Browser) -> None:
    site, author, visitor = front.site, open_page(browser, f"https://{DOMAIN}"), open_page(browser, f"https://{DOMAIN}")
    visitor.goto(f"http://{DOMAIN}/")
    protocol = visitor.evaluate("performance.getEntriesByType('navigation')[0].nextHopProtocol")
    assert (visitor.url, protocol, f"http://{DOMAIN}" in visitor.content()) == (f"https://{DOMAIN}/", "h2", False)
    log_in(author, (site.directory / "secrets/admin_password").read_text().strip())
    author.goto("/wp-admin/profile.php")
    author.evaluate(KEEP_POSTING)
    post_and_read(author, visitor)
    (holder,) = front.holders()
    for host in sorted(site.hosts, key=lambda one: one != holder):  # so each front loses power as the holder
        front.cut_power(host, "/wp-login.php")
        post_and_read(author, visitor)
        site.bed.power_on(host)
        front.wait_until_whole()
    renew(front)
    post_and_read(author, visitor)
    acknowledged = author.evaluate("async () => { isOver = true; await posting; return acknowledged; }")
    stored: Counter[str] = Counter()
    for page in range(1, 100):
        if not (text := front.fetch(f"/wp-json/wp/v2/posts?_fields=title&orderby=id&per_page=100&page={page}")):
            break
        stored.update(post["title"]["rendered"] for post in json.loads(text))
    print(f"{len(acknowledged)} posts were acknowledged, and {stored.total() - 1} are stored")
    assert {stored[title] for title in acknowledged} == set(stored.values()) == {1}


def test_wordpress_stays_at_one_address(bed: Bed, tmp_path: Path, pebble: Pebble, browser: Browser) -> None:
    site = Site(bed, tmp_path, driver="lxc")
    site.init("wordpress", "--address", ADDRESS, "--domain", DOMAIN)
    front = acme_front(site, pebble)
    site.build_image()
    site.run("deploy")
    use_wordpress(front, browser)
