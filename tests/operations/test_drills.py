"""`spare drill` on real cells of child processes."""

import http.client
import json
import os
import subprocess
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest

from replica_manager.admin.control_client import ControlClient
from replica_manager.admin.disputes.collection import read_dispute
from replica_manager.admin.drills import DrillReport, plan_drill, run_drill
from replica_manager.admin.pki.operators import add_operator
from replica_manager.deploy.machine.cell import LocalCell, kill_and_wait, wait_until, write_config
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.drills import DrillKind
from replica_manager.records.events.alarms import alarm_of
from tests.operations.command_line import run_forked
from tests.operations.live_cell import COMMAND_S, UNSUPERVISED, LiveCell, live_cell
from tests.replica_manager.hosts_cell import S1, running_hosts_cell
from tests.replica_manager.proxy.web_cell import TIMEOUT_S, WebCell, web_cell

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PAGE = b"<html><body><h1>Teapot</h1><p>$12.50</p></body></html>"
ENABLED = "[drills]\nenabled = true\n"
SHOP = "tests.replica_manager.proxy.http.upload_service"


@contextmanager
def _shop(rest: str = "") -> Iterator[WebCell]:
    with web_cell(service=SHOP, rest=f"{rest}\n{ENABLED}[timeouts]\ncrash_ms = 30_000\n") as cell:
        _ask(cell, 0, "PUT", PAGE)
        yield cell


@pytest.fixture(scope="module")
def shared_shop() -> Iterator[WebCell]:
    with _shop() as cell:
        yield cell


@pytest.fixture
def shop(shared_shop: WebCell) -> WebCell:
    """A strict cell that serves `PAGE`, with full redundancy and no drill."""
    wait_until(lambda: _is_ready(shared_shop), "the cell accepts a drill")
    return shared_shop


@pytest.fixture(scope="module")
def shared_framed() -> Iterator[LiveCell]:
    with live_cell(cell=UNSUPERVISED, rest=ENABLED, crash_ms=30_000) as cell:
        cell.up()
        yield cell


@pytest.fixture
def framed(shared_framed: LiveCell) -> LiveCell:
    """A cell for whose protocol no probe is known, with full redundancy and no drill."""
    wait_until(lambda: _is_ready(shared_framed), "the cell accepts a drill")
    return shared_framed


def _is_ready(cell: LocalCell) -> bool:
    try:
        return bool(plan_drill(cell.config, "crash"))
    except RequestRefused:
        return False


def _ask(cell: WebCell, server: int, method: str = "GET", body: bytes | None = None, path: str = "/") -> bytes:
    connection = http.client.HTTPConnection(*cell.http_address(server), timeout=TIMEOUT_S)
    try:
        connection.request(method, path, body)
        return connection.getresponse().read()
    finally:
        connection.close()


@contextmanager
def _readers(cell: WebCell) -> Iterator[list[bytes]]:
    """Read the page from both servers in turn during the block, and yield the list of the replies."""
    pages: list[bytes] = []
    stop = threading.Event()

    def read() -> None:
        while not stop.wait(0.01):
            pages.append(_ask(cell, len(pages) % 2))

    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(read)
        try:
            yield pages
        finally:
            stop.set()
        reading.result()


def _spare(cell: LocalCell, *words: str) -> subprocess.CompletedProcess[str]:
    result = run_forked([*words, "-c", str(cell.file)], dict(os.environ), COMMAND_S)
    return subprocess.CompletedProcess(words, *result)


def _latest(cell: LocalCell, server: int) -> dict[str, Any]:
    return dict(cell.status(server)["drills"]["latest"])


@contextmanager
def _begun(cell: LocalCell, kind: DrillKind, wait_s: float = 600.0) -> Iterator[str]:
    """Begin a drill on server 1's active domain as the command does, yield the domain, and then disconnect."""
    order = msgspec.structs.asdict(plan_drill(cell.config, kind, wait_s=wait_s))
    with ExitStack() as stack:
        for server in cell.servers:
            next(stack.enter_context(ControlClient(cell.paths.control_socket(server))).stream("drill", **order))
        for server in cell.servers:
            cell.call(server, "drill_begin", **order)
        yield order["domain"]


def _await_end(cell: LocalCell) -> dict[str, Any]:
    wait_until(lambda: _latest(cell, 1)["outcome"], "the drill ends")
    return _latest(cell, 1)


def test_a_lie_is_outvoted_and_recorded_as_a_drill(shop: WebCell) -> None:
    liar, newest = shop.domain(1, "active"), shop.newest_events()
    with _readers(shop) as pages:
        done = _spare(shop, "drill", "lie", "--yes", "-o", "json")
    assert done.returncode == 0, done.stdout + done.stderr
    assert set(pages) == {PAGE}

    report = json.loads(done.stdout)
    assert (report["domain"], report["is_masked"], report["problems"]) == (liar, True, [])
    assert report["verdict"] == f"convicted: its vote on {report['sequence']} differs"
    assert 0 <= report["detected_ms"] <= report["isolated_ms"] <= report["restored_ms"]
    clients = report["clients"]
    assert 0 < clients["answered"] - clients["probes"] <= len(pages)
    assert clients["slowest_ms"] > 0
    assert clients["normal_ms"] > 0

    dispute = read_dispute(shop.config, report["sequence"])
    assert dispute is not None
    assert [(one.verdict, "$92.50" in str(one.reply)) for one in dispute.results] == [
        ("agreed", False),
        ("outvoted", True),
    ]
    alarms = [one for one in shop.events_since(newest) if alarm_of(one["kind"], one["data"]) == "domain_convicted"]
    assert [(one["data"]["drill"], one["text"][:7]) for one in alarms] == [(report["id"], "drill: ")] * 2
    assert all(liar in shop.status(server)["drills"]["domains"] for server in shop.servers)
    history = _spare(shop, "history", "-o", "json").stdout
    assert f"drill {report['id']}: an operator makes it lie" in history
    assert f"drill {report['id']}: restored" in history


@pytest.mark.long
def test_a_hang_in_an_idle_cell_is_found_by_probes(shop: WebCell) -> None:
    frozen = shop.domain(0, "active")
    report = run_drill(shop.config, "hang", frozen)
    assert report.problems == []
    assert "no vote on" in report.verdict
    assert report.clients.answered >= report.clients.probes > 0
    assert shop.rows()[frozen]["role"] == "retired"


def test_of_two_drills_on_different_servers_one_proceeds(shop: WebCell) -> None:
    domains, newest = [shop.domain(0, "passive"), shop.domain(1, "active")], shop.newest_events()

    def attempt(domain: str) -> DrillReport | RequestRefused:
        try:
            return run_drill(shop.config, "crash", domain)
        except RequestRefused as error:
            return error

    with _readers(shop), ThreadPoolExecutor(2) as pool:
        results = list(pool.map(attempt, domains))
    (report,) = (one for one in results if isinstance(one, DrillReport))
    (refusal,) = (one for one in results if isinstance(one, RequestRefused))
    assert report.problems == []
    assert "another drill is in progress" in str(refusal)
    assert [one["data"]["domain"] for one in shop.events_since(newest, ["domain_gone"])] == [report.domain]


def test_a_drill_cannot_begin_once_its_reservation_was_lost(shop: WebCell) -> None:
    order = msgspec.structs.asdict(plan_drill(shop.config, "crash"))
    with pytest.raises(RequestRefused, match="not reserved"):
        shop.call(1, "drill_begin", **order)
    with ControlClient(shop.paths.control_socket(1)) as client:
        next(client.stream("drill", **order))
    assert _await_end(shop)["outcome"] == "cancelled"
    with pytest.raises(RequestRefused, match="disconnected"):
        shop.call(1, "drill_begin", **order)
    assert shop.rows()[order["domain"]]["role"] == "active"


def test_unsuitable_orders_are_refused(shop: WebCell, tmp_path: Path) -> None:
    with pytest.raises(RequestRefused, match="is passive"):
        plan_drill(shop.config, "lie", shop.domain(0, "passive"))
    with pytest.raises(RequestRefused, match="no running domain"):
        plan_drill(shop.config, "crash", "s7.g1")
    with pytest.raises(RequestRefused, match="kind"):
        shop.call(0, "drill_check", id="0" * 8, kind="flood", domain="s0.g1")
    with pytest.raises(RequestRefused, match="not enabled"):
        plan_drill(write_config(tmp_path / "off.toml", shop.file.read_text().replace(ENABLED, "")), "lie")


def test_nothing_fails_in_a_dry_run_or_without_confirmation(shop: WebCell) -> None:
    newest = shop.newest_events()
    assert f"would kill {shop.domain(1, 'active')}" in _spare(shop, "drill", "crash", "--dry-run").stdout
    unconfirmed = _spare(shop, "drill", "crash")
    assert (unconfirmed.returncode, "--yes" in unconfirmed.stderr) == (2, True)
    assert shop.events_since(newest, ["drill_began"]) == []


@pytest.mark.long
def test_an_armed_lie_is_disarmed_by_timeout_disconnection_or_a_real_fault(framed: LiveCell) -> None:
    newest = framed.newest_events()
    with _begun(framed, "lie", wait_s=0.1):
        assert "no suitable request" in _await_end(framed)["disturbance"]
    framed.put_and_get()
    wait_until(lambda: _is_ready(framed), "the cell accepts a drill")

    with _begun(framed, "lie"):
        pass
    assert "disconnected" in _await_end(framed)["disturbance"]
    framed.put_and_get()
    wait_until(lambda: _is_ready(framed), "the cell accepts a drill")

    with _begun(framed, "lie"):
        kill_and_wait([framed.domain_process(framed.domain(0, "active"))])
        assert _await_end(framed)["outcome"] == "cancelled"
        framed.put_and_get()
    assert framed.events_since(newest, ["drill_injected", "vote_diverged"]) == []
    assert ["drill" in one["data"] for one in framed.events_since(newest, ["domain_gone"])] == [False]
    assert not any("drill" in one["data"] for one in framed.events_since(newest, ["role_changed"]))


@pytest.mark.long
def test_a_frozen_domain_runs_again_when_the_command_disconnects(framed: LiveCell) -> None:
    with _begun(framed, "hang") as domain:
        wait_until(lambda: framed.rows()[domain]["hypervisor_state"] == "suspended", "the domain is frozen")
        with pytest.raises(RequestRefused, match="another drill"):
            plan_drill(framed.config, "crash")
    assert _await_end(framed)["outcome"] == "cancelled"
    wait_until(lambda: framed.rows()[domain]["hypervisor_state"] == "running", "the domain runs")
    assert framed.rows()[domain]["role"] == "active"


@pytest.mark.long
def test_an_idle_cell_without_a_probe_needs_traffic_except_for_a_crash(framed: LiveCell) -> None:
    with pytest.raises(RequestRefused, match="none was answered within 1 s"):
        run_drill(framed.config, "lie", wait_s=1)
    wait_until(lambda: _is_ready(framed), "the cell accepts a drill")
    assert "sent no request" in framed.ok("drill", "crash", framed.domain(0, "passive"), "--yes")


@pytest.mark.long
def test_a_cell_without_its_witness_refuses(framed: LiveCell) -> None:
    framed.kill("witness 0")
    wait_until(lambda: not _is_ready(framed), "the witness is missed")
    code, _, error = framed.spare("drill", "crash", "--yes")
    framed.start_member("witness", 0)
    assert code == 1
    assert "a drill needs full redundancy, but witness 0" in error


@pytest.mark.long
def test_a_best_effort_cell_replaces_liars_despite_its_rate_limit() -> None:
    with _shop('determinism = "best-effort"') as cell, _readers(cell) as pages:
        wait_until(lambda: _is_ready(cell), "the cell accepts a drill")
        first, second = run_drill(cell.config, "lie"), run_drill(cell.config, "lie")
        disputes = cell.events("request_disputed")
    assert set(pages) == {PAGE}
    assert (first.problems, second.problems) == ([], [])
    assert first.verdict == second.verdict == "its results differ from the agreed ones"
    assert [any("dissent_interval_s" in note for note in one.notes) for one in (first, second)] == [False, True]
    assert {one["data"].get("drill") for one in disputes} == {first.id, second.id}


@pytest.mark.long
def test_a_drill_does_not_wait_for_the_rate_limit_of_another_dissenter() -> None:
    with _shop('determinism = "best-effort"') as cell, _readers(cell):
        wait_until(lambda: _is_ready(cell), "the cell accepts a drill")
        other = cell.domain(0, "active")
        path = f"/is/{cell.domain_process(other).pid}"
        with _begun(cell, "lie"):
            wait_until(lambda: _latest(cell, 1)["verdict"], "the liar is identified")
            _ask(cell, 0, path=path)
            state = _await_end(cell)
    assert (state["outcome"], state["disturbance"]) == ("restored", f"{other} was outvoted and awaits its replacement")


@pytest.mark.long
@pytest.mark.parametrize("kind", ["hang", "crash"])
def test_a_best_effort_cell_masks(kind: DrillKind) -> None:
    with _shop('determinism = "best-effort"\n[updates]\napplied_timeout_ms = 5000') as cell, _readers(cell):
        wait_until(lambda: _is_ready(cell), "the cell accepts a drill")
        assert run_drill(cell.config, kind).problems == []


@pytest.mark.long
def test_a_cell_that_repairs_only_in_recoveries_gets_one(make_cell: Callable[..., LiveCell]) -> None:
    cell = make_cell(cell='repair = "next-recovery"', rest=ENABLED, crash_ms=30_000)
    cell.up()
    wait_until(lambda: _is_ready(cell), "the cell accepts a drill")
    report = run_drill(cell.config, "crash")
    assert report.problems == []
    assert report.notes == ['the drill started a recovery, since repair = "next-recovery"']


@pytest.mark.long
def test_a_real_fault_ends_a_freeze(framed: LiveCell) -> None:
    with _begun(framed, "hang") as domain:
        kill_and_wait([framed.domain_process(passive := framed.domain(0, "passive"))])
        state = _await_end(framed)
    assert (state["outcome"], f"{passive} was retired" in state["disturbance"]) == ("cancelled", True)
    framed.put_and_get()
    assert framed.rows()[domain]["role"] == "active"


@pytest.mark.long
def test_from_a_workstation_only_an_admin_can_drill() -> None:
    with running_hosts_cell(ENABLED) as cell:
        viewer = add_operator(cell.keys, cell.config.cell.name, "visitor", "viewer")
        assert cell.spare("drill", "crash", "--dry-run", SPARE_OPERATOR=str(viewer)).returncode == 0
        assert cell.spare("drill", "crash", "--yes", SPARE_OPERATOR=str(viewer)).returncode == 1
        assert cell.call(S1, "status")["drills"]["latest"] is None
        done = cell.spare("drill", "crash", "--yes")
    assert (done.returncode, "the crash was masked" in done.stdout) == (0, True), done.stderr
