"""Commands that start or end members of one cell take turns."""

import fcntl
import os
import subprocess
import sys
from pathlib import Path

import pytest

from replica_manager.config.loader import load
from replica_manager.config.paths import CellPaths
from replica_manager.deploy.machine.directories import claim
from replica_manager.deploy.machine.lock import at_work
from replica_manager.deploy.machine.up import is_running
from replica_manager.protocol.control_errors import ProcessError
from tests.replica_manager.cli.processes import SPARE, TIMEOUT_S, cell_file, finish, run, start
from tests.replica_manager.deploy.machine.fake_members import FILE, Cell

pytestmark = pytest.mark.slow

HOLDER = """\
import sys
from pathlib import Path
from replica_manager.config.loader import load
from replica_manager.deploy.machine.lock import at_work
with at_work(load(Path(sys.argv[1])), print):
    print("at work", flush=True)
    sys.stdin.readline()
    {last}
"""


def hold(cell: Cell, last: str = "pass") -> subprocess.Popen[str]:
    """Start another process that is at work on the cell until it reads a line, and ends with `last`."""
    words = [sys.executable, "-c", HOLDER.format(last=last), str(cell.config.path)]
    process = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    assert process.stdout.readline() == "at work\n"
    return process


@pytest.mark.parametrize("last", ["pass", "Path('state').rmdir()", "Path('state').rmdir(); Path('state').mkdir()"])
def test_the_second_waits_for_the_first_and_says_so(cell: Cell, last: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """That also holds if the first command removes the locked directory, and it is created again."""
    monkeypatch.chdir(cell.directory)
    said: list[str] = []
    with hold(cell, last) as first:
        assert first.stdin is not None

        def report(line: str) -> None:
            said.append(line)
            assert first.stdin is not None
            first.stdin.write("\n")
            first.stdin.flush()

        with at_work(cell.config, report):
            descriptor = os.open(cell.paths.state_dir, os.O_RDONLY)
            with pytest.raises(BlockingIOError):
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.close(descriptor)
    assert said == [f"process {first.pid} is starting or stopping members of this cell; waiting until it has finished"]


def test_a_killed_command_releases_the_lock(cell: Cell) -> None:
    with hold(cell) as first:
        first.kill()
        first.wait()
        with at_work(cell.config, pytest.fail):
            pass


def test_a_refused_command_does_not_wait_for_the_lock(cell: Cell) -> None:
    """The holder may be a command of another cell that waits at a prompt."""
    claim(cell.config)
    with hold(cell):
        text = FILE.replace('"proc"', '"try"').replace('"run"', '"run-of-try"')
        code, _, err = run("cell", "up", "-c", str(cell.load(text).path))
    assert (code, "belongs to the cell proc" in err, "waiting" in err) == (2, True, False), err


def test_members_do_not_inherit_the_lock(cell: Cell) -> None:
    """They keep running after the command has exited."""
    with at_work(cell.config, pytest.fail):
        cell.up()
    with at_work(cell.config, pytest.fail):
        assert is_running(cell.config)


def test_the_lock_leaves_no_directory_where_there_was_no_cell(cell: Cell) -> None:
    config = cell.load(cell.config.path.read_text().replace('"state"', '"var/deep/state"'))
    with at_work(config, pytest.fail):
        assert Path(config.cell.state_dir).is_dir()
    assert [path.name for path in cell.directory.iterdir()] == ["spare.toml"]


def test_a_directory_that_cannot_be_created_is_an_error(cell: Cell) -> None:
    config = cell.load(cell.config.path.read_text().replace('"state"', '"/proc/state"'))
    with pytest.raises(ProcessError, match="state_dir /proc/state cannot be created"), at_work(config, pytest.fail):
        pass


def test_a_cell_that_restarted_during_the_prompt_is_not_discarded(cell: Cell) -> None:
    """Its supervisor does not wait for the answer to `--fresh`."""
    cell.up()
    for pid in cell.pids:
        cell.kill(pid)
    log = cell.paths.state("server", 0) / "agreement.db"
    log.parent.mkdir(exist_ok=True)
    log.touch()
    leader, follower = os.openpty()
    command = [*SPARE, "cell", "up", "--fresh", "-c", str(cell.config.path)]
    with subprocess.Popen(command, stdin=follower, stderr=subprocess.PIPE, text=True) as process:
        os.close(follower)
        assert process.stderr is not None
        while "aside" not in process.stderr.readline():
            assert process.poll() is None
        cell.up()
        os.write(leader, b"y\n")
        _, err = process.communicate(timeout=TIMEOUT_S)
    os.close(leader)
    assert (process.returncode, "the cell proc is running" in err) == (2, True)
    assert log.exists()
    assert is_running(cell.config)


@pytest.mark.long
@pytest.mark.slow
def test_two_concurrent_starts_both_succeed(cell: Cell) -> None:
    """The second one finds the cell running."""
    file = str(cell_file(cell.directory, "loopback", "twice"))
    cell.config = load(Path(file))
    cell.paths = CellPaths.of(cell.config)
    both = [start("cell", "up", "-c", file) for _ in range(2)]
    ends = [finish(process) for process in both]
    assert [code for code, _, _ in ends] == [0, 0], ends
    assert sorted("is already running" in err for _, _, err in ends) == [False, True]
    assert is_running(cell.config)
    assert run("cell", "down", "-c", file)[0] == 0
