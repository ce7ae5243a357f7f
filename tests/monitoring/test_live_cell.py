"""The metrics, alert rules, dashboard queries and HAProxy example, against one real cell."""

import csv
import json
import re
import socket
import subprocess
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from prometheus_client.parser import text_string_to_metric_families

from replica_manager.admin.pki.proxies import ensure_proxy_key
from replica_manager.config.paths import key_directory
from replica_manager.deploy.last_writes import paused
from replica_manager.deploy.machine.cell import kill_and_wait, wait_until
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.intake.certificate_status import CertificateStatus, certificate_metrics
from replica_manager.intake.forwarding import _KEPT_OF_PROXY
from replica_manager.protocol.addresses import parse_address
from replica_manager.protocol.status import CleanDisk, Status
from replica_manager.proxy.gateway.metrics import GatewayMetrics
from replica_manager.server.control.metrics import new_registry, render
from tests.monitoring.shipped import MONITORING, alert_rules, panel_queries, promtool
from tests.replica_manager.proxy.web_cell import TIMEOUT_S, WebCell, spare_proxy, web_cell

pytestmark = pytest.mark.slow

HAPROXY = "/usr/sbin/haproxy"
MEMBERS = ("s0", "s1", "w0")
ROUNDS_MAX = 12
"""The rounds of scrapes that are replayed, 15 s apart: a recovery of three minutes."""


@pytest.fixture(scope="module")
def cell() -> Iterator[WebCell]:
    rest = "[timeouts]\ncrash_ms = 2000\n[drills]\nenabled = true\n[backup]\nrepository = 'backups'"
    rest += "\n[standby]\nlag_alarm_s = 3600"
    with web_cell(rest=rest, witness=f"admin_address = '127.0.0.1:{free_port()}'") as running:
        running.wait_until_whole()
        yield running


def fetch(address: str, target: str, method: str = "GET") -> tuple[int, str]:
    with closing(HTTPConnection(*parse_address(address), timeout=TIMEOUT_S)) as connection:
        connection.request(method, target)
        reply = connection.getresponse()
        return reply.status, reply.read().decode()


def scrape(cell: WebCell) -> dict[str, str]:
    """Return the text of each member's metrics."""
    addresses = [one.admin_address for one in cell.config.server] + [cell.config.witness[0].admin_address]
    return {member: fetch(address, "/metrics")[1] for member, address in zip(MEMBERS, addresses, strict=True)}


@pytest.fixture
def proxy_scrape(cell: WebCell) -> str:
    """Return the metrics of a proxy that has a key, and has refused one request."""
    key, status = ensure_proxy_key(key_directory(cell.config), cell.config.cell.name, "web"), f"127.0.0.1:{free_port()}"
    with spare_proxy(cell.file, "--link-key", str(key), "--metrics-listen", status, "--access-log", "json") as proxy:
        wait_until(lambda: fetch(status, "/healthz")[0] == 200, "the proxy is healthy")
        assert fetch(proxy.address.text, "/", "CONNECT")[0] == 501
        return fetch(status, "/metrics")[1]


def series_of(scrapes: dict[str, str]) -> dict[str, float]:
    """Return the samples as Prometheus stores them, with the labels of the scrape example."""
    found = {f'up{{job="spare",cell="shop",instance="{member}"}}': 1.0 for member in scrapes}
    for member, text in scrapes.items():
        for sample in (one for family in text_string_to_metric_families(text) for one in family.samples):
            labels = "".join(f",{name}={json.dumps(value)}" for name, value in sample.labels.items())
            found[f'{sample.name}{{cell="shop",instance="{member}"{labels}}}'] = sample.value
    return found


@pytest.mark.needs("promtool")
def test_promtool_accepts_the_metrics(cell: WebCell) -> None:
    scrapes = scrape(cell)
    assert promtool("check", "metrics", text=scrapes["s0"]) == (0, "")
    assert promtool("check", "metrics", text=scrapes["w0"]) == (0, "")
    assert 'spare_link_up{peer="s1"} 1.0' in scrapes["w0"]
    assert "\nspare_convictions_total 0.0\n" in scrapes["s0"]
    assert fetch(cell.config.witness[0].admin_address, "/healthz")[0] == 200


@pytest.mark.needs("promtool")
def test_a_real_recovery_fires_no_alert_and_gives_every_panel_its_data(
    cell: WebCell, proxy_scrape: str, tmp_path: Path
) -> None:
    assert promtool("check", "metrics", text=proxy_scrape) == (0, "")
    cell.call(0, "note_backup")
    cell.call(0, "scrub")
    wait_until(lambda: cell.call(0, "status")["last_scrub_s"], "the scrub ends")
    cell.call(0, "archive_pushed", timeline=0, through=0, age_s=0, has_gap=True)  # a gap in promtool's future
    cell.call(0, "follow_attach", history="1" * 64, name="shop-b")
    rounds = [series_of(scrape(cell))]

    def has_recovered() -> bool:
        """Send a request and scrape. The recovery has ended once the new domains are measured too."""
        is_over = all(one["last_recovery_s"] for one in cell.statuses()) and cell.is_whole()
        is_over = is_over and all(row["cpu_seconds"] for row in cell.rows().values() if row["role"] == "active")
        assert fetch(cell.addresses[0], "/token", "POST")[0] == 200
        rounds.append(series_of(scrape(cell)))
        return is_over

    cell.call(0, "recover", kind="resilient")
    wait_until(has_recovered, "the recovery ends")
    answered, last = len(rounds) - 1, series_of(scrape(cell))
    assert last['spare_client_requests_total{cell="shop",instance="s0",outcome="answered"}'] == answered
    assert last['spare_request_duration_seconds_count{cell="shop",instance="s0"}'] == answered
    assert last['spare_recoveries_ended_total{cell="shop",instance="s1",outcome="complete"}'] == 1
    large = Status.of(server=0, clean_disks=[CleanDisk(0, 60, 600, False, False)])  # This cell is too small for them.
    of_large = series_of({"s0": render(new_registry(lambda: large)).decode()})
    for one in (*rounds, last):
        one |= series_of({"proxy": proxy_scrape}) | {name: n for name, n in of_large.items() if "clean_disk" in name}
    used = re.findall(r"\bspare_\w+", " ".join([*panel_queries(), *(rule["expr"] for rule in alert_rules())]))
    of_https = {sample.name for family in certificate_metrics(CertificateStatus(0, 1)) for sample in family.samples}
    used = [name for name in used if name not in of_https]  # test_front_door_cell.py scrapes a cell that has them
    of_gateways = {sample.name for family in GatewayMetrics().registry.collect() for sample in family.samples}
    overdue = Status.of(server=0, is_window_overdue=True)  # Only servers that may lie know host recovery.
    shown = {*last, *series_of({"s0": render(new_registry(lambda: overdue)).decode()})}
    assert set(used) - {name.partition("{")[0] for name in shown} - of_gateways <= {"spare_last_alarm_age_seconds"}

    replayed = [*rounds[:: len(rounds) // ROUNDS_MAX + 1], rounds[-1], last]
    # Two panels show only what is wrong, hence `> 0`. Without it they must have data too.
    panels = [f"absent({query.removesuffix(' > 0')})" for query in panel_queries()]
    checks = [{"expr": query, "eval_time": f"{15 * (len(replayed) - 1)}s"} for query in panels]
    checks.append({"expr": 'count_over_time(ALERTS{alertstate="firing"}[20m])', "eval_time": "20m"})
    case = {"interval": "15s", "input_series": input_series(replayed), "promql_expr_test": checks}
    file = tmp_path / "replay.yml"
    file.write_text(json.dumps({"rule_files": [str(MONITORING / "rules.yml")], "tests": [case]}))
    code, output = promtool("test", "rules", file)
    assert code == 0, output


def input_series(rounds: list[dict[str, float]]) -> list[dict[str, str]]:
    """Return the rounds as promtool's input, with the last one repeated for 20 minutes."""
    values: dict[str, list[str]] = defaultdict(list)
    for name in rounds[-1]:
        for one in rounds:
            # How full this machine's disk is says nothing about the cell.
            value = one.get(name.replace("spare_disk_free_bytes", "spare_disk_size_bytes"))
            values[name].append("_" if value is None else f"{value:f}")
    series = {name: " ".join(texts) + "x80" for name, texts in values.items()}
    for name, reading_s in rounds[-1].items():
        # promtool's clock starts at 0; keep the difference to it.
        if name.startswith(("spare_clock_timestamp_seconds", "spare_archive_pushed_timestamp_seconds")):
            series[name] = f"{reading_s - time.time():f}+15x{len(rounds) + 80}"
    return [{"series": name, "values": text} for name, text in series.items()]


class Haproxy:
    """A running HAProxy with the example's configuration."""

    def __init__(self, directory: Path) -> None:
        self.address, self.socket = f"127.0.0.1:{free_port()}", directory / "admin.sock"

    def await_servers(self, *wanted: str) -> None:
        """Wait until the health checks of s0 and s1 have these results."""
        wait_until(lambda: self._states() == wanted, f"HAProxy finds the servers {wanted}", TIMEOUT_S)

    def _states(self) -> tuple[str, ...]:
        with socket.socket(socket.AF_UNIX) as connection:
            if connection.connect_ex(str(self.socket)):
                return ()
            connection.sendall(b"show stat\n")
            with connection.makefile() as lines:
                rows = {row["svname"]: row for row in csv.DictReader(lines)}
        return tuple(f"{rows[name]['status']} {rows[name]['check_status']}" for name in ("s0", "s1"))


@contextmanager
def haproxy_before(directory: Path, servers: list[tuple[str, str]]) -> Iterator[Haproxy]:
    """Run the example with faster checks, and with the public and admin address of each server."""
    haproxy, text = Haproxy(directory), (MONITORING / "haproxy.cfg").read_text()
    changes = {"/run/haproxy/admin.sock": str(haproxy.socket), "bind :80": f"bind {haproxy.address}"}
    changes["inter 1s"] = "inter 100ms"
    for number, (public, admin_address) in enumerate(servers):
        host, admin = f"192.0.2.{10 + number}", parse_address(admin_address)
        changes |= {f"{host}:7700": public, f"{host} port 7300": f"{admin.host} port {admin.port}"}
    for old, new in changes.items():
        assert old in text
        text = text.replace(old, new)
    assert "192.0.2." not in text
    file = directory / "haproxy.cfg"
    file.write_text(text)
    with subprocess.Popen([HAPROXY, "-db", "-f", str(file)]) as process:
        try:
            yield haproxy
        finally:
            process.terminate()


class HeaderEcho(BaseHTTPRequestHandler):
    """Replies with the header lines of the request."""

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write("\n".join(f"{name}: {value}" for name, value in self.headers.items()).encode())


@pytest.mark.needs(HAPROXY)
def test_haproxy_passes_no_forwarded_header_of_a_client(tmp_path: Path) -> None:
    """The cell keeps some headers of a trusted proxy, and takes the address and the scheme from others."""
    names = [name.decode() for name in _KEPT_OF_PROXY]
    names += ["X-Forwarded-For", "X-FORWARDED-PROTO", "X_Forwarded_Host", "Forwarded", "X-Real-IP", "True-Client-IP"]
    with ThreadingHTTPServer(("127.0.0.1", 0), HeaderEcho) as echo:
        threading.Thread(target=echo.serve_forever, daemon=True).start()
        address = f"127.0.0.1:{echo.server_port}"
        with haproxy_before(tmp_path, [(address, address)] * 2) as haproxy:
            haproxy.await_servers("UP L7OK", "UP L7OK")
            with closing(HTTPConnection(*parse_address(haproxy.address), timeout=TIMEOUT_S)) as connection:
                connection.request("GET", "/", headers={"Host": "shop", **dict.fromkeys(names, "forged")})
                lines = connection.getresponse().read().decode().lower().splitlines()
        echo.shutdown()
    expected = {"host: shop", "accept-encoding: identity", "x-forwarded-for: 127.0.0.1", "x-forwarded-proto: http"}
    assert set(lines) == expected


@pytest.mark.long
@pytest.mark.needs(HAPROXY)
def test_haproxy_follows_a_server_that_dies_and_returns(cell: WebCell) -> None:
    sent: list[str] = []

    def post(count: int) -> None:
        for _ in range(count):
            sent.append(f"via-haproxy-{len(sent)}")
            assert fetch(haproxy.address, f"/{sent[-1]}", "POST")[0] == 200

    servers = [(one.public_address, one.admin_address) for one in cell.config.server]
    with haproxy_before(cell.file.parent, servers) as haproxy:
        haproxy.await_servers("UP L7OK", "UP L7OK")
        with paused(cell.config):
            haproxy.await_servers("DOWN L7STS", "DOWN L7STS")
        post(4)
        haproxy.await_servers("UP L7OK", "UP L7OK")
        kill_and_wait([cell.manager_process(1)])
        post(4)
        haproxy.await_servers("UP L7OK", "DOWN L4CON")
        assert 'spare_link_up{peer="s1"} 0.0' in fetch(cell.config.witness[0].admin_address, "/metrics")[1]
        cell.start_member("server", 1)
        haproxy.await_servers("UP L7OK", "UP L7OK")
        before = cell.status(1)["requests"]["answered"]
        post(4)
        assert cell.status(1)["requests"]["answered"] > before
        assert [one for one in fetch(haproxy.address, "/")[1].split() if one.startswith("via-")] == sent
