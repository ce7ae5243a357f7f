"""Which members the supervisor restarts, and when. The members are fakes."""

import asyncio
import os
import signal
import sys
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, TextIO

import msgspec
import pytest

from replica_manager.deploy.machine.member_process import start_member
from replica_manager.deploy.machine.supervisor import supervisor
from replica_manager.deploy.machine.supervisor.process import ensure_supervisor
from replica_manager.deploy.machine.supervisor.supervisor import (
    DELAY_S_MAX,
    DELAY_S_MIN,
    STEADY_S,
    Report,
    RestartDelay,
    Supervisor,
    supervisor_events,
)
from replica_manager.deploy.machine.up import is_running
from replica_manager.records.processes import ProcessRecord, ProcessRecords, find_supervisor
from replica_manager.system.processes import is_alive
from tests.replica_manager.deploy.machine.fake_members import Cell
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def test_the_delay_grows_with_every_early_exit_and_resets_after_a_long_run() -> None:
    delay = RestartDelay()
    delay.on_started(0.0)
    delays = []
    for now_s in range(1, 9):
        delays.append(delay.on_ended(float(now_s)))
        delay.on_started(float(now_s))
    assert delays[:4] == [DELAY_S_MIN, 2 * DELAY_S_MIN, 4 * DELAY_S_MIN, 8 * DELAY_S_MIN]
    assert delays[-1] == DELAY_S_MAX
    assert delay.on_ended(8.0 + STEADY_S) == DELAY_S_MIN


def test_the_delay_grows_with_every_failed_start_even_after_a_long_run() -> None:
    """The member's port may be taken, or the machine may be out of processes."""
    delay = RestartDelay()
    delay.on_started(0.0)
    delays = [delay.on_ended(STEADY_S + seconds) for seconds in range(4)]
    assert delays == [DELAY_S_MIN, 2 * DELAY_S_MIN, 4 * DELAY_S_MIN, 8 * DELAY_S_MIN]


def test_a_member_that_keeps_exiting_for_days_is_still_restarted() -> None:
    delay = RestartDelay()
    for now_s in range(10_000):
        delay.on_started(float(now_s))
        assert DELAY_S_MIN <= delay.on_ended(float(now_s)) <= DELAY_S_MAX


@pytest.fixture
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the supervisor's pauses, for the tests that do not act during one."""
    monkeypatch.setattr(supervisor, "LOOK_S", 0.1)
    monkeypatch.setattr(supervisor, "DELAY_S_MIN", 0.1)


class Kept:
    """A supervisor at work over the members of a cell."""

    def __init__(self, cell: Cell, report: Report = lambda _kind, _data: None) -> None:
        self.cell = cell
        self.events: list[tuple[str, Mapping[str, Any]]] = []

        def note(kind: str, data: Mapping[str, Any]) -> None:
            self.events.append((kind, data))
            report(kind, data)

        self.supervisor = Supervisor(cell.config, cell.network, note, cell.command)

    def kinds(self) -> list[str]:
        """What has happened."""
        return [kind for kind, _ in self.events]

    def record(self, name: str) -> ProcessRecord:
        """The process of a member."""
        return next(record for record in ProcessRecords(self.cell.paths.processes).read() if record.name == name)

    async def rounds(self, count: int) -> None:
        """Wait until the supervisor has looked `count` times more."""
        wanted = self.supervisor.look_count + count
        await eventually(lambda: self.supervisor.look_count >= wanted)


def keep(cell: Cell, scenario: Callable[[Kept], Awaitable[None]]) -> Kept:
    """Run a scenario beside a supervisor."""
    cell.up()
    kept = Kept(cell)

    async def both() -> None:
        running = asyncio.create_task(kept.supervisor.run())
        await eventually(lambda: "keeper_started" in kept.kinds())
        await scenario(kept)
        kept.supervisor.stop()
        await running

    asyncio.run(both())
    return kept


@pytest.mark.usefixtures("quick")
def test_a_killed_member_is_restarted_without_a_bootstrap(cell: Cell) -> None:
    """A second bootstrap would make it forget its promises."""

    async def scenario(kept: Kept) -> None:
        for name in ("server 1", "witness 0"):
            old = kept.record(name)
            os.kill(old.identity.pid, signal.SIGKILL)
            await eventually(lambda old=old, name=name: kept.record(name) != old)  # type: ignore[misc]
            assert kept.record(name).is_alive

    kept = keep(cell, scenario)
    assert kept.kinds() == ["keeper_started", *2 * ["member_ended", "member_started"], "keeper_stopping"]
    words = Path(f"/proc/{kept.record('server 1').identity.pid}/cmdline").read_text()
    assert "--bootstrap" not in words


@pytest.mark.long
def test_the_third_early_exit_is_reported_and_the_delay_grows(cell: Cell) -> None:

    async def scenario(kept: Kept) -> None:
        cell.behaviour["server", 0] = "fail"
        os.kill(kept.record("server 0").identity.pid, signal.SIGKILL)
        await eventually(lambda: "member_keeps_ending" in kept.kinds())

    kept = keep(cell, scenario)
    delays = [data["restart_in_s"] for kind, data in kept.events if kind == "member_ended"]
    assert delays == [1.0, 2.0, 4.0]


def test_a_member_that_has_left_is_not_restarted(cell: Cell) -> None:
    """Once it is released and started, it is supervised again."""
    records = ProcessRecords(cell.paths.processes)

    async def scenario(kept: Kept) -> None:
        records.hold("server", 1)
        os.kill(kept.record("server 1").identity.pid, signal.SIGKILL)
        await eventually(lambda: "member_ended" in kept.kinds())
        assert "restart_in_s" not in kept.events[-1][1]
        await kept.rounds(2)
        assert not kept.record("server 1").is_alive
        records.release("server", 1)
        await kept.rounds(1)  # the supervisor may look before `spare server join` has started the process
        command = cell.command("server", 1, cell.config.path)
        started = start_member(cell.paths, cell.network, "server", 1, command)
        await kept.rounds(2)
        os.kill(started.identity.pid, signal.SIGKILL)
        await eventually(lambda: "member_started" in kept.kinds())

    assert keep(cell, scenario).kinds().count("member_started") == 1


@pytest.mark.usefixtures("quick")
def test_a_server_that_dies_during_a_failed_leave_is_restarted(cell: Cell) -> None:
    """`spare server leave` holds the server before it asks, and releases it if there is no answer."""
    records = ProcessRecords(cell.paths.processes)

    async def scenario(kept: Kept) -> None:
        records.hold("server", 1)
        os.kill(kept.record("server 1").identity.pid, signal.SIGKILL)
        await eventually(lambda: "member_ended" in kept.kinds())
        records.release("server", 1)
        await eventually(lambda: "member_started" in kept.kinds())
        assert kept.record("server 1").is_alive

    keep(cell, scenario)


@pytest.mark.long
def test_a_failed_leave_only_delays_a_pending_restart(cell: Cell) -> None:
    """The server had crashed unnoticed, so the command was refused."""
    records = ProcessRecords(cell.paths.processes)

    async def scenario(kept: Kept) -> None:
        os.kill(kept.record("server 1").identity.pid, signal.SIGKILL)
        await eventually(lambda: "member_ended" in kept.kinds())
        records.hold("server", 1)
        await kept.rounds(3)  # the restart was due after one
        assert "member_started" not in kept.kinds()
        records.release("server", 1)
        await eventually(lambda: "member_started" in kept.kinds())

    keep(cell, scenario)


def test_a_stopping_supervisor_starts_no_member(cell: Cell) -> None:
    """`spare cell down` stops the supervisor first."""

    async def scenario(kept: Kept) -> None:
        os.kill(kept.record("server 0").identity.pid, signal.SIGKILL)
        await eventually(lambda: "member_ended" in kept.kinds())

    kept = keep(cell, scenario)
    assert "member_started" not in kept.kinds()
    assert not kept.record("server 0").is_alive


@pytest.mark.usefixtures("quick")
def test_a_member_that_exited_before_the_supervisor_started_is_restarted(cell: Cell) -> None:
    """The former supervisor may have been killed with it."""
    cell.up()
    cell.kill(cell.pids[1])
    kept = Kept(cell)

    async def scenario() -> None:
        running = asyncio.create_task(kept.supervisor.run())
        await eventually(lambda: "member_started" in kept.kinds())
        kept.supervisor.stop()
        await running

    asyncio.run(scenario())
    assert kept.record("server 1").is_alive


@pytest.mark.usefixtures("quick")
def test_a_member_is_restarted_although_the_supervisors_log_is_full(
    cell: Cell, full_log: TextIO, monkeypatch: pytest.MonkeyPatch
) -> None:
    cell.up()
    monkeypatch.setattr(sys, "stdout", full_log)

    async def scenario() -> None:
        async with supervisor_events(cell.config) as report:
            kept = Kept(cell, report)
            running = asyncio.create_task(kept.supervisor.run())
            await eventually(lambda: "keeper_started" in kept.kinds())
            os.kill(kept.record("server 1").identity.pid, signal.SIGKILL)
            await eventually(lambda: "member_started" in kept.kinds())
            kept.supervisor.stop()
            await running

    asyncio.run(scenario())


def test_a_supervisor_of_another_release_is_replaced(cell: Cell) -> None:
    """`spare cell up` does this after an upgrade, while the members keep running."""
    cell.up()
    ensure_supervisor(cell.paths, cell.lines.append)
    first = find_supervisor(cell.paths)
    assert first is not None
    ensure_supervisor(cell.paths, pytest.fail)
    assert find_supervisor(cell.paths) == first
    cell.paths.supervisor_record.write_bytes(msgspec.json.encode(first))  # as 0.1.0 did
    ensure_supervisor(cell.paths, cell.lines.append)
    assert not is_alive(first)
    assert find_supervisor(cell.paths) not in (first, None)
    assert is_running(cell.config)


@pytest.mark.usefixtures("quick")
def test_no_member_starts_while_the_state_directory_is_elsewhere(cell: Cell) -> None:
    async def scenario(kept: Kept) -> None:
        kept.supervisor._command_of = lambda *_: ["sleep", "600"]
        moved = cell.paths.state_dir.rename(cell.directory / "moved")
        os.kill(kept.record("server 0").identity.pid, signal.SIGKILL)
        await eventually(lambda: "member_start_failed" in kept.kinds())
        assert not cell.paths.state_dir.exists()
        moved.rename(cell.paths.state_dir)
        await eventually(lambda: "member_started" in kept.kinds())

    keep(cell, scenario)


@pytest.mark.usefixtures("quick")
def test_a_member_that_a_killed_command_was_restarting_comes_back(cell: Cell) -> None:
    program = f"""
import os, pathlib
from replica_manager.records.processes import ProcessRecords
with ProcessRecords(pathlib.Path("{cell.paths.processes}")).holding("witness", 0):
    os.kill(os.getpid(), 9)
"""

    async def scenario(kept: Kept) -> None:
        await (await asyncio.create_subprocess_exec(sys.executable, "-c", program)).wait()
        assert (cell.paths.processes / "witness-0.held").exists()
        os.kill(kept.record("witness 0").identity.pid, signal.SIGKILL)
        await eventually(lambda: "member_started" in kept.kinds())

    keep(cell, scenario)
