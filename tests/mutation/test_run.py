"""The command resumes an earlier run, prints a summary, and leaves nothing running."""

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.mutation.jury import SEEDS, TESTS, digests_to_measure
from tests.mutation.mutants import ROOT
from tests.mutation.reach import Measured, Reached, file_of
from tests.mutation.run import alone
from tests.mutation.trial import seed_name
from tests.tiers import release

pytestmark = [pytest.mark.long, pytest.mark.slow]

MODULE = "agreement/paxos/quorum.py"
FILE = "tests/agreement/test_quorum.py"
NAMES = ("without_witnesses_all_servers_are_the_only_quorum",)
TIMEOUT_S = 300.0


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """A directory in which is known already what tests and seeds execute: of this module, one file does all."""
    files = digests_to_measure(ROOT, TESTS, SEEDS)
    measured = Measured()
    every_line = {MODULE: (1 << len((ROOT / MODULE).read_text().splitlines()) + 1) - 1}
    names = [f"{FILE}::test_{name}" for name in NAMES] + [seed_name(seed) for seed in range(2)]
    reached: dict[str, list[Reached]] = {file: [] for file in files}
    for name in names:
        reached[file_of(name)].append(Reached(name, 0.1, 0.1, every_line))
    measured.update(files, reached)
    measured.save(tmp_path / "reach.json")
    return tmp_path


def command(directory: Path, *options: str) -> list[str]:
    return [sys.executable, "-m", "tests.mutation", MODULE, "--directory", str(directory), *options]


def results(directory: Path) -> list[str]:
    path = directory / "results.jsonl"
    return [json.loads(line)["name"] for line in path.read_text().splitlines()] if path.exists() else []


def test_a_second_run_tries_what_the_first_one_did_not(directory: Path) -> None:
    """Exit code 2: some are left to try."""
    words = command(directory, "--sample", "3", "--jobs", "1")
    for count in (3, 6):
        run = subprocess.run(words, capture_output=True, text=True, timeout=TIMEOUT_S)
        assert run.returncode in (1, 2), run.stderr
        assert len(set(results(directory))) == count
        assert "more take about" in run.stdout
    assert f"| {MODULE} |" in (directory / "summary.md").read_text()


@pytest.mark.parametrize("end", [release(signal.SIGINT), signal.SIGTERM])
def test_an_interrupted_run_keeps_its_results_and_leaves_no_process(directory: Path, end: signal.Signals) -> None:
    child = subprocess.Popen(command(directory), stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
    deadline = time.monotonic() + TIMEOUT_S
    while not results(directory):
        assert time.monotonic() < deadline
        assert child.poll() is None
        time.sleep(0.05)
    child.send_signal(end)
    _, said = child.communicate(timeout=TIMEOUT_S)
    assert child.returncode == 130, said
    assert b"run the same command to resume" in said
    assert b"Traceback" not in said
    assert results(directory)
    assert not processes_in(directory)


def processes_in(directory: Path) -> list[int]:
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if os.readlink(process / "cwd").startswith(str(directory)):
                found.append(int(process.name))
        except OSError:
            continue  # it has just ended
    return found


def test_two_runs_do_not_share_a_directory(directory: Path) -> None:
    with alone(directory):
        run = subprocess.run(command(directory), capture_output=True, text=True, timeout=TIMEOUT_S)
    assert run.returncode == 1
    assert "another run is using" in run.stderr
