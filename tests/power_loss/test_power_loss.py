"""The short form of `make power-loss`: a cell of child processes loses its power."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.harness.environment import PROJECT
from tests.power_loss.rounds import COMMON_CAUSES, moment_of
from tests.tiers import release

pytestmark = [pytest.mark.disk, pytest.mark.long, pytest.mark.timeout(600)]

LONGEST_S = 500.0
LOST_ROUNDS_MAX = 4
"""One lost token is enough; but the kernel may have written everything just before a cut, or so little that the cell
does not come back and nobody can tell what is lost."""


def _play(directory: Path, *words: str) -> tuple[int, list[dict[str, object]]]:
    """Run the command; return its exit code and the rows of its report."""
    command = [
        sys.executable,
        "-m",
        "tests.power_loss",
        "--driver",
        "subprocess",
        "--directory",
        str(directory),
        *words,
    ]
    done = subprocess.run(command, check=False, capture_output=True, text=True, timeout=LONGEST_S, cwd=PROJECT)
    assert (directory / "report.json").exists(), done.stderr
    rows: list[dict[str, object]] = json.loads((directory / "report.json").read_text())["rounds"]
    assert rows, done.stderr
    return done.returncode, rows


def test_nothing_acknowledged_is_lost_in_power_cuts(tmp_path: Path) -> None:
    """One cut happens under load, and another while the cell restarts."""
    assert [moment_of(number) for number in (1, 2)] == ["load", "twice"]
    code, rows = _play(tmp_path, "--rounds", "2", "--seed", "5")
    assert (code, len(rows)) == (0, 2), rows
    assert all(row["is_right"] for row in rows)


@pytest.mark.parametrize("cause", COMMON_CAUSES)
@pytest.mark.parametrize("rounds", [1, release(3)])
def test_nothing_acknowledged_is_lost_in_a_common_cause(cause: str, rounds: int, tmp_path: Path) -> None:
    code, rows = _play(tmp_path, "--rounds", str(rounds), "--seed", "5", "--cause", cause)
    assert (code, [row["moment"] for row in rows]) == (0, [cause] * rounds), rows


def test_a_log_that_is_never_synced_loses_what_was_acknowledged(tmp_path: Path) -> None:
    """This shows that the test would detect a loss."""
    for rounds in range(1, LOST_ROUNDS_MAX + 1):  # the same command again goes on
        code, rows = _play(tmp_path, "--rounds", str(rounds), "--seed", "5", "--durability", "none")
        if code == 0:
            break
    assert code == 0
    assert any(row["lost"] for row in rows)
