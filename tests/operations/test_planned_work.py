"""Changed settings and planned stops in cells of processes: no request fails, and nothing is above `info`.

`pytest -s` prints the slowest reply during the change, and with a killed leader.
"""

import asyncio
import json
import signal
import time
from collections.abc import Callable
from typing import Any

import pytest

from exec_wrapper.examples.key_value_commands import encode_get, encode_set
from replica_manager.admin.cell_view import look
from replica_manager.cli.options import Settings
from replica_manager.cli.terminal import Terminal
from replica_manager.client.failover_client import FailoverClient
from replica_manager.deploy.service_upgrade import only_upgrade
from replica_manager.protocol.requests import Outcome
from replica_manager.records.events.severity import is_at_least, severity_of
from tests.operations.live_cell import LiveCell

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

RESTARTED = "[limits]\nopen_requests_max = 4000\n"
PATIENT = {"crash_ms": 8000, "rest": "election_ms = 4000"}
"""A server that is silent for half of `election_ms` causes a warning. By default, a busy machine is enough for that."""


def events_of(cell: LiveCell) -> list[dict[str, Any]]:
    """Return the events of all members and of the supervisor, oldest first."""
    lines = [line for file in cell.paths.state_dir.rglob("*.jsonl") for line in file.read_text().splitlines() if line]
    return sorted((one for one in map(json.loads, lines) if "at_us" in one and "id" in one), key=lambda e: e["at_us"])


def noise(cell: LiveCell, since_s: float) -> list[str]:
    """Return the events above `info`, which include all alarms. The load of this machine is not the cell's doing."""
    recent = [one for one in events_of(cell) if one["at_us"] >= since_s * 1e6 and one["kind"] != "host_overloaded"]
    loud = [one for one in recent if is_at_least(severity_of(one["kind"], one["data"]), "warning")]
    return [f"{one['server']} {one['kind']}: {one['text']}" for one in loud]


def slowest_during(cell: LiveCell, work: Callable[[], object]) -> float:
    """Write through the client library, which repeats nothing that may have been executed, while `work` runs."""

    async def scenario() -> float:
        slowest_s, working = 0.0, None
        async with FailoverClient(cell.client_addresses) as client:
            session = await client.open_session()
            while working is None or not working.done():
                began_s = time.monotonic()
                assert (await session.request(encode_set(b"key", b"value")))[0] is Outcome.ANSWERED
                slowest_s = max(slowest_s, time.monotonic() - began_s)
                working = working or asyncio.create_task(asyncio.to_thread(work))
                await asyncio.sleep(0.02)
        working.result()
        return slowest_s

    return asyncio.run(scenario())


def edit(cell: LiveCell, lines: str) -> None:
    cell.file.write_text(f"{cell.file.read_text()}\n{lines}")


def pids(cell: LiveCell) -> set[int]:
    return {record.identity.pid for record in cell.records() if record.kind != "proxy"}


@pytest.mark.long
def test_a_setting_is_reloaded_and_a_file_that_cannot_be_is_refused_whole(make_cell: Callable[..., LiveCell]) -> None:
    cell = make_cell()
    cell.ok("cell", "up")
    before, alarms = pids(cell), cell.directory / "alarms"
    edit(cell, f'[alarm]\ncommand = ["sh", "-c", "echo $0 >> {alarms}"]\n[updates]\nrefresh_updates_max = 1\n')
    assert "server 0 has reloaded alarm.command, updates.refresh_updates_max" in cell.ok("cell", "apply")
    cell.put_and_get()
    cell.wait("a refresh after one update", lambda: cell.status(1)["refreshes"] > 0)

    valid = cell.file.read_text()
    for count, lines in enumerate(("[recovery]\nupdates = 1\nnonsense = 1\n", f"[recovery]\nupdates = 1\n{RESTARTED}")):
        cell.file.write_text(valid + lines)
        cell.kill("server 0", number=signal.SIGHUP)
        cell.wait("the refusal", lambda count=count: len(cell.events("reload_refused")) > count)
    assert "only a restart applies limits.open_requests_max" in cell.spare("server", "reload", "0")[2]
    cell.file.write_text(valid)
    assert "its unchanged settings" in cell.ok("server", "reload", "0")
    cell.file.write_text(f"{valid}[limits]\nclient_table_entries_max = 9999\n")
    assert "client_table_entries_max cannot change" in cell.spare("cell", "apply")[2]
    cell.file.write_text(valid)
    assert pids(cell) == before

    cell.kill("server 1")
    cell.wait("the new alarm command", lambda: alarms.exists() and "member_ended" in alarms.read_text())
    cell.wait("an alarm of a server", lambda: {"server_left", "server_rejoins"} & set(alarms.read_text().split()))


def test_deploy_starts_changes_empties_and_removes_a_one_machine_cell(make_cell: Callable[..., LiveCell]) -> None:
    cell = make_cell()
    assert "would start server 0" in cell.ok("deploy", "--dry-run")
    assert "applies only to a cell of hosts" in cell.spare("deploy", "--ssh-user", "root")[2]
    assert pids(cell) == set()
    cell.ok("deploy")
    cell.send(encode_set(b"key", b"kept"))
    before = pids(cell)
    assert "no member had to change" in cell.ok("deploy")
    edit(cell, "[updates]\nrefresh_updates_max = 1\n")
    assert "would reload server 0" in cell.ok("deploy", "--dry-run")
    assert "server 0 has reloaded updates.refresh_updates_max" in cell.ok("deploy")
    assert "s0 aside" in cell.ok("deploy", "--fresh", "--dry-run")
    assert "pass --yes" in cell.spare("deploy", "--fresh")[2]
    assert pids(cell) == before

    (other := cell.file.with_name("other.toml")).write_text(cell.file.read_text())
    assert f"runs with {cell.file}" in cell.spare("deploy", "-c", str(other))[2]
    other.write_text(other.read_text().replace('state_dir = "state"', 'state_dir = "copy"'))
    for words in ((), ("--cancel",)):
        assert "is running with state_dir" in cell.spare("service", "upgrade", "--yes", "-c", str(other), *words)[2]

    with only_upgrade(Terminal(Settings(cell.file), yes=True).deployment()):
        assert "is at work" in cell.spare("service", "upgrade", "--cancel", "--yes")[2]

    cell.ok("undeploy")
    assert pids(cell) == set()
    cell.ok("deploy")
    assert b"kept" in cell.send(encode_get(b"key"))[0]
    cell.ok("deploy", "--fresh", "--yes")
    assert b"kept" not in cell.send(encode_get(b"key"))[0]
    cell.ok("undeploy", "--purge", "--yes")
    assert not cell.paths.state_dir.exists()


@pytest.mark.parametrize(
    "options",
    [
        pytest.param({}, id="spare"),
        pytest.param({"witnesses": 0}, id="fencing"),
        pytest.param({"mode": "pbft"}, id="pbft"),
        pytest.param({"mode": "rebft", "byzantine": {"calm_slots": 10}}, id="rebft"),
    ],
)
@pytest.mark.long
def test_a_rolling_restart_is_quiet(make_cell: Callable[..., LiveCell], options: dict[str, Any]) -> None:
    cell = make_cell(**PATIENT, **options)
    cell.ok("cell", "up")
    before, began_s = pids(cell), time.time()
    edit(cell, RESTARTED)
    planned_s = slowest_during(cell, lambda: print(cell.ok("cell", "apply")))
    assert (pids(cell) & before, noise(cell, began_s)) == (set(), [])
    assert "no member had to change" in cell.ok("cell", "apply")

    def crash() -> None:
        leader = cell.record(f"server {cell.leader()}")
        cell.kill(leader.name)
        cell.wait("the alarms of a crash", lambda: noise(cell, began_s))
        cell.wait("a new process", lambda: cell.record(leader.name) != leader)
        cell.wait_whole()

    crashed_s = slowest_during(cell, crash)
    print(f"slowest reply: {planned_s:.3f} s during the change, {crashed_s:.3f} s with a killed leader")


@pytest.mark.long
def test_a_stopped_leader_leaves_quietly_and_raises_the_alarm_when_it_stays_away(
    make_cell: Callable[..., LiveCell],
) -> None:
    cell = make_cell(cell='restart = "never"', **PATIENT | {"crash_ms": 60_000})
    cell.ok("cell", "up")
    leader, began_s = cell.leader(), time.time()

    def stop() -> None:
        cell.kill(f"server {leader}", number=signal.SIGTERM)
        cell.wait("the exit", lambda: not cell.record(f"server {leader}").is_alive, 30)

    slowest_during(cell, stop)
    status = cell.status(1 - leader)
    assert [row["live"] for row in status["servers"]] == [number != leader for number in range(2)]
    assert (status["state"], status["faults_tolerated_now"], status["maintenance"]) == ("degraded", 0, [f"s{leader}"])
    assert noise(cell, began_s) == []

    cell.file.write_text(cell.file.read_text().replace("[timeouts]", "[timeouts]\nmaintenance_ms = 1"))
    cell.kill(f"server {1 - leader}", number=signal.SIGHUP)
    cell.wait("the ordinary alarm", lambda: cell.events("degraded"))
    assert cell.events("maintenance_overdue")


@pytest.mark.long
def test_a_server_that_rejoins_does_not_run_the_alarm_command_for_old_events(
    make_cell: Callable[..., LiveCell],
) -> None:
    cell = make_cell(cell='restart = "never"')
    alarms = cell.directory / "alarms"
    edit(cell, f'[alarm]\ncommand = ["sh", "-c", "echo $0 $1 >> {alarms}"]\n')
    cell.ok("cell", "up")
    cell.kill("server 1")
    cell.wait("the departure", lambda: cell.ask(0).get("f_prime") == 0)
    cell.start_member("server", 1)
    cell.wait_whole()
    assert [one for one in cell.events("membership_changed") if "replayed" in one["data"]]
    cell.ok("cell", "down")  # the servers deliver their remaining alarms
    assert [line for line in alarms.read_text().splitlines() if "server_left" in line] == ["server_left 0"]


@pytest.mark.long
def test_the_supervisor_restarts_a_stopped_member_without_an_alarm(make_cell: Callable[..., LiveCell]) -> None:
    """The cell is idle, so no vote helps the roles back to normal."""
    cell = make_cell(**PATIENT)
    cell.ok("cell", "up")
    cell.put_and_get()
    began_s = time.time()
    for name in ("witness 0", "server 0", "server 1"):
        former = cell.record(name)
        cell.kill(name, number=signal.SIGTERM)
        cell.wait(f"a new {name}", lambda name=name, former=former: cell.record(name) != former)
        cell.wait_whole()
    assert noise(cell, began_s) == []


@pytest.mark.long
def test_a_witness_that_hangs_is_not_shown_as_running(make_cell: Callable[..., LiveCell]) -> None:
    cell = make_cell()
    cell.ok("deploy")
    cell.kill("witness 0", number=signal.SIGSTOP)
    try:
        assert look(cell.config).witnesses == {0: "no answer"}
    finally:
        cell.kill("witness 0", number=signal.SIGCONT)
