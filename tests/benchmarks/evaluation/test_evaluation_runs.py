"""`spare bench run` with real cells of child processes: its output, resuming, and cleaning up."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from benchmarks.evaluation.matrix import SystemKey
from benchmarks.evaluation.profile import MODES, Mode
from benchmarks.evaluation.services import KeyValueService
from benchmarks.evaluation.systems import AloneSystem, CellSystem, Place, System, running
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.protocol.modes import mode_of
from tests.needs import IMPLIED, need
from tests.tiers import release

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.timeout(600)]
ROOT = Path(__file__).parents[3]
TIMEOUT_S = 240.0
WORDS = (
    "bench", "run", "--part", "load", "--service", "key-value", "--mode", "alone", "--mode", "spare",
    "--rounds", "2", "--session-s", "1", "--timeline-s", "2", "--saturating-clients", "4",
)  # fmt: skip
POINTS = 5


@pytest.fixture
def directory() -> Iterator[Path]:
    """A directory on a disk: in memory, writes would cost nothing."""
    place = ROOT / "var" / "tests" / f"evaluation-{os.getpid()}"
    place.mkdir(parents=True)
    yield place
    subprocess.run(["rm", "-rf", str(place)], check=True)


def start(directory: Path, *more: str) -> subprocess.Popen[str]:
    command = [sys.executable, "-P", "-m", "replica_manager", *WORDS, "--directory", str(directory), *more]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    return subprocess.Popen(command, text=True, cwd=ROOT, env=environment, **pipes)


def bench(directory: Path, *more: str) -> tuple[str, str]:
    """Run the command to its end; return its output and its progress lines."""
    with start(directory, *more) as process:
        output, told = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == 0, told
    return output, told


def traces(directory: Path) -> list[str]:
    """Return the processes that name the directory or have files there."""
    found = []
    for name in filter(str.isdigit, os.listdir("/proc")):
        try:
            words = Path("/proc", name, "cmdline").read_bytes().decode(errors="replace")
            place = os.readlink(f"/proc/{name}/cwd")
        except OSError:
            continue
        if int(name) != os.getpid() and (str(directory) in words or place.startswith(str(directory))):
            found.append(words)
    return found


def keys(directory: Path) -> list[str]:
    lines = (directory / "samples.jsonl").read_text().splitlines()
    return [record["key"] for record in map(json.loads, lines) if "key" in record]


@pytest.mark.parametrize("number", [signal.SIGINT, release(signal.SIGKILL)])
def test_an_interrupted_run_continues_with_the_same_command_and_measures_nothing_twice(
    directory: Path, number: signal.Signals
) -> None:
    with start(directory) as process:
        assert process.stderr is not None
        assert any(f"2/{POINTS} " in line for line in process.stderr)
        process.send_signal(number)
        process.communicate(timeout=TIMEOUT_S)
    if number is signal.SIGINT:
        assert process.returncode == ExitCode.INTERRUPTED
        assert not traces(directory)
        assert json.loads((directory / "report.json").read_text())["points_done"] == 2
    output, told = bench(directory)
    assert "resuming after 2 points: 3 points" in told
    measured = [key for key in keys(directory) if not key.startswith("run/")]
    assert len(measured) == len(set(measured)) == POINTS
    assert f"points {POINTS} of {POINTS}" in output
    assert not traces(directory)
    assert not list((directory / "cells").iterdir())
    check_report(directory, runs=2)
    output, told = bench(directory)
    assert "all points are already measured" in told
    assert len(keys(directory)) == POINTS + 2
    if number is signal.SIGINT:
        _, told = bench(directory, "--rounds", "1", "--timeline-s", "0")
        assert "earlier samples are in" in told
        assert len(list(directory.glob("*.jsonl"))) == 2


def test_cells_that_a_killed_run_has_left_are_removed_even_if_this_run_does_not_need_them(directory: Path) -> None:
    """They would keep running and disturb every later measurement."""
    words = ("--mode", "crash", "--rounds", "1")
    with start(directory, *words) as process:
        assert process.stderr is not None
        # Now the long session of SPARE alone is missing.
        assert any("3/4 " in line for line in process.stderr)
        process.kill()
        process.communicate(timeout=TIMEOUT_S)
    assert any("crash-key-value" in line for line in traces(directory))
    with start(directory, *words) as process:
        assert process.stderr is not None
        assert any("starting spare-key-value" in line for line in process.stderr)
        assert not any("crash-key-value" in line for line in traces(directory))
        process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == 0
    assert not traces(directory)


def check_report(directory: Path, runs: int) -> None:
    report = json.loads((directory / "report.json").read_text())
    assert {"commit", "command", "load_average", "steal_percent", "settings"} <= report.keys()
    assert len(report["runs"]) == runs
    assert {Path(file).name for file in report["plots"]} == {
        "throughput-clients.png", "cpu-time.png", "footprint-servers.png", "footprint-cell.png",
    }  # fmt: skip
    results: list[dict[str, Any]] = json.loads((directory / "results.json").read_text())
    found = {row["figure"]: row for row in results}
    assert found["throughput at saturation, SPARE / service alone"]["value"] > 0
    assert found["CPU, whole cell, SPARE / service alone"]["value"] > 1
    assert found["failed or lost requests in any of this"]["reached"] is True
    assert report["figures"] == results
    samples = [json.loads(line) for line in (directory / "samples.jsonl").read_text().splitlines()]
    for sample in (record["sample"] for record in samples if "spare" in record.get("key", "")):
        assert {part["role"] for part in sample["components"]} == {"manager", "witness", "active", "passive"}
        assert sample["requests"] > 0 == sample["failed_requests"]
        assert sum(sample["private_bytes"].values()) > 64 * sample["requests"], "votes and entries"
        assert sum(part["write_bytes"] for part in sample["components"] if part["role"] == "manager") > 0


def test_a_directory_in_memory_is_refused_and_not_made() -> None:
    place = Path(f"/dev/shm/spare-evaluation-{os.getpid()}")
    with start(place) as process:
        _, complaints = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == ExitCode.ERROR
    assert "writes would cost nothing" in complaints
    assert not place.exists()


@pytest.mark.parametrize(
    ("mode", "has_networks"), [*((mode, True) for mode in MODES), ("alone", False), ("spare", False)]
)
def test_a_system_of_every_mode_has_its_servers(directory: Path, mode: Mode, has_networks: bool) -> None:
    """With networks of its own, and without the rights to make them."""
    if has_networks:
        need(*IMPLIED["netns"])
    key = SystemKey(mode, "key-value", "", 0 if mode == "alone" else 1, 100 if mode == "spare" else 0)
    place = Place(directory, directory, has_networks=has_networks)
    with running(key, KeyValueService(), place, lambda _: None) as system:
        check_system(system, mode, has_networks)
    assert not traces(directory)


def check_system(system: System, mode: Mode, has_networks: bool) -> None:
    system.wait_until_ready()
    roles = [part.role for part in system.components()]
    if mode == "alone":
        assert isinstance(system, AloneSystem)
        assert roles == ["active"]
        return
    assert isinstance(system, CellSystem)
    servers = mode_of(mode, 1).server_count
    assert len(system.addresses) == roles.count("manager") == roles.count("active") == servers
    assert roles.count("passive") == (servers if mode == "spare" else 0)
    carried = system.carried()
    assert (carried.public is not None) == has_networks
    assert carried.private is not None
    assert all(carried.private[f"manager {server}"] > 0 for server in range(servers))
