"""Images built from descriptions: what the presets give a service, and where its secrets go."""

import json
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from images.catalog import Image
from images.errors import BuildFailed
from replica_manager.config.findings import ConfigError
from replica_manager.config.loader import load
from replica_manager.deploy.machine.cell import spare_command
from replica_manager.services.instance import Instance
from replica_manager.services.new_site import create_site
from replica_manager.services.site import Site, open_site
from replica_manager.services.wrapper_client import WrapperClient
from tests.images.conftest import BUILDER
from tests.replica_manager.services.sites import CATALOG, written_site
from tests.vm.vm_cell import OperatedCell, cell_name

pytestmark = [pytest.mark.netns, pytest.mark.needs(*BUILDER), pytest.mark.timeout(1800)]

FORWARDED = "X-Forwarded-For: 203.0.113.7\r\nX-Forwarded-Proto: https\r\n"
POST_NOTE = """
import sys, urllib.request as web
print(web.build_opener(web.ProxyHandler({})).open(sys.argv[1], b"text=<b>").read().decode())
"""

# The packages are those of the DokuWiki example, so that both use one package layer.
PROBE = """
secrets = ["key"]
state = ["/var/lib/probe"]
refuse = ['POST ^/closed']
body_mib_max = 1
warm_up = ["/?log=3"]
packages = PACKAGES

[php]
root = "/srv/probe"
front_controller = "/index.php"
deny = ['^/private"?/\\d']
static = { "/files/" = "/srv/probe" }
ini = { precision = 9, "session.name" = "visit" }

[[file]]
path = "/srv/probe/index.php"
content = '''<?php
session_start();
for ($line = 1; $line <= ($_GET['log'] ?? 0); $line++) file_put_contents('php://stderr', "line $line of $_GET[log]\\n");
$_SESSION['visits'] = ($_SESSION['visits'] ?? 0) + 1;
file_put_contents('/var/cache/probe/stray', 'x');
echo json_encode($_SERVER + $_SESSION + [
  'key' => file_get_contents('/etc/spare/secrets/key'), 'time' => time(), 'mail' => mail('a@example.org', 'a', 'b'),
]);
if (isset($_GET['late']) && fastcgi_finish_request()) usleep($_GET['late']) ?? touch("/var/lib/probe/late-$_GET[late]");
'''

[[file]]
path = "/srv/probe/text.txt"
content = "0123456789"

# In the image, /usr/share/dokuwiki/lib/plugins is an absolute link to a directory in /var/lib.
[[file]]
path = "/usr/share/dokuwiki/lib/plugins/probe.txt"
content = "linked"

[[step]]
name = "printing the secret"
run = '''
echo "the key is $KEY"
install -d -o www-data /var/cache/probe
grep : /proc/net/dev > /var/lib/probe/interfaces
'''
"""


def probe_site(directory: Path, name: str = "preset-probe", more: str = "") -> Site:
    packages = json.dumps(open_site("dokuwiki", CATALOG).description.packages)
    return written_site(directory, f'name = "{name}"' + PROBE.replace("PACKAGES", packages) + more)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Site:
    return probe_site(tmp_path_factory.mktemp("probe"))


@pytest.fixture(scope="module")
def image(site: Site) -> Image:
    return site.build(CATALOG)


@pytest.fixture(scope="module")
def instance(image: Image) -> Iterator[Instance]:
    with Instance(CATALOG, image) as running:
        yield running.start()


def ask(
    wrapper: WrapperClient, line: str, headers: str = "", body: str = "", host: str = "shop.test"
) -> tuple[int, str, str]:
    request = f"{line} HTTP/1.1\r\nHost: {host}\r\n{headers}Content-Length: {len(body)}\r\n\r\n{body}"
    head, _, text = wrapper.execute(request.encode(), 1_900_000_000_000_000).reply.decode().partition("\r\n\r\n")
    return int(head.split()[1]), head, text


def test_php_sees_the_client_the_agreed_time_and_its_secret(site: Site, instance: Instance) -> None:
    wrapper = instance.connect()
    _, head, text = ask(wrapper, "GET /some/page?a=1", FORWARDED + "Proxy: evil\r\n")
    seen = json.loads(text)
    expected = {
        "REMOTE_ADDR": "203.0.113.7",
        "HTTPS": "on",
        "SERVER_PORT": "443",
        "HTTP_HOST": "shop.test",
        "SCRIPT_NAME": "/index.php",
        "QUERY_STRING": "a=1",
        "HTTP_PROXY": None,
        "time": 1_900_000_000,
        "key": site.secret("key"),
        "mail": True,
    }
    assert {name: seen.get(name) for name in expected} == expected
    cookie = "visit=" + head.partition("visit=")[2].partition(";")[0]
    seen = json.loads(ask(wrapper, "GET /index.php/rest", f"Cookie: {cookie}\r\n")[2])
    assert (seen["visits"], seen["REMOTE_ADDR"], seen["PATH_INFO"]) == (2, "0.0.0.0", "/rest")
    assert "HTTPS" not in seen


@pytest.mark.parametrize("delay_us", [1, 200, 200_000])
def test_a_write_after_the_reply_belongs_to_the_request(instance: Instance, delay_us: int) -> None:
    executed = instance.connect().execute(b"GET /?late=%d HTTP/1.1\r\nHost: shop.test\r\n\r\n" % delay_us)
    assert b"late-%d" % delay_us in executed.update


@pytest.mark.parametrize(("host", "port"), [("shop.test:8443", "8443"), ("shop.test", "443"), ("[::1]", "443")])
def test_the_forwarded_port_is_that_of_the_host_header(instance: Instance, host: str, port: str) -> None:
    forged = "X-Forwarded-Port: 1\r\nX_Forwarded_Port: 2\r\n"
    seen = json.loads(ask(instance.connect(), "GET /", FORWARDED + forged, host=host)[2])
    assert (seen["HTTP_X_FORWARDED_PORT"], seen["SERVER_PORT"]) == (port, port)


def test_nginx_refuses_and_limits_as_the_description_says(instance: Instance) -> None:
    wrapper = instance.connect()
    expected = {
        "GET /private/1": 403,
        "GET /.git/config": 403,
        "GET /files/index.php": 403,
        "POST /closed": 403,
        "GET /closed": 200,
        "GET /files/text.txt": 200,
        "GET /text.txt/a.php": 404,
    }
    assert {line: ask(wrapper, line)[0] for line in expected} == expected
    assert ask(wrapper, "POST /", body="x" * (1024 * 1024 + 1))[0] == 413
    assert ask(wrapper, "GET /text.txt", "Range: bytes=0-1,4-5\r\n")[2] == "0123456789"


def test_the_build_stays_inside_the_image_and_leaves_no_compiler(instance: Instance) -> None:
    instance.connect()
    assert instance.run(["cat", "/var/lib/dokuwiki/lib/plugins/probe.txt"]).stdout == b"linked"
    assert instance.run(["cut", "-d:", "-f1", "/var/lib/probe/interfaces"]).stdout.split() == [b"lo"]
    assert instance.run(["sh", "-c", "command -v gcc cc"], check=False).stdout == b""


def test_other_users_and_logs_never_see_a_secret(site: Site, image: Image, instance: Instance) -> None:
    log = (CATALOG.directory / ".logs" / "preset-probe.log").read_text()
    assert "the key is [secret]" in log
    assert site.secret("key") not in log + (image.directory / "manifest.json").read_text() + instance.console()
    for path in (image.disk, image.rootfs_tar, CATALOG.directory / ".sandboxes" / image.image_id):
        assert stat.S_IMODE(path.stat().st_mode) & 0o077 == 0


def test_the_image_sets_the_defaults_of_its_cell(image: Image, tmp_path: Path) -> None:
    file = tmp_path / "spare.toml"
    text = f'[cell]\nname = "a"\n[hypervisor]\nimage_dir = "{CATALOG.directory}"\n'
    text += f'[service]\nimage = "{image.image_id}"\n'
    file.write_text(text)
    assert (load(file).service.determinism, load(file).http.forwarded_headers) == ("best-effort", True)
    assert load(file).service.listen == "http"
    assert load(file).server[0].framed_address
    file.write_text(text + 'listen = "framed"\n')
    with pytest.raises(ConfigError, match='write listen = "http"'):
        load(file)
    file.write_text(text + 'determinism = "strict"\n[http]\nforwarded_headers = false\n')
    assert (load(file).service.determinism, load(file).http.forwarded_headers) == ("strict", False)


def test_get_shows_the_page_and_the_files_outside_the_stores(site: Site, image: Image) -> None:
    command = spare_command("service", "get", "/a b", "--site", str(site.directory), "-d", str(CATALOG.directory))
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert json.loads(done.stdout)["REQUEST_URI"] == "/a%20b"
    assert done.stderr.endswith("`state`:\n  /var/cache/probe/stray\n")


@pytest.mark.long
def test_get_shows_the_end_of_the_requests_own_log(site: Site, image: Image) -> None:
    command = spare_command("service", "get", "/?log=50", "--site", str(site.directory), "-d", str(CATALOG.directory))
    short, full = (
        subprocess.run([*command, *option], capture_output=True, text=True, check=True).stderr
        for option in ([], ["--full-log"])
    )
    shown = ("line 50 of 50", "--full-log")
    hidden = ("line 1 of 50", "line 3 of 3")
    assert [text for text in shown + hidden if text in short] == list(shown)
    assert all(text in full for text in hidden)


@pytest.mark.long
def test_a_failed_step_is_named_with_its_output(tmp_path: Path) -> None:
    step = '[[step]]\nname = "installing"\nrun = "echo wrong password $KEY; exit 3"\n'
    site = probe_site(tmp_path, "failing-probe", step)
    with pytest.raises(BuildFailed, match="'installing' failed with status 3") as raised:
        site.build(CATALOG)
    assert "wrong password [secret]" in raised.value.hint


@pytest.mark.long
@pytest.mark.parametrize("template", ["php", "python"])
def test_a_new_site_works_as_it_is(tmp_path: Path, template: str) -> None:
    directory = tmp_path / cell_name()
    create_site(directory, template, "subprocess")
    (directory / "var").mkdir()
    (directory / "var" / "images").symlink_to(CATALOG.directory)
    subprocess.run(spare_command("image", "build", str(directory)), check=True)
    cell = OperatedCell(directory / "spare.toml")
    url = f"http://{cell.config.server[0].public_address}/"
    try:
        cell.up()
        client = ["ip", "netns", "exec", cell.clients_namespace, sys.executable, "-c", POST_NOTE, url]
        page = subprocess.run(client, capture_output=True, text=True, check=True).stdout
        assert ": &lt;b&gt;</li>" in page
        assert "Your address is 10." in page
        assert "all equal" in cell.spare("checkpoint")
    finally:
        cell.down()
        CATALOG.remove(CATALOG.resolve(template))
