"""The command line as processes: signals, pipes, and a real cell from start to end."""

import asyncio
import contextlib
import json
import os
import select
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from replica_manager.config.loader import load
from replica_manager.config.paths import CellPaths
from replica_manager.deploy.machine.cleanup import find_marked
from replica_manager.records.processes import ProcessRecords
from replica_manager.server.control.control_socket import ControlSocket
from tests.replica_manager.cli.processes import SPARE, TIMEOUT_S, cell_file, finish, run, start
from tests.replica_manager.conftest import LoopThread
from tests.replica_manager.fake_cell import FakeCell
from tests.tiers import long


@pytest.fixture
def fake_cell(tmp_path: Path, loop_thread: LoopThread) -> Iterator[FakeCell]:
    """A cell of two fake servers."""
    it = FakeCell(tmp_path, loop_thread)
    yield it
    it.close()


@pytest.fixture
def short_directory() -> Iterator[Path]:
    """A directory whose sockets have short paths."""
    with tempfile.TemporaryDirectory(prefix="spare-") as directory:
        yield Path(directory)


@pytest.mark.slow
@pytest.mark.parametrize("words", [("events", "-f", "--server", "0"), ("status", "-w", "0.1", "-o", "json")])
def test_ctrl_c_ends_watching_silently_with_code_0(fake_cell: FakeCell, words: tuple[str, ...]) -> None:
    fake_cell.servers[0].log.record("tick")
    process = start("-c", str(fake_cell.file), *words)
    assert process.stdout is not None
    assert process.stdout.readline()
    process.send_signal(signal.SIGINT)
    code, _, err = finish(process)
    assert (code, err) == (0, "")


def test_followed_events_come_as_they_happen(fake_cell: FakeCell) -> None:
    """The stream ends when all servers have stopped."""
    process = start("-c", str(fake_cell.file), "events", "-f", "-o", "json")
    fake_cell.servers[0].log.record("first")
    assert process.stdout is not None
    assert json.loads(process.stdout.readline())["kind"] == "first"
    second = fake_cell.servers[1]
    fake_cell.loop.loop.call_soon_threadsafe(lambda: second.log.record("second", text="two"))
    assert json.loads(process.stdout.readline())["text"] == "two"
    fake_cell.close()
    assert finish(process)[0] == 0


@pytest.mark.slow
def test_a_reader_that_closes_the_pipe_is_no_error(fake_cell: FakeCell) -> None:
    """For example, `spare status -w -o json | head -1`."""
    process = start("-c", str(fake_cell.file), "status", "-w", "0.1", "-o", "json")
    assert process.stdout is not None
    assert json.loads(process.stdout.readline())["schema"] == 1
    process.stdout.close()
    assert process.wait(timeout=TIMEOUT_S) == 0
    assert process.stderr is not None
    assert process.stderr.read() == ""
    process.stderr.close()


class SlowDeparture:
    """Server 1 of a fake cell: takes the order to leave, and answers when it is told to."""

    def __init__(self, cell: FakeCell) -> None:
        self._cell = cell
        self._is_asked, self._may_answer = threading.Event(), asyncio.Event()
        cell.stop(1)
        self._socket = ControlSocket(cell.paths.control_socket(1), {"leave": self._leave}, lambda _kind, _data: None)
        cell.loop.run(self._socket.open())

    async def _leave(self, _parameters: object) -> dict[str, object]:
        self._is_asked.set()
        await self._may_answer.wait()
        self._ending = asyncio.ensure_future(self._end())
        return {}

    async def _end(self) -> None:
        """The process ends behind its answer."""
        while self._socket._connections:
            await asyncio.sleep(0.01)
        await self._socket.close()
        self._cell.servers[0].more_status["servers"] = [{"server": 0, "live": True}, {"server": 1, "live": False}]

    def wait_until_asked(self) -> None:
        """Return when the order is here."""
        assert self._is_asked.wait(TIMEOUT_S)

    def answer(self) -> None:
        """Let the order succeed."""
        self._cell.loop.loop.call_soon_threadsafe(self._may_answer.set)

    def close(self) -> None:
        """Listen no more."""
        self.answer()
        self._cell.loop.run(self._socket.close())


@pytest.fixture
def departure(fake_cell: FakeCell) -> Iterator[SlowDeparture]:
    """Server 1, about to leave."""
    it = SlowDeparture(fake_cell)
    yield it
    it.close()


@pytest.mark.slow
def test_a_hangup_during_leave_releases_the_server(fake_cell: FakeCell, departure: SlowDeparture) -> None:
    """Otherwise the supervisor would not restart the server after a later crash."""
    process = start("server", "leave", "1", "--yes", "-c", str(fake_cell.file))
    departure.wait_until_asked()
    process.send_signal(signal.SIGHUP)
    assert finish(process)[0] == 130
    assert not ProcessRecords(fake_cell.paths.processes).is_held("server", 1)


@pytest.mark.slow
def test_a_command_under_nohup_survives_a_hangup(fake_cell: FakeCell, departure: SlowDeparture) -> None:
    former = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        process = start("server", "leave", "1", "--yes", "-c", str(fake_cell.file))
    finally:
        signal.signal(signal.SIGHUP, former)
    departure.wait_until_asked()
    process.send_signal(signal.SIGHUP)
    departure.answer()
    code, out, err = finish(process)
    assert code == 0, err
    assert "server 1 has left" in out
    assert ProcessRecords(fake_cell.paths.processes).is_held("server", 1)


@pytest.mark.long
@pytest.mark.slow
def test_a_cell_lives_from_check_to_purge(short_directory: Path) -> None:
    """The members are real processes, and the domains are child processes, so it needs no privileges."""
    file = str(cell_file(short_directory, "loopback", "life"))
    assert run("cell", "check", "-c", file)[0] == 0
    code, _, err = run("cell", "up", "-c", file)
    assert code == 0, err
    try:
        status = json.loads(run("status", "-c", file, "-o", "json")[1])
        assert status["state"] == "serving"
        assert [row["role"] for row in status["domains"]] == ["active", "passive", "active", "passive"]
        code, out, err = run("checkpoint", "-c", file, "-o", "json")
        assert code == 0, err
        assert len(json.loads(out)["digests"]) == 4
        assert run("explain", "1", "-c", file)[0] == 0
        assert "manager_started" in run("events", "--all", "-c", file)[1]
        assert "is already running" in run("cell", "up", "-c", file)[2]
    finally:
        code, _, err = run("cell", "down", "-c", file)
    assert code == 0, err
    assert run("status", "-c", file)[0] == 4
    paths = CellPaths.of(load(Path(file)))
    assert list(find_marked(paths)) == []
    assert run("cell", "down", "-c", file, "--purge", "--yes")[0] == 0
    assert sorted(path.name for path in short_directory.iterdir()) == ["spare.toml"]


@pytest.mark.slow
@pytest.mark.parametrize("numbers", [[signal.SIGINT], long([signal.SIGHUP, signal.SIGHUP])])
def test_an_interrupt_while_a_cell_starts_leaves_nothing(short_directory: Path, numbers: list[signal.Signals]) -> None:
    """The signal follows a member's first progress line. Both the shell and the kernel send SIGHUP."""
    file = cell_file(short_directory, "loopback", "stop")
    process = start("cell", "up", "-c", str(file))
    assert process.stderr is not None
    while "server 1: process" not in process.stderr.readline():
        assert process.poll() is None
    process.send_signal(numbers[0])
    while "stopping what was started" not in process.stderr.readline():
        assert process.poll() is None
    for number in numbers[1:]:
        process.send_signal(number)
    code, _, err = finish(process)
    assert code == 130
    assert "Traceback" not in err
    paths = CellPaths.of(load(file))
    assert list(find_marked(paths)) == []
    assert not paths.runtime_dir.exists()


@pytest.mark.long
@pytest.mark.netns
@pytest.mark.slow
def test_a_cell_of_namespaces_is_gone_after_kill_9_and_down(short_directory: Path) -> None:
    """It checks only this cell's namespaces, because other tests have their own."""
    name = f"k{os.getpid()}"
    file = cell_file(short_directory, "namespaces", name, "never")
    assert namespaces_named(name) == []
    code, _, err = run("cell", "up", "-c", str(file))
    paths = CellPaths.of(load(file))
    try:
        assert code == 0, err
        assert namespaces_named(name) != []
        for record in ProcessRecords(paths.processes).read():
            os.kill(record.identity.pid, signal.SIGKILL)
    finally:
        code, _, err = run("cell", "down", "-c", str(file))
    assert code == 0, err
    assert namespaces_named(name) == []
    assert list(find_marked(paths)) == []
    assert not paths.runtime_dir.exists()


def namespaces_named(part: str) -> list[str]:
    """Network namespaces of this machine with ``part`` in their name."""
    return sorted(path.name for path in Path("/run/netns").glob(f"*{part}*"))


@pytest.mark.slow
def test_purge_on_a_terminal_shows_the_plan_and_needs_a_yes(fake_cell: FakeCell) -> None:
    fake_cell.close()
    fake_cell.paths.state_dir.mkdir(exist_ok=True)
    (fake_cell.paths.state_dir / ".spare-cell").touch()
    for answer, code, is_kept in ((b"n\n", 2, True), (b"y\n", 0, False)):
        leader, follower = os.openpty()
        process = subprocess.Popen(
            [*SPARE, "cell", "down", "--purge", "-c", str(fake_cell.file)], stdin=follower, stderr=subprocess.PIPE
        )
        os.close(follower)
        os.write(leader, answer)
        _, err = process.communicate(timeout=TIMEOUT_S)
        os.close(leader)
        assert process.returncode == code
        assert f"delete {fake_cell.paths.state_dir}" in err.decode()
        assert fake_cell.paths.state_dir.exists() is is_kept


def rest_of(leader: int) -> bytes:
    """Read a terminal until its last user has ended, which is an error of its own there."""
    seen = b""
    with contextlib.suppress(OSError):
        while chunk := os.read(leader, 65536):
            seen += chunk
    return seen


@pytest.mark.slow
def test_watching_on_a_terminal_redraws_in_place(fake_cell: FakeCell) -> None:
    """It uses the alternate screen, and leaves that at Ctrl-C."""
    leader, follower = os.openpty()
    process = subprocess.Popen(
        [*SPARE, "status", "-w", "0.2", "-c", str(fake_cell.file)],
        stdin=follower,
        stdout=follower,
        stderr=follower,
        env={**os.environ, "TERM": "xterm", "COLUMNS": "140", "LINES": "40"},
    )
    os.close(follower)
    seen = b""
    deadline_s = time.monotonic() + TIMEOUT_S
    while seen.count(b"cell shop") < 2 and time.monotonic() < deadline_s:
        if select.select([leader], [], [], 1.0)[0]:
            seen += os.read(leader, 65536)
    process.send_signal(signal.SIGINT)
    seen += rest_of(leader)
    assert process.wait(timeout=TIMEOUT_S) == 0
    os.close(leader)
    assert seen.count(b"cell shop") >= 2
    assert b"\x1b[?1049h" in seen
    assert b"\x1b[?1049l" in seen
