"""A command that is silent for long says on standard error that it is still working."""

import json
import os
import pty
import re
import select
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from replica_manager.cli.streams import SILENCE_S_MAX
from tests.replica_manager.conftest import LoopThread
from tests.replica_manager.fake_cell import FakeCell

BEAT = "still working"
PROGRAM = """
import os, sys, threading, time
import click
from replica_manager.cli import main, root, streams
from replica_manager.cli.output import print_json
from replica_manager.cli.questions import confirm_plan

streams.SILENCE_S_MAX = float(sys.argv.pop(1))
script = sys.argv.pop(1)
if script:
    root.spare.resolve_command = lambda *_: ("work", click.Command("work", callback=lambda: exec(script)), [])
main()
"""


def _start(script: str, *words: str, limit_s: float = 0.3, stdin: int = subprocess.DEVNULL) -> subprocess.Popen[str]:
    """Run `script` as the body of a command, or else the command `words`."""
    command = [sys.executable, "-c", PROGRAM, str(limit_s), script, *(words or ["work"])]
    return subprocess.Popen(command, stdin=stdin, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


def _read_until(process: subprocess.Popen[str], pattern: str) -> str:
    """Read standard error until it matches `pattern`, and return what was read."""
    assert process.stderr is not None
    shown = ""
    while not re.search(pattern, shown, re.DOTALL):
        assert select.select([process.stderr], [], [], 60)[0], shown
        shown += (chunk := os.read(process.stderr.fileno(), 4096).decode())
        assert chunk, shown
    return shown


def test_the_limit_leaves_a_margin_below_15_seconds() -> None:
    assert SILENCE_S_MAX * 13 / 12 < 15


@pytest.mark.slow
def test_a_silent_command_keeps_reporting_and_its_json_stays_intact() -> None:
    process = _start("os.write(2, b'begun\\n'); sys.stdin.read(); print_json({'done': True})", stdin=subprocess.PIPE)
    err = _read_until(process, f"begun.*{BEAT}.*{BEAT}")
    out, rest = process.communicate(timeout=60)
    err = (err + rest).replace("begun\n", "")
    assert json.loads(out)["done"]
    assert len(err.splitlines()) == err.count(BEAT) >= 2


@pytest.mark.slow
def test_a_command_that_reports_by_itself_gets_no_further_line() -> None:
    script = "for _ in range(40): click.echo('step', err=True); time.sleep(0.1)"
    assert BEAT not in _start(script, limit_s=3).communicate(timeout=60)[1].partition("step")[2]


@pytest.mark.slow
def test_an_unfinished_line_is_ended_first() -> None:
    process = _start("click.echo('50 %', err=True, nl=False); sys.stdin.read()", stdin=subprocess.PIPE)
    err = _read_until(process, f"50 %.*{BEAT}")
    process.communicate(timeout=60)
    assert err.partition("50 %")[2].startswith("\n ")


@pytest.mark.slow
def test_a_prompt_is_not_interrupted_and_the_reports_resume_after_it() -> None:
    user, terminal = pty.openpty()
    process = _start("confirm_plan(['delete it'], yes=False, dry_run=False); sys.stdin.readline()", stdin=terminal)
    assert process.stderr is not None
    descriptor, shown = process.stderr.fileno(), _read_until(process, r"Continue\?").encode()
    time.sleep(1)
    os.set_blocking(descriptor, False)
    shown += process.stderr.buffer.read() or b""  # type: ignore[attr-defined]
    os.set_blocking(descriptor, True)
    os.write(user, b"y\n")
    _read_until(process, BEAT)
    os.write(user, b"\n")
    process.communicate(timeout=60)
    os.close(user)
    os.close(terminal)
    assert BEAT not in shown.decode().partition("Continue?")[2]


def test_a_command_that_serves_has_one_thread_again() -> None:
    """`spare proxy --inside` could not enter its namespace otherwise."""
    script = "print(threading.active_count()); streams.stop_heartbeat(); print(threading.active_count())"
    assert _start(script).communicate(timeout=60)[0].split() == ["2", "1"]


@pytest.fixture
def cell(tmp_path: Path, loop_thread: LoopThread) -> Iterator[FakeCell]:
    it = FakeCell(tmp_path, loop_thread)
    yield it
    it.close()


@pytest.mark.slow
@pytest.mark.parametrize("words", [("events", "-f"), ("status", "-w", "60")])
def test_a_command_that_streams_stays_silent(cell: FakeCell, words: tuple[str, ...]) -> None:
    cell.servers[0].log.record("manager_started")
    process = _start("", *words, "-c", str(cell.file))
    assert process.stdout is not None
    assert process.stderr is not None
    assert process.stdout.readline()
    os.set_blocking(process.stderr.fileno(), False)
    process.stderr.buffer.read()  # type: ignore[attr-defined]  # what it wrote while it was loading
    os.set_blocking(process.stderr.fileno(), True)
    time.sleep(1)
    process.terminate()
    assert BEAT not in process.communicate(timeout=60)[1]
