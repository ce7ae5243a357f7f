"""The web presets: a new and a used instance give the same result for a request."""

from pathlib import Path

import pytest

from replica_manager.services.instance import Instance
from tests.images.conftest import BUILDER
from tests.replica_manager.services.descriptions import LOOP_PACKAGES
from tests.replica_manager.services.sites import CATALOG, written_site

pytestmark = [pytest.mark.netns, pytest.mark.needs(*BUILDER), pytest.mark.long]

# With the packages of all three presets, the sites share one package layer.
COMMON = """
packages = ["apache2-bin", "media-types", "nginx-light", "nodejs", "node-uuid", "unicorn"]
state = ["/var/lib/probe"]
server = "replaceable"
"""
SITES = {
    "rack": """
[rack]
directory = "/srv"
[[file]]
path = "/srv/config.ru"
content = '''
require "securerandom"
run(lambda do |_|
  File.write("/var/lib/probe/last", text = "#{Time.now.to_i} #{rand} #{SecureRandom.uuid}")
  [200, {}, [text]]
end)
'''
""",
    "node": """
[node]
directory = "/srv"
script = "main.js"
[[file]]
path = "/srv/main.js"
content = '''
const uuid = require("uuid");
require("http").createServer((_, reply) => {
  const text = `${Math.floor(Date.now() / 1000)} ${Math.random()} ${uuid.v4()}`;
  require("fs").writeFileSync("/var/lib/probe/last", text);
  reply.end(text);
}).listen(process.env.PORT, "127.0.0.1");
'''
""",
    "apache": """
[apache]
cgi = { "/page" = "/srv/page" }
[[file]]
path = "/srv/page"
mode = "0755"
content = '''#!/bin/sh
printf 'Content-Type: text/plain\\n\\n'
echo "$(date +%s) $$ $(od -An -N8 -tx8 /dev/urandom)" | tee /var/lib/probe/last
'''
""",
}
CLIENT_SITES = {
    "psgi": """
sub { [200, [], [join " ", @{$_[0]}{qw(REMOTE_ADDR psgi.url_scheme)}, $ENV{PLACK_ENV}, time, rand]] }
""",
    "mojolicious": """
use Mojolicious::Lite -signatures;
get "/page" => sub ($c) {
  $c->render(text => join " ", $c->tx->remote_address, $c->req->url->base->scheme, app->mode, time, $c->csrf_token);
};
app->start;
""",
}
FOLDERS = """
[apache]
root = "/var/lib/probe"
modules = ["dav", "dav_fs"]
cgi = { "/url" = "/srv/url" }
config = "<Directory /var/lib/probe>\\nDav On\\n</Directory>"
server_config = "DavLockDB /tmp/locks"
[[file]]
path = "/srv/url"
mode = "0755"
content = '''#!/bin/sh
printf 'Content-Type: text/plain\\n\\n%s' "$REQUEST_SCHEME://$SERVER_NAME:$SERVER_PORT"
'''
"""
REQUEST = b"GET /page HTTP/1.1\r\nHost: localhost\r\n\r\n"
TIME_S = 1_900_000_000


@pytest.mark.parametrize("preset", SITES)
def test_the_result_depends_only_on_the_request(tmp_path: Path, preset: str) -> None:
    site = written_site(tmp_path, f'name = "{preset}-probe"{COMMON}{SITES[preset]}')
    with Instance(CATALOG, site.build(CATALOG)) as instance:
        wrapper = instance.start().connect()
        first, other, again = (wrapper.execute(REQUEST, TIME_S * 10**6, bytes([seed]) * 32) for seed in (1, 2, 1))
    text = first.reply.partition(b"\r\n\r\n")[2]
    assert (text.split()[0], text in first.update) == (b"%d" % TIME_S, True), first.reply
    assert (again.reply, again.update) == (first.reply, first.update)
    assert other.reply.split()[-1] != first.reply.split()[-1]


@pytest.mark.parametrize("preset", CLIENT_SITES)
def test_a_perl_site_sees_its_client_and_the_agreed_inputs(tmp_path: Path, preset: str) -> None:
    (tmp_path / "app.pl").write_text(CLIENT_SITES[preset])
    sections = f'[{preset}]\ndirectory = "/srv"\nscript = "app.pl"\n[[file]]\npath = "/srv/app.pl"\nsource = "app.pl"'
    site = written_site(tmp_path, f'name = "{preset}-probe"{LOOP_PACKAGES}{sections}')
    request = REQUEST[:-2] + b"X-Forwarded-For: 192.0.2.7\r\nX-Forwarded-Proto: https\r\n\r\n"
    with Instance(CATALOG, site.build(CATALOG)) as instance:
        wrapper = instance.start().connect()
        first, other, again = (wrapper.execute(request, TIME_S * 10**6, bytes([seed]) * 32).reply for seed in (1, 2, 1))
    assert first.split()[-5:-1] == [b"192.0.2.7", b"https", b"production", b"%d" % TIME_S], first
    assert again == first != other


def test_apache_knows_the_url_that_its_client_has_used(tmp_path: Path) -> None:
    site = written_site(tmp_path, f'name = "folder-probe"{COMMON}{FOLDERS}')
    with Instance(CATALOG, site.build(CATALOG)) as instance:
        wrapper = instance.start().connect()

        def ask(line: str, scheme: str, host: str, more: str = "") -> str:
            head = f"{line} HTTP/1.1\r\nHost: {host}\r\nX-Forwarded-Proto: {scheme}\r\n{more}\r\n"
            return wrapper.execute(head.encode()).reply.decode()

        for scheme, suffix, port in (("https", "", 443), ("http", "", 80), ("https", ":8443", 8443)):
            at = scheme, f"shop.example{suffix}"
            url = "://".join(at)
            assert f"Location: {url}/new/\r\n" in ask("MKCOL /new/", *at)
            assert f"Location: {url}/new/\r\n" in ask("GET /new", *at)
            assert ask("MOVE /new/", *at, f"Destination: {url}/{port}/\r\n").startswith("HTTP/1.1 201 ")
            assert ask("GET /url", *at).endswith(f"{scheme}://shop.example:{port}")
