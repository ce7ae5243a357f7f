"""`spare logs` in a one-machine cell, and the pause of `spare service upgrade` as real servers keep it."""

import json
import signal
import subprocess
import sys
from collections.abc import Callable

import pytest

from replica_manager.config.paths import CellPaths
from replica_manager.deploy import service_upgrade
from replica_manager.deploy.service_upgrade import Upgrade
from replica_manager.state.export import export_state
from tests.operations.live_cell import COMMAND, SERVICE, LiveCell

pytestmark = pytest.mark.slow
TALKS = r"""command = ["sh", "-c", 'printf "up \033[2J password=hunter2\n"; exec "$@"', "sh", """


@pytest.mark.long
def test_the_log_is_followed_and_can_be_read_after_the_cell_has_stopped(make_cell: Callable[..., LiveCell]) -> None:
    command = COMMAND.format(python=sys.executable, service=SERVICE)
    cell = make_cell(service_lines=command.replace("command = [", TALKS), crash_ms=30_000)
    follow = [sys.executable, "-m", "replica_manager", "logs", "-f", "-d", "s1.g2", "-c", str(cell.file)]
    with subprocess.Popen([*follow, "--source", "service"], stdout=subprocess.PIPE, text=True) as following:
        try:
            cell.ok("cell", "up")
            assert following.stdout.readline().endswith("  s1.g2    info     up \\x1b[2J password=[masked]\n")
        finally:
            following.send_signal(signal.SIGINT)
    assert following.returncode == 0
    cell.ok("cell", "down", "--yes")
    entries = json.loads(cell.ok("logs", "-o", "json", "--since", "1h"))["entries"]
    assert sorted(one["domain"] for one in entries if "password" in one["text"]) == ["s0.g1", "s0.g2", "s1.g1", "s1.g2"]
    assert sorted(one["member"] for one in entries if one["kind"] == "manager_stopping") == ["s0", "s1"]


@pytest.mark.long
@pytest.mark.parametrize("mode", ["spare", "rebft"])
def test_a_kept_pause_outlasts_a_restart_of_the_cell(make_cell: Callable[..., LiveCell], mode: str) -> None:
    cell = make_cell(mode=mode)
    cell.ok("cell", "up")
    cell.put_and_get()

    def export(pause_id: str) -> Upgrade:
        assert cell.is_silent(2)
        assert export_state(cell.config, cell.directory / "paused.state", print)["digest"]
        return Upgrade(pause_id, "", "", "", "", "")

    service_upgrade.begin(cell.config, export, print)
    assert all(CellPaths.of(cell.config).pause_mark(one.id).exists() for one in cell.config.server)
    for server in cell.config.server:
        former = cell.record(f"server {server.id}").identity
        cell.kill(f"server {server.id}", number=signal.SIGTERM)
        cell.wait("a new process", lambda: cell.record(f"server {server.id}").identity != former)  # noqa: B023
        cell.wait("the pause", lambda: "paused" in str(cell.ask(server.id).get("conditions")))  # noqa: B023
    assert (cell.is_silent(2), cell.spare("status")[0]) == (True, 4)
    assert service_upgrade.cancel(cell.config)
    assert cell.put_and_get(value=b"2").endswith(b"2")
