"""Clients that are processes of their own."""

import subprocess
import sys

import pytest

from benchmarks.harness.load.process import require_ready
from benchmarks.harness.load.results import LoadFailed


def clients(code: str) -> subprocess.Popen[str]:
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    return subprocess.Popen([sys.executable, "-S", "-c", code], text=True, **pipes)


@pytest.mark.parametrize(
    ("code", "words"),
    [("input()", "no output within 0 s"), ("raise SystemExit('no such cell')", "no such cell"), ("print('go')", "")],
)
def test_clients_that_do_not_get_ready_are_killed_and_reported(code: str, words: str) -> None:
    """One reply that is lost before the first request would hold up a run forever."""
    process = clients(f"import time; time.sleep(60) if {code == 'input()'} else None; {code}")
    with pytest.raises(LoadFailed, match=f"did not get ready: {words}"):
        require_ready(process, 0.2 if code == "input()" else 60)
    assert process.returncode is not None


def test_clients_that_print_ready_are_ready() -> None:
    process = clients("print('ready'); input()")
    require_ready(process, 60)
    process.communicate()
