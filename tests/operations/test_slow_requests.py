"""A slow request runs once in each replica, and a cell that it blocks says so. Real cells and proxies in every mode."""

import json
import sys
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from replica_manager.admin.operations import take_checkpoint
from replica_manager.protocol.addresses import Address, parse_address
from tests.operations.live_cell import GATED, REPOSITORY, TIMEOUT_S, UNSUPERVISED, LiveCell
from tests.replica_manager.proxy.web_cell import fetch, spare_proxy

pytestmark = pytest.mark.slow


def start(
    make_cell: Callable[..., LiveCell], tmp_path: Path, mode: str, slow_ms: int, lanes: int = 4
) -> tuple[LiveCell, list[str]]:
    """Return a running cell, and the options for its proxy."""
    module = "tests.operations.slow_service"
    lines = GATED.format(root=REPOSITORY, python=sys.executable, module=module, gates=tmp_path, unordered="true")
    lines = lines.replace("lanes = 4", f"lanes = {lanes}")
    cell = make_cell(
        cell=UNSUPERVISED,
        service_lines=f'{lines}listen = "http"\nrequest_timeout_s = 600\n',
        rest=f"stall_start_ms = 3000\nslow_request_ms = {slow_ms}",
        crash_ms=60_000,
        mode=mode,
        is_http=True,
        byzantine={"clients": ["proxy", "web"]},
    )
    cell.ok("cell", "up")
    return cell, ["--state-dir", str(cell.directory), *([] if mode == "spare" else ["--client", "web"])]


def wait_for_reads(cell: LiveCell, proxy: Address) -> None:
    def is_reading() -> bool:
        fetch(proxy, "/")
        return any(cell.ask(server)["reads"]["answered"] for server in cell.servers)

    cell.wait("unordered reads", is_reading)


@pytest.mark.long
@pytest.mark.parametrize(
    ("mode", "methods", "slow_ms"),
    [
        ("spare", ["GET"], 3000),
        # These outlast every timeout after which a client sends a request again or hangs up.
        *((mode, ["GET", "POST"], 13_000) for mode in ("spare", "pbft", "rebft")),
    ],
)
def test_a_slow_request_runs_once_and_is_named(
    make_cell: Callable[..., LiveCell], tmp_path: Path, mode: str, methods: list[str], slow_ms: int
) -> None:
    cell, options = start(make_cell, tmp_path, mode, slow_ms, lanes=1)  # With more, a slow read blocks no reader.

    def reporting(state: str, name: str) -> list[int]:
        answers = {server: cell.ask(server) for server in cell.servers}
        return [
            server for server, one in answers.items() if one.get("state") == state and name in str(one["conditions"])
        ]

    with ThreadPoolExecutor() as pool, spare_proxy(cell.file, *options) as proxy:
        wait_for_reads(cell, proxy.address)
        for method in methods:
            name = f"{method} /slow/{method}?key=*"
            slow = pool.submit(fetch, proxy.address, f"/slow/{method}?key=hush", method)
            if method == "GET":
                cell.wait("the slow read's name", lambda name=name: len(reporting("degraded", name)) >= 2)
            cell.wait("its start", (tmp_path / f"{method}.runs").exists)
            write = pool.submit(fetch, proxy.address, "/", "POST")
            cell.wait("an alarm", lambda name=name: name in str(cell.events("not_serving")))
            cell.wait("the cell's verdict", lambda: cell.spare_status()["state"] == "not_serving")
            server = reporting("not_serving", name)[0]
            assert cell.ask(server)["takes_commands"]
            admin = parse_address(cell.config.server[server].admin_address)
            code, health = fetch(admin, "/healthz")
            assert (code, name in health) == (503, True)
            assert 'spare_conditions{kind="requests_stalled"} 1.0' in fetch(admin, "/metrics")[1]
            assert "hush" not in health + json.dumps(cell.ask(server)) + str(cell.events("not_serving"))

            (tmp_path / f"{method}.gate").touch()
            assert slow.result() == write.result() == (200, "done")
            cell.wait_whole()
            assert set(Counter((tmp_path / f"{method}.runs").read_text().split()).values()) == {1}


@pytest.mark.long
@pytest.mark.parametrize("mode", ["spare", "pbft", "rebft"])
def test_reads_pass_a_write_behind_a_slow_read(make_cell: Callable[..., LiveCell], tmp_path: Path, mode: str) -> None:
    cell, options = start(make_cell, tmp_path, mode, 3000)
    with ThreadPoolExecutor() as pool, spare_proxy(cell.file, *options) as proxy:
        wait_for_reads(cell, proxy.address)
        slow = pool.submit(fetch, proxy.address, "/slow/page")
        cell.wait("its start", (tmp_path / "page.runs").exists)
        with closing(HTTPConnection(*proxy.address, timeout=TIMEOUT_S)) as writer:
            writer.request("POST", "/")
            cell.wait("its name", lambda: "/slow/page" in str([cell.ask(one)["conditions"] for one in cell.servers]))
            assert {fetch(proxy.address, "/") for _ in range(20)} == {(200, "done")}
            assert not slow.done()
            (tmp_path / "page.gate").touch()
            assert (slow.result(), writer.getresponse().read()) == ((200, "done"), b"done")


@pytest.mark.long
@pytest.mark.parametrize("mode", ["spare", "pbft", "rebft"])
def test_writes_and_a_checkpoint_pass_a_detached_read(
    make_cell: Callable[..., LiveCell], tmp_path: Path, mode: str
) -> None:
    cell, options = start(make_cell, tmp_path, mode, 3000)
    with ThreadPoolExecutor() as pool, spare_proxy(cell.file, *options) as proxy:
        wait_for_reads(cell, proxy.address)
        slow = pool.submit(fetch, proxy.address, "/slow/detached?" + "x" * 8150)  # The request exceeds 8 KiB.
        cell.wait("a detached read", lambda: sum(cell.ask(one)["reads"]["detached"] for one in cell.servers) >= 2)
        assert {fetch(proxy.address, "/", method) for method in ["POST", "GET"] * 50} == {(200, "done")}
        take_checkpoint(cell.config, TIMEOUT_S)
        assert not slow.done()
        assert "unordered read" not in str([cell.ask(server)["conditions"] for server in cell.servers])
        (tmp_path / "detached.gate").touch()
        assert slow.result() == (200, "done")
    assert set(Counter((tmp_path / "detached.runs").read_text().split()).values()) == {1}
