"""Commands that change a cell: their plans, the choice of a server, their output and their exit codes."""

import json
import socket
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from replica_manager.cli import commands as orders
from replica_manager.deploy.machine import membership
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.records.processes import ProcessRecords
from tests.replica_manager.conftest import LoopThread
from tests.replica_manager.fake_cell import FakeCell

ORDERS = [
    (("resolve", "41", "--skip"), ("resolve", {"sequence": 41, "action": "skip"})),
    (("resolve", "41", "--retry"), ("resolve", {"sequence": 41, "action": "retry"})),
    (("activate", "s1.g2"), ("activate", {"domain": "s1.g2"})),
    (("retire", "s1.g2", "--reason", "old"), ("retire", {"domain": "s1.g2", "reason": "old"})),
]


@pytest.fixture
def cell(tmp_path: Path, loop_thread: LoopThread) -> Iterator[FakeCell]:
    """A cell of two fake servers that serve."""
    it = FakeCell(tmp_path, loop_thread)
    yield it
    it.close()


@pytest.mark.parametrize(("words", "ordered"), ORDERS)
def test_a_command_goes_to_one_server_that_serves(
    cell: FakeCell, words: tuple[str, ...], ordered: tuple[str, dict[str, object]]
) -> None:
    """A starting server refuses, so the next one is asked."""
    cell.servers[0].refusal = RequestRefused("not_ready", "this server is learning")
    result = cell.run(*words, "--yes")
    assert result.exit_code == 0, result.output
    assert cell.servers[1].orders == [ordered]
    document = json.loads(cell.run(*words, "--yes", "-o", "json").stdout)
    assert document == {"schema": 1, **ordered[1]}


@pytest.mark.parametrize(("words", "_ordered"), [*ORDERS, (("server", "leave", "1"), None)])
def test_a_dry_run_shows_the_plan_and_sends_nothing(cell: FakeCell, words: tuple[str, ...], _ordered: object) -> None:
    result = cell.run(*words, "--dry-run")
    assert result.exit_code == 0
    assert result.stdout.startswith("would ")
    assert all(server.orders == [] for server in cell.servers)


@pytest.mark.parametrize("words", [("resolve", "41", "--skip"), ("retire", "s1.g2"), ("server", "leave", "1")])
def test_a_destructive_command_without_a_terminal_needs_yes(cell: FakeCell, words: tuple[str, ...]) -> None:
    result = cell.run(*words)
    assert result.exit_code == 2
    assert "--yes" in result.stderr
    assert all(server.orders == [] for server in cell.servers)


def test_a_command_without_effect_says_why(cell: FakeCell) -> None:
    for server in cell.servers:
        server.refusal = RequestRefused("no_effect", "sequence 41 stays as it is: it is stable", "see spare explain")
    result = cell.run("resolve", "41", "--skip", "--yes")
    assert result.exit_code == 1
    assert result.stderr == "error: sequence 41 stays as it is: it is stable\nhint: see spare explain\n"


def test_several_requests_are_resolved_in_descending_order(cell: FakeCell) -> None:
    """While the first one blocks execution, no domain reaches a later one."""
    result = cell.run("resolve", "41", "--through", "43", "--skip", "--yes", "-o", "json")
    assert [parameters["sequence"] for _, parameters in cell.servers[0].orders] == [43, 42, 41]
    document = json.loads(result.stdout)
    assert document == {"schema": 1, "sequence": 41, "through": 43, "action": "skip", "resolved": [41, 42, 43]}


def test_resolve_fails_for_a_reversed_range_or_one_without_an_open_request(cell: FakeCell) -> None:
    for server in cell.servers:
        server.refusal = RequestRefused("no_effect", "sequence 41 stays as it is: it is not open", "see spare explain")
    result = cell.run("resolve", "41", "--through", "43", "--skip", "--yes")
    assert result.exit_code == 1
    assert "it is not open" in result.stderr
    for wrong in ("40", "4100000"):
        assert cell.run("resolve", "41", "--through", wrong, "--skip", "--yes").exit_code == 2


def test_resolving_many_requests_reports_progress_on_standard_error(cell: FakeCell) -> None:
    result = cell.run("resolve", "1", "--through", "150", "--retry", "-o", "json")
    assert "100 resolved, 50 to go" in result.stderr
    assert json.loads(result.stdout)["resolved"] == list(range(1, 151))


@pytest.mark.parametrize(("words", "limit_s"), [(("--wait", "30"), 30), (("--wait", "30", "--timeout", "7"), 7)])
def test_a_join_waits_as_long_as_it_is_told(cell: FakeCell, monkeypatch, words, limit_s) -> None:
    limits_s = []
    monkeypatch.setattr(membership, "join", lambda *arguments: limits_s.append(arguments[-1]))
    result = cell.run("server", "join", "1", *words)
    assert (result.exit_code, limits_s) == (0, [limit_s]), result.output


def test_a_command_to_a_stopped_cell_exits_with_code_4(cell: FakeCell) -> None:
    cell.close()
    assert cell.run("activate", "s1.g2").exit_code == 4
    assert cell.run("server", "join", "1").exit_code == 4
    assert cell.run("server", "leave", "1", "--yes").exit_code == 4
    assert not ProcessRecords(cell.paths.processes).is_held("server", 1)


@pytest.mark.long
@pytest.mark.slow
def test_a_command_avoids_a_server_that_hangs(cell: FakeCell, monkeypatch: pytest.MonkeyPatch) -> None:
    """That server still accepts connections, but would never report the result."""
    cell.stop(0)
    path = cell.paths.control_socket(0)
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as hung:
        hung.bind(str(path))
        hung.listen()
        assert cell.run("activate", "s1.g2").exit_code == 0
        assert [name for name, _ in cell.servers[1].orders] == ["activate"]
        cell.stop(1)
        monkeypatch.setattr(orders, "order", partial(orders.order, timeout_s=0.2))
        assert cell.run("activate", "s1.g2").exit_code == 5, "somebody is there"
    path.unlink()


def test_a_server_that_became_the_last_one_stays(cell: FakeCell, monkeypatch: pytest.MonkeyPatch) -> None:
    """The other server crashes right after the command, so leaving would stop the cell."""
    monkeypatch.setattr(membership, "LEAVE_S", 0.2)
    for server in cell.servers:
        server.more_status = {"servers": [{"server": 0, "live": False}, {"server": 1, "live": True}]}
    result = cell.run("server", "leave", "1", "--yes")
    assert result.exit_code == 1
    assert "it is the last one" in result.stderr
    assert not ProcessRecords(cell.paths.processes).is_held("server", 1)


def test_resolve_has_no_default_action(cell: FakeCell) -> None:
    result = cell.run("resolve", "41")
    assert result.exit_code == 2
    assert "--skip or --retry" in result.stderr


@pytest.mark.parametrize("verb", ["leave", "join"])
def test_the_error_for_an_unknown_server_lists_the_known_ones(cell: FakeCell, verb: str) -> None:
    result = cell.run("server", verb, "7")
    assert result.exit_code == 2
    assert "no server 7; it has 0, 1" in result.stderr


def test_status_shows_every_problem_and_the_progress_of_a_repair(cell: FakeCell) -> None:
    cell.servers[0].more_status = {
        "suspected": [{"domain": "s0.g1", "reason": "no vote on 7 in time"}],
        "convicted": [{"domain": "s1.g4", "reason": "convicted: differs"}],
        "repair": {"domain": "s0.g3", "step": "takes its state", "parts": 3, "parts_total": 17},
        "silent_servers": [{"server": 1, "fenced": False, "failures": 2, "last_failure": "no power"}],
        "stuck_request": {
            "sequence": 42,
            "held": False,
            "votes": {"ab" * 32: ["s0.g1"], "cd" * 32: ["s1.g1"]},
            "silent": ["s1.g2"],
        },
    }
    ends = "the certificate server-1.crt runs out at 2030-01-01 00:00 UTC: spare keys renew"
    cell.servers[1].more_status = {
        "waits_for": [0],
        "certificate": {"expires": "2030-01-01 00:00 UTC", "warning": ends},
    }
    shown = cell.run("status").output
    for line in (
        "s0.g1 is suspected: it did not vote on request 7 in time",
        "s1.g4 was proven faulty: differs",
        "server 0 repairs: s0.g3 is loading the agreed state, 3 of 17 parts",
        "server 0 says that server 1 cannot be fenced (2 attempts): no power",
        "server 1 has restarted and is waiting for server 0",
        f"server 1: {ends}",
        "request 42 is not stable; s0.g1: abababababab; s1.g1: cdcdcdcdcdcd; s1.g2: no vote (spare explain 42)",
    ):
        assert line in shown
    assert len(json.loads(cell.run("status", "-o", "json").stdout)["trouble"]) == 7
