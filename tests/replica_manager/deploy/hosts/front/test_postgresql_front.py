"""The front of a cell that serves PostgreSQL: what its hosts are given, and the files in a real HAProxy."""

import contextlib
import http.client
import socket
import subprocess
from pathlib import Path

import pytest

from agreement.identifiers import MemberId
from replica_manager.cli.proxy import _postgres_options, proxy
from replica_manager.config.changes import changed_keys
from replica_manager.config.loader import examine, load
from replica_manager.deploy.errors import DeployError
from replica_manager.deploy.hosts.cell_file import Host
from replica_manager.deploy.hosts.facts import Request
from replica_manager.deploy.hosts.front.certificates import HaproxyLines
from replica_manager.deploy.hosts.front.files import PEER_KEY, Place, Ports, haproxy_file
from replica_manager.deploy.hosts.front.gateways import Gateways
from replica_manager.deploy.hosts.front.installation import Front, site_url
from replica_manager.deploy.interface import Options
from replica_manager.deploy.machine.network import namespaces
from tests.replica_manager.deploy.hosts.front.sites import FRONT, Lab, config_in, get, init
from tests.replica_manager.intake.certificates import issue
from tests.waiting import until

ADDRESS = FRONT[-1]


@pytest.mark.parametrize("mode", ["spare", "pbft", "rebft"])
def test_the_proxy_gets_its_key_as_a_file_and_opens_no_port_for_http(tmp_path: Path, mode: str) -> None:
    hosts = ("a,b,c",) if mode == "spare" else ("a,b,c,d", "--front-hosts", "x,y")
    file = init(tmp_path, "--mode", mode, "--hosts", *hosts, *FRONT, service="postgresql")
    config, report = examine(file)
    assert (report.findings, site_url(config)) == ([], "postgresql://shop.test:5432/")
    arguments, files = Front(config, print, is_dry_run=True).proxy(Host.parse("x"), "/keys/{}".format)
    options = proxy.make_context("proxy", arguments).params
    assert (options["listen"], options["postgres_listen"]) == (None, "127.0.0.1:7480")
    assert options["tls_certificate"] == options["tls_key"] == Path("/run/spare-haproxy/shop/site.pem")
    assert files[options["postgres_key"].name] == (file.parent / "secrets/front_key").read_bytes().strip()


@pytest.mark.parametrize("mode", ["spare", "pbft", "rebft"])
def test_concurrent_writers_concern_the_proxy_and_no_member(tmp_path: Path, mode: str) -> None:
    hosts = ("a,b,c",) if mode == "spare" else ("a,b,c,d", "--front-hosts", "x,y")
    file = init(tmp_path, "--concurrent-writers", "--mode", mode, "--hosts", *hosts, *FRONT, service="postgresql")
    concurrent, report = examine(file)
    file.write_text(file.read_text().replace("concurrent_writers = true", "readers_keep_turn = true"))
    serial = load(file)
    assert report.findings == changed_keys(serial, concurrent, MemberId.server(0)) == []
    options = [_postgres_options(config, "127.0.0.1:6432", None, None) for config in (serial, concurrent)]
    assert [one and one.concurrent_writers for one in options] == [False, True]
    assert [one and one.readers_keep_turn for one in options] == [True, False]


@pytest.mark.parametrize(
    ("old", "new", "cause"),
    [(f'address = "{ADDRESS}"', "", "needs a floating address"), ("port = 5432", "port = 443", "also the port")],
)
def test_a_wrong_key_is_named(tmp_path: Path, old: str, new: str, cause: str) -> None:
    file = init(tmp_path, "--hosts", "a,b,c", *FRONT, service="postgresql")
    file.write_text(file.read_text().replace(old, new))
    assert [cause in one.message for one in examine(file)[1].findings] == [True]


def test_a_deployment_without_the_key_or_the_port_is_refused_before_it_begins(tmp_path: Path) -> None:
    file = init(tmp_path, "--hosts", "a,b,c", *FRONT, service="postgresql")
    (file.parent / "secrets/front_key").unlink()
    with pytest.raises(DeployError, match="front_key, which cannot be read"):
        Gateways(load(file), Request(str(file)), Options(), print).check()
    file.write_text(file.read_text().replace("postgresql_port = 5432", ""))
    with pytest.raises(DeployError, match="its front is one for HTTP"):
        Gateways(load(file), Request(str(file)), Options(), print).check()
    file.with_name("service.toml").unlink()
    Gateways(load(file), Request(str(file)), Options(), print).check()


@pytest.mark.netns
def test_haproxy_passes_no_http_and_ends_the_sessions_when_the_address_leaves(lab: Lab) -> None:
    config, tls = config_in(lab.directory, address=ADDRESS, postgresql_port=5432), issue(lab.directory)
    pem, file, keep = lab.directory / PEER_KEY, lab.directory / "haproxy.cfg", lab.stack.enter_context
    pem.write_bytes(b"".join((lab.directory / name).read_bytes() for name in ("site.crt", "site.key")))
    text = haproxy_file(config, "a", Place("127.0.0.1"), ["127.0.0.2"], HaproxyLines([], f"ssl crt {pem}", []))
    limits = [line.strip() for line in text.rpartition("\ndefaults")[2].splitlines() if " timeout " in line]
    assert (limits, "hard-stop-after" in text) == (["timeout connect 1s"], False)
    file.write_text(text.replace("option clitcpka", ""))  # keepalive would end the session too, but later
    subprocess.run([*lab.enter, "ip", "address", "add", ADDRESS, "dev", "lo"], check=True)
    listening = keep(namespaces.call_in(lab.name, lambda: socket.create_server(Ports.of(config).proxy)))
    command = ["env", f"CREDENTIALS_DIRECTORY={lab.directory}", "haproxy", "-db", "-n", "50", "-f", str(file)]
    lab.stack.callback(keep(subprocess.Popen([*lab.enter, *command])).kill)

    def attempt(port: int) -> socket.socket | None:
        with contextlib.suppress(ConnectionRefusedError):
            return keep(namespaces.call_in(lab.name, lambda: socket.create_connection((ADDRESS, port), 30)))
        return None

    def connect(port: int) -> socket.socket:
        return until(lambda: attempt(port), f"HAProxy on port {port}")  # It opens one port after the other.

    web = http.client.HTTPConnection("shop.test")
    for web.sock in (connect(80), keep(tls.wrap_socket(connect(443), server_hostname="localhost"))):
        assert get(web, "/sql/read")[0] == 404
    connect(5432).sendall(b"startup")
    listening.settimeout(30)
    session = keep(listening.accept()[0])
    session.settimeout(30)
    assert session.recv(100) == b"startup"
    subprocess.run([*lab.enter, "ip", "address", "delete", f"{ADDRESS}/32", "dev", "lo"], check=True)
    with contextlib.suppress(ConnectionResetError):
        assert session.recv(100) == b""
