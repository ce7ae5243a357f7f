"""An image with rules: every runtime reaches the adapter and trusts it."""

import json
import subprocess
from pathlib import Path

import pytest

from images.catalog import Catalog
from images.overlay import PROJECT_ROOT
from replica_manager.admin.services.instance import Instance
from replica_manager.admin.services.rehearsal.messages import split_reply
from replica_manager.admin.services.rehearsal.outside import CannedGateway, read_answers
from replica_manager.admin.services.rehearsal.report import render_text
from replica_manager.admin.services.rehearsal.runner import Rehearsal
from replica_manager.admin.services.site import Site, open_site
from replica_manager.lab.cell import spare_command

pytestmark = [pytest.mark.netns, pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(1800)]

CATALOG = Catalog(PROJECT_ROOT / "var" / "images")
CLIENTS = ("stream", "curl", "python", "certifi", "wordpress", "node", "ruby")
SITE = r"""
name = "outside-probe"
state = ["/var/lib/probe"]
packages = ["php-curl", "nodejs", "ruby"]

[php]
root = "/srv/probe"

[mail]
senders = ["@shop.test"]

[[outside]]
url = "https://api.test/v1"

[[outside]]
url = "http://hooks.test:8081"
kind = "deferred"

[[step]]
name = "adding the lists of authorities that libraries bring"
run = '''
for list in /srv/lib/certifi/cacert.pem /srv/wp-includes/certificates/ca-bundle.crt /var/lib/probe/cacert.pem; do
  install -D -m 644 "$(ls /usr/share/ca-certificates/mozilla/*.crt | head -n 1)" $list
done
'''

[[file]]
path = "/srv/probe/index.php"
content = '''<?php
$url = 'https://api.test/v1/rates';
$fetch = fn($url, $options = []) => @file_get_contents($url, false, stream_context_create($options));
$post = ['http' => ['method' => 'POST', 'content' => 'a=1', 'header' => 'Content-Type: text/plain']];
$python = fn($list) => shell_exec("python3 -c 'import ssl, urllib.request as web
context = ssl.create_default_context(cafile=$list)
context.verify_flags |= ssl.VERIFY_X509_STRICT
print(web.urlopen(\"$url\", context=context).read().decode())' 2>&1");
echo trim(match ($_GET['page'] ?? '') {
  'stream' => $fetch($url),
  'curl' => curl_exec(curl_init($url)) ? '' : 'failed',
  'python' => $python('None'),
  'certifi' => $python('"/srv/lib/certifi/cacert.pem"'),
  'wordpress' => $fetch($url, ['ssl' => ['cafile' => '/srv/wp-includes/certificates/ca-bundle.crt']]),
  'node' => shell_exec("node -e 'https.get(\"$url\", reply => reply.pipe(process.stdout))' 2>&1"),
  'ruby' => shell_exec("ruby -rnet/http -e 'print Net::HTTP.get(URI(\"$url\"))' 2>&1"),
  'pay' => file_put_contents('/var/lib/probe/paid', $fetch('https://api.test/v1/charges', $post))
    . $fetch('http://hooks.test:8081/paid', $post) . mail('ann@user.test', 'Paid', 'Thanks', 'From: a@shop.test'),
  'unlisted' => $fetch('https://api.test/v2/users', $post) . $fetch('https://feed.test/news')
    . mail('ann@user.test', 'News', 'Hello', 'From: news@other.test'),
  default => '',
});
'''
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Site:
    directory, secrets = tmp_path_factory.mktemp("outside"), CATALOG.directory / ".secrets" / "outside-probe"
    (directory / "service.toml").write_text(SITE)
    secrets.mkdir(parents=True, exist_ok=True)
    (directory / "secrets").symlink_to(secrets)  # With the secrets of the last run, its image is reused.
    return open_site(directory, CATALOG)


def test_a_rehearsal_answers_every_runtime_and_lists_what_would_leave(site: Site, tmp_path: Path) -> None:
    def traffic(rehearsal: Rehearsal) -> None:
        for page in (*CLIENTS, "pay", "unlisted"):
            request = f"GET /?page={page} HTTP/1.1\r\nHost: localhost\r\n\r\n"
            bodies[page] = split_reply(rehearsal.send(request.encode())).body.decode()

    bodies: dict[str, str] = {}
    (tmp_path / "rates.json").write_text('{"EUR": 1}')
    gateway = CannedGateway(site, read_answers([f"https://api.test/v1/rates={tmp_path}/rates.json"]))
    image = site.build(CATALOG)
    result = Rehearsal(lambda: Instance(CATALOG, image), gateway=gateway).run(traffic)
    assert bodies == {**dict.fromkeys(CLIENTS, '{"EUR": 1}'), "pay": "2{}1", "unlisted": "1"}
    assert (result.divergences, result.is_ready) == ([], True), render_text(result)
    assert (result.request_count, result.write_count) == (len(bodies) + 1, 1)
    assert {(one.kind, one.target, one.rule, one.count) for one in result.contacts} == {
        ("lookup", "GET https://api.test/v1/rates", "https://api.test/v1", len(CLIENTS)),
        ("effect", "POST https://api.test/v1/charges", "https://api.test/v1", 1),
        ("deferred", "POST http://hooks.test:8081/paid", "http://hooks.test:8081", 1),
        ("mail", "a@shop.test", "@shop.test", 1),
        ("call", "POST https://api.test/v2/users", "", 1),
        ("call", "* https://feed.test/", "", 1),
        ("mail", "news@other.test", "", 1),
    }
    assert f"senders = {json.dumps(['@shop.test', 'news@other.test'])}" in result.missing_rules


def test_the_state_does_not_trust_the_authority_and_the_service_cannot_read_the_key(site: Site) -> None:
    with Instance(CATALOG, site.build(CATALOG)) as instance:
        lists = ("/var/lib/probe/cacert.pem", "/srv/lib/certifi/cacert.pem")
        assert instance.run(["grep", "-hc", "BEGIN", *lists]).stdout.split() == [b"1", b"2"]
        assert instance.run(["stat", "-c", "%U %a", "/etc/spare/outside.pem"]).stdout == b"root 600\n"


def test_get_shows_a_page_that_makes_a_call(site: Site) -> None:
    command = spare_command(
        "service", "get", "/?page=stream", "--site", str(site.directory), "-d", str(CATALOG.directory)
    )
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert (done.stdout.strip(), "instead of calling: GET https://api.test/v1/rates" in done.stderr) == ("{}", True)
