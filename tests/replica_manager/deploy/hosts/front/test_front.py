"""`[front]`: its rules, what `spare init` writes, the order of a deployment, and the files in a real HAProxy."""

import contextlib
import http.client
import http.server
import re
import socket
import subprocess
import threading
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from replica_manager.admin.pki.cell_keys import ensure_keys
from replica_manager.cli.root import spare
from replica_manager.config.loader import examine, load
from replica_manager.deploy.errors import DeployError, HostUnreachable
from replica_manager.deploy.hosts.cell_file import Host
from replica_manager.deploy.hosts.facts import Request
from replica_manager.deploy.hosts.front import files as front_files
from replica_manager.deploy.hosts.front import gateways
from replica_manager.deploy.hosts.front.certificates import Certificates, HaproxyLines
from replica_manager.deploy.hosts.front.files import HEALTH_PATH, PEER_KEY, Place, Ports
from replica_manager.deploy.hosts.front.status import FrontStatus, look_at_front
from replica_manager.deploy.interface import Options
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.protocol.addresses import Address
from tests.needs import need
from tests.replica_manager.deploy.hosts.front.sites import FRONT, config_in, init
from tests.replica_manager.intake.certificates import issue
from tests.waiting import until


@pytest.mark.parametrize("service", ["php", "wordpress"])
def test_the_service_learns_its_name(tmp_path: Path, service: str) -> None:
    file = init(tmp_path, "--hosts", "a,b,c", *FRONT, service=service)
    assert tomllib.loads(file.with_name("service.toml").read_text())["url"] == "https://shop.test"
    assert [host.name for host in gateways.gateway_hosts(load(file))] == ["a", "b"]


def test_each_front_of_servers_that_may_lie_is_a_client(tmp_path: Path) -> None:
    config = load(init(tmp_path, "--hosts", "a,b,c,d", "--mode", "rebft", "--front-hosts", "x,ops@y", *FRONT))
    assert (config.front.hosts, config.byzantine.clients) == (["x", "ops@y"], ["gateway-0", "gateway-1"])
    assert examine(Path(config.path))[1].findings == []


def test_domains_are_separated_by_commas_as_hosts_are(tmp_path: Path) -> None:
    config = load(init(tmp_path, "--hosts", "a,b,c", *FRONT, "--domain", "www.shop.test, old.test"))
    assert config.front.domains == ["shop.test", "www.shop.test", "old.test"]


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        (FRONT, "needs --hosts"),
        (("--hosts", "a,b,c", *FRONT[2:]), "need --domain"),
        (("--hosts", "a,b,c", "--domain", 'a"\nb'), "not a DNS name"),
        (("--hosts", "a,b,c", "--domain", "192.0.2.1"), "not a DNS name"),
        (("--hosts", "a,b,c", *FRONT[:3], "192.0.2.1/24"), "not an IP address"),
        (("--hosts", "a,b,192.0.2.200", *FRONT), "address of one of the cell's hosts"),
        (("--hosts", "a,b,c", "--front-hosts", "x,ops@192.0.2.200", *FRONT), "address of one of the cell's hosts"),
        (("--hosts", "a,b,2001:db8::1", *FRONT[:3], "2001:DB8:0::1"), "address of one of the cell's hosts"),
        (("--hosts", "a,b,c", *FRONT, "--service", "key-value"), "speaks HTTP"),
        (("--hosts", "a,b,c,d", "--mode", "pbft", *FRONT), "needs --front-hosts"),
        (("--hosts", "a,b,c,d", "--mode", "pbft", "--front-hosts", "x,d", *FRONT), "d runs a server"),
    ],
)
def test_a_wrong_option_writes_nothing(tmp_path: Path, options: tuple[str, ...], cause: str) -> None:
    result = CliRunner().invoke(spare, ["init", str(tmp_path), "--service", "php", *options])
    assert cause in f"{result.output} {result.exception}"
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("lines", "cause"),
    [
        ('interface = "eth0 }"', "not the name of a network interface"),
        ('hosts = ["a"]', "one host"),
        ('certificate = "a"', "needs `key`"),
        ('certificate = "a"\nkey = "a"', "comes from `acme_directory`"),
        ('admin_address = "192.0.2.1:7380"', "every front host"),
        ("http_port = 443", "also the port for HTTPS"),
        ('[gateway]\nhosts = ["x"]', "are the cell's gateways"),
    ],
)
def test_a_wrong_key_is_named(tmp_path: Path, lines: str, cause: str) -> None:
    file = init(tmp_path, "--hosts", "a,b,c", *FRONT)
    file.write_text(f"{file.read_text()}{lines}\n")
    assert [cause in one.message for one in examine(file)[1].findings if one.severity == "error"] == [True]


@pytest.mark.parametrize(
    ("lines", "finding"),
    [
        ('certificate = "site.crt"\nkey = "site.key"', "no problems found"),
        ('certificate = "site.crt"\nkey = "other.key"', r"error: front.certificate: .* does not belong"),
        ('certificate = "site.crt"\nkey = "lost.key"', r"warning: front.certificate: .*lost.key, which cannot be read"),
        ('{acme}\nacme_ca_file = "site.key"', r"error: front.acme_ca_file: .* contains no certificate"),
        ('{acme}\nhosts = ["x", "x"]', "error: front.hosts: a host is listed twice"),
        ('{acme}\nhosts = ["x:22", "y"]', "error: front.hosts: .* has a port"),
        ('{acme}\nadmin_address = "0.0.0.0:7300"', "warning: front.admin_address: .* `admin_address` of s0"),
        ('{acme}\nadmin_address = "0.0.0.0:7300"\nhosts = ["x", "y"]', "no problems found"),
        ("{acme}\nhttps_port = 7443", "warning: front.https_port: .* by the front itself"),
    ],
)
@pytest.mark.slow
def test_cell_check_finds_what_would_fail_a_deployment(tmp_path: Path, lines: str, finding: str) -> None:
    file, acme = init(tmp_path, "--hosts", "a,b,c", *FRONT[:2]), 'acme_directory = "https://acme.test/dir"'
    issue(file.parent)
    file.with_name("site.key").rename(file.with_name("other.key"))
    issue(file.parent, names=["shop.test"])
    file.write_text(file.read_text().replace(acme, lines.format(acme=acme)))
    result = CliRunner().invoke(spare, ["cell", "check", "-c", str(file)])
    assert re.search(finding, result.output), result.output


def test_a_site_needs_a_name_that_fits_the_common_name_of_its_certificate(tmp_path: Path) -> None:
    file = init(tmp_path, "--hosts", "a,b,c", "--domain", f"{'a' * 60}.test")
    assert any("at most 64" in finding.message for finding in examine(file)[1].findings)


def test_a_trusted_proxy_cannot_add_lines_to_the_file_of_haproxy(tmp_path: Path) -> None:
    file = init(tmp_path, "--hosts", "a,b,c", *FRONT)
    text = file.read_text() if "\n[http]\n" in file.read_text() else f"{file.read_text()}\n[http]\n"
    file.write_text(text.replace("\n[http]\n", '\n[http]\ntrusted_proxies = ["fe80::1%a\\n  mode tcp"]\n'))
    assert ["the zone" in one.message for one in examine(file)[1].findings if one.severity == "error"] == [True]


def test_keepalived_runs_its_checks_as_the_user_of_its_unit(tmp_path: Path) -> None:
    config = load(init(tmp_path, "--hosts", "a,b,c", *FRONT))
    text = front_files.keepalived_file(config, Place("192.0.2.10", "eth0"), ["192.0.2.11"])
    packaging, user = Path(__file__).parents[5] / "packaging", front_files.KEEPALIVED_USER
    assert f"enable_script_security\n    script_user {user}\n" in text
    assert f"\nUser={user}\n" in (packaging / "systemd/spare-keepalived@.service").read_text()
    assert f"nologin {user}\n" in (packaging / "debian/postinst").read_text()


class Desk:
    """A workstation whose hosts only record what they are told."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.file = init(directory, "--hosts", "a,b,c", *FRONT)
        self.text = self.file.read_text() + "{}\n[gateway]\nenabled = false\n"
        (directory / "shop/keys").mkdir()
        ensure_keys(load(self.file), directory / "shop/keys")
        self.running: dict[str, set[str]] = {}
        self.down: set[str] = set()
        self.steps: list[str] = []
        self.revocations = 0
        self.holder, self.next_holder, self.lines = "a", "a", []
        self.is_taken = False
        monkeypatch.setattr(gateways, "run_gateway_tasks", self._run)
        monkeypatch.setattr(Certificates, "run", lambda *_: (False, None))
        monkeypatch.setattr("replica_manager.deploy.hosts.front.link_keys.distribute", self._distribute)

    def _distribute(self, _config: object) -> None:
        self.revocations += 1

    def _run(self, host: Host, layout: dict[str, Any], *_: object) -> tuple[bool, object]:
        if host.name in self.down:
            raise HostUnreachable("no route", "", [])
        units = self.running[host.name] = (self.running.get(host.name, set()) | set(layout["digests"])) - set(
            layout["unwanted"]
        )
        if layout["action"] != "survey":
            self.steps.append(f"{layout['action']} {host.name}{'+' * ('keepalived' in layout['digests'])}")
            if host.name == self.holder:
                self.holder = self.next_holder
        runs = {"runs_proxy": "gateway" in units, "runs_keepalived": "keepalived" in units}
        runs["sees_address"] = self.is_taken or bool(self.holder)
        return True, {"address": f"192.0.2.{ord(host.name)}", "holds_address": host.name == self.holder, **runs}

    def deploy(self, lines: str = "") -> list[str]:
        """Return the steps; `+` marks one that includes keepalived."""
        self.file.write_text(self.text.replace("{}", lines))
        self.steps.clear()
        self.gateways = gateways.Gateways(load(self.file), Request(str(self.file)), Options(), self.lines.append)
        self.gateways.deploy()
        return self.steps


@pytest.mark.slow
def test_the_holder_changes_last_and_a_new_host_joins_once_it_is_known(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    desk = Desk(tmp_path, monkeypatch)
    assert desk.deploy() == ["start a+", "start b+"]
    assert desk.deploy() == ["start b+", "start a+"]
    assert (desk.deploy('hosts = ["a", "x"]'), desk.revocations) == (["start x", "remove b", "start a+", "start x+"], 1)
    desk.down.add("x")
    with pytest.raises(HostUnreachable, match="front was left out"):
        desk.deploy('hosts = ["a", "x"]')
    assert desk.steps == ["start a+"]


@pytest.mark.slow
def test_the_new_holder_is_named_if_the_address_has_moved(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    desk = Desk(tmp_path, monkeypatch)
    desk.deploy()
    desk.next_holder = "b"
    desk.deploy()
    assert "; b holds " in desk.lines[-1]
    assert not desk.gateways.needs_attention


@pytest.mark.slow
def test_a_deployment_after_which_no_host_holds_the_address_is_no_success(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    desk = Desk(tmp_path, monkeypatch)
    desk.holder = ""
    desk.deploy()
    assert (desk.lines[-1].startswith("warning: no host holds"), desk.gateways.needs_attention) == (True, True)


@pytest.mark.slow
def test_the_address_of_another_machine_is_not_taken(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    desk = Desk(tmp_path, monkeypatch)
    desk.holder, desk.is_taken = "", True
    with pytest.raises(DeployError, match="a machine that is not a front host has"):
        desk.deploy()
    assert desk.steps == []


@pytest.mark.parametrize(
    ("address", "holder", "hosts", "state"),
    [
        ("192.0.2.200", "a", ("ready", "ready"), "serving"),
        ("192.0.2.200", "a", ("unknown", "unknown"), "serving"),
        ("192.0.2.200", "a", ("ready", "no answer"), "degraded"),
        ("192.0.2.200", "a", ("not ready", "no answer"), "not_serving"),
        ("192.0.2.200", "unknown", ("ready", "ready"), "not_serving"),
        ("192.0.2.200", None, ("ready", "ready"), "unknown"),
        ("", None, ("ready", "ready"), "serving"),
        ("", None, ("no answer", "no answer"), "unknown"),
    ],
)
def test_a_front_serves_only_if_its_address_and_its_hosts_answer(
    address: str, holder: str | None, hosts: tuple[str, str], state: str
) -> None:
    assert FrontStatus("", address, holder, dict(zip("ab", hosts, strict=True))).state == state


class Proxy(http.server.ThreadingHTTPServer):
    """Stands in for `spare proxy`. It answers with its name and the forwarded headers, or hangs up on `/drop`."""

    def __init__(self, name: str) -> None:
        self.is_healthy, self.dropped = True, 0
        proxy = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                if self.path == "/drop":
                    proxy.dropped += 1
                    return
                self.send_response(503 if self.path == "/healthz" and not proxy.is_healthy else 200)
                self.end_headers()
                claims = [value for key, value in self.headers.items() if "forward" in key.lower()]
                self.wfile.write(" ".join([name, *claims]).encode())

            def log_message(self, *_: object) -> None:
                pass

        super().__init__(("127.0.0.1", 0), Handler)
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()


@contextlib.contextmanager
def haproxy(file: Path, text: str, keys: Path) -> Iterator[None]:
    file.write_text(text)
    need("/usr/sbin/haproxy")
    command = ["/usr/sbin/haproxy", "-db", "-n", "100", "-f", str(file)]
    with subprocess.Popen(command, env={"CREDENTIALS_DIRECTORY": str(keys)}) as process:
        try:
            yield
        finally:
            process.kill()


@pytest.mark.slow
def test_haproxy_passes_requests_to_another_host_but_never_repeats_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (desk := Desk(tmp_path, monkeypatch)).deploy()
    config, directory, client = load(desk.file), desk.file.with_name("keys"), issue(tmp_path)
    assert (directory / PEER_KEY).stat().st_mode & 0o077 == 0
    (tmp_path / "site.pem").write_bytes((tmp_path / "site.crt").read_bytes() + (tmp_path / "site.key").read_bytes())
    lines, peer_port = HaproxyLines([], f"ssl crt {tmp_path}/site.pem", []), free_port()
    addresses, proxies = {"a": "127.0.0.1", "b": "127.0.0.2"}, {}
    (directory / "front-hosts.json").write_text('{"a": "127.0.0.1", "b": "127.0.0.2"}')
    front = replace(config.front, https_port=free_port(), http_port=free_port())

    def fetch(path: str, host: str = "shop.test", *, is_plain: bool = False) -> str:
        connection = http.client.HTTPSConnection("localhost", front.https_port, context=client)
        connection = http.client.HTTPConnection("127.0.0.1", front.http_port) if is_plain else connection
        forged = {"X-Forwarded-For": "203.0.113.9", "X_Forwarded_Host": "other.test", "Forwarded": "for=x"}
        with contextlib.closing(connection), contextlib.suppress(ConnectionError):
            connection.request("GET", path, headers={"Host": host, "Cookie": "x" * 30_000, **forged})
            with connection.getresponse() as reply:
                return f"{reply.status} {reply.getheader('Location') or reply.read().decode()}"
        return ""

    with contextlib.ExitStack() as stack:
        for name, address in reversed(addresses.items()):
            proxies[name] = stack.enter_context(Proxy(name))
            stack.callback(proxies[name].shutdown)
            own = Address("127.0.0.1", proxies[name].server_port)
            ports = Ports(own, own, Address("127.0.0.1", free_port()), peer_port)
            monkeypatch.setattr(Ports, "of", lambda _, ports=ports: ports)
            config = replace(config, front=replace(front, address=address))
            others = [one for one in addresses.values() if one != address]
            text = front_files.haproxy_file(config, name, Place(address), others, lines)
            stack.enter_context(haproxy(tmp_path / f"{name}.cfg", text, directory))
        assert until(lambda: fetch("/"), "HAProxy") == "200 a 127.0.0.1 https"
        for host in ("SHOP.test:80", "other.test"):
            assert fetch("/a?b", host, is_plain=True) == f"308 https://shop.test:{front.https_port}/a?b"
        assert (fetch("/drop")[:3], proxies["a"].dropped, proxies["b"].dropped) == ("502", 1, 0)

        proxies["a"].is_healthy = False
        until(lambda: fetch("/") == "200 b 127.0.0.1 https", "the other host")
        assert (fetch("/drop")[:3], proxies["a"].dropped, proxies["b"].dropped) == ("502", 1, 1)
        assert look_at_front(config).lines() == [
            f"front https://shop.test:{front.https_port}/  127.0.0.1 is held by a",
            "front hosts: a not ready, b ready",
        ]

        proxies["b"].is_healthy = False
        until(lambda: fetch(HEALTH_PATH, is_plain=True).startswith("503"), "the failed check")
        assert fetch("/") == "200 a 127.0.0.1 https"


@pytest.mark.slow
def test_haproxy_lets_both_sides_notice_the_end_of_a_stream(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    client, pem = issue(tmp_path), tmp_path / PEER_KEY
    pem.write_bytes((tmp_path / "site.crt").read_bytes() + (tmp_path / "site.key").read_bytes())
    client.set_alpn_protocols(["h2", "http/1.1"])
    config = config_in(tmp_path, address="127.0.0.1", https_port=free_port(), http_port=free_port())
    with contextlib.ExitStack() as stack:
        proxy = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        admin, vote = (Address("127.0.0.1", free_port()) for _ in range(2))
        monkeypatch.setattr(Ports, "of", lambda _: Ports(Address(*proxy.getsockname()), admin, vote, free_port()))
        text = front_files.haproxy_file(config, "a", Place("127.0.0.1"), [], HaproxyLines([], f"ssl crt {pem}", []))
        assert re.findall(r"timeout (server|tunnel) 24d", text) == ["server", "tunnel"]
        stack.enter_context(haproxy(tmp_path / "a.cfg", text, tmp_path))
        plain = stack.enter_context(socket.socket())
        until(lambda: plain.connect_ex(("127.0.0.1", config.front.https_port)) == 0, "HAProxy")
        with client.wrap_socket(plain, server_hostname="localhost") as browser:
            assert browser.selected_alpn_protocol() == "http/1.1"
            browser.sendall(b"GET /poll HTTP/1.1\r\nHost: shop.test\r\n\r\n")
            poll = stack.enter_context(proxy.accept()[0])
            assert poll.recv(65536).startswith(b"GET /poll ")
        with contextlib.suppress(ConnectionResetError):
            assert poll.recv(1) == b""
        for header, status in ((b"Content-Length: 4", b"200"), (b"Connection: close", b"502")):
            old = socket.create_connection(("127.0.0.1", config.front.https_port))
            with client.wrap_socket(old, server_hostname="localhost") as browser:
                browser.sendall(b"GET /export HTTP/1.0\r\nHost: shop.test\r\n\r\n")
                stack.enter_context(proxy.accept()[0]).sendall(b"HTTP/1.1 200 OK\r\n%b\r\n\r\nhalf" % header)
                assert browser.recv(65536).split()[1] == status
