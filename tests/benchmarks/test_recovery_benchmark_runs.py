"""`spare bench recovery` on cells of child processes: what it measures, and that nothing is left."""

import json
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from benchmarks.harness.journal import parse
from benchmarks.recovery.phases import PHASES
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.cli.root import spare
from replica_manager.config.loader import load
from replica_manager.config.paths import CellPaths
from replica_manager.deploy.machine.cleanup import has_leftovers
from replica_manager.deploy.machine.network.cell_network import LoopbackNetwork
from rubis_adapter.tiers.service_processes import DatabaseKind
from tests.rubis_adapter.replicas import NEEDS

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.timeout(900)]
ROOT = Path(__file__).parents[2]
TIMEOUT_S = 120.0
WORDS = ["bench", "recovery", "--driver", "subprocess", "--cpu-weight-background", "1"]
"""With less, boots would yield to all other tests, while this one's load goes on."""


def bench(directory: Path, *words: str) -> dict[str, Any]:
    """Run the command; return its report."""
    done = CliRunner().invoke(spare, [*WORDS, "--directory", str(directory), *words])
    assert done.exit_code == 0, done.output
    assert not has_leftovers(CellPaths.of(load(directory / "cell.toml")), LoopbackNetwork())
    report: dict[str, Any] = json.loads((directory / "report.json").read_text())
    assert {"commit", "command", "load_average", "load_average_after", "steal_percent"} <= report.keys()
    assert all(target["is_met"] for target in report["bars"])
    assert all(f"reached: {target['sentence']}" in done.output for target in report["bars"])
    return report


@pytest.mark.release
@pytest.mark.db
@pytest.mark.needs(*NEEDS[DatabaseKind.MARIADB])
def test_two_recoveries_under_load_renew_every_domain_and_no_request_fails(tmp_path: Path) -> None:
    """At half of the saturation throughput, and then one more at saturation."""
    words = ("--part", "load", "--recoveries", "2", "--interval-s", "3", "--saturation-s", "2", "--users", "8")
    printed = bench(tmp_path, *words)
    found = printed["load"]
    assert found["load_rps"] == pytest.approx(found["saturation_rps"] / 2, abs=0.1)
    assert found["half"]["failed_requests"] == 0 < found["half"]["requests"]
    first, second = found["half"]["recoveries"]
    assert second["began_us"] - first["ended_us"] >= 3_000_000
    for row in (first, second, *found["saturated"]["recoveries"]):
        assert tuple(row["phases_s"]) == PHASES
        assert sum(row["phases_s"].values()) == pytest.approx(row["duration_s"], abs=0.01)
        assert row["throughput_ratio"] > 0
        assert row["machine_slowdown"] > 0
        assert row["slowest_reply_ms"] >= row["latency_ms"]["p50"] > 0
        assert [one["server"] for one in row["servers"]] == [0, 1]
    assert found["served_at_start"] == ["s0.g1", "s0.g2", "s1.g1", "s1.g2"]
    assert not set(found["checkpoint"]["digests"]) & set(found["served_at_start"])
    assert {file.name for file in tmp_path.glob("*.png")} == {"recoveries.png", "recovery.png", "saturated.png"}
    assert (printed["failed_requests"], printed["load_rps"], len(printed["recoveries"])) == (0, found["load_rps"], 2)


def test_two_sizes_of_state_are_recovered_under_writes(tmp_path: Path) -> None:
    """The targets that depend on time are computed, but not required."""
    words = [*WORDS, "--directory", str(tmp_path), "--part", "growth", "--state-mib", "2", "--saturation-s", "1"]
    done = CliRunner().invoke(spare, [*words, "-o", "json"], catch_exceptions=False)
    assert done.stdout, done.stderr
    report = json.loads(done.stdout)
    small, large = report["growth"]["recoveries"]
    assert large["parts"] > 9 * small["parts"] - 9 > 0
    assert all(row["refused_requests"] == row["failed_requests"] == 0 < row["requests"] for row in (small, large))
    met = {target["name"] for target in report["bars"] if target["is_met"]}
    assert {"growth_complete_recoveries", "growth_manager_peak_mib", "growth_states"} <= met


@pytest.mark.release
@pytest.mark.db
@pytest.mark.needs(*NEEDS[DatabaseKind.MARIADB])
def test_a_cell_with_mariadb_restarts_and_a_server_returns_without_losing_a_write(tmp_path: Path) -> None:
    words = [*WORDS, "--directory", str(tmp_path), "--part", "restarts", "--database-mib", "1", "2", "--restarts", "1"]
    done = CliRunner().invoke(spare, [*words, "--missed-writes", "5", "-o", "json"], catch_exceptions=False)
    assert done.stdout, done.stderr
    report = json.loads(done.stdout)
    small, large = report["restarts"]["sizes"]
    assert large["snapshots_loaded"] == 1, "only the server that stays loads one"
    values = {target["name"]: target["value"] for target in report["bars"]}
    assert values["return_time_ratio"] == round(large["return_s"] / small["return_s"], 2)
    assert 10 < values["restarts_manager_peak_mib"] < 250
    assert not (tmp_path / "generated-state").exists()


def test_after_ctrl_c_nothing_is_left(tmp_path: Path) -> None:
    words = [sys.executable, "-P", "-m", "replica_manager", *WORDS, "--directory", str(tmp_path)]
    with subprocess.Popen(
        [*words, "--part", "growth", "--state-mib", "2"], stderr=subprocess.PIPE, text=True, cwd=ROOT
    ) as process:
        assert process.stderr is not None
        assert any("generating a state" in line for line in process.stderr)
        process.send_signal(signal.SIGINT)
        _, complaints = process.communicate(timeout=TIMEOUT_S)
    assert process.returncode == ExitCode.INTERRUPTED, complaints
    assert not parse((tmp_path / "rounds/samples.jsonl").read_bytes()).samples, "half a part is none"
    config = load(tmp_path / "cell.toml")
    assert not has_leftovers(CellPaths.of(config), LoopbackNetwork())
    assert not Path(config.cell.state_dir).exists()
