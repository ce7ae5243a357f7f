"""`spare bench null`: its ratios and verdicts, and one short run whose speed is not judged."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from benchmarks.null.run import PLAIN_PYTHON, Sample, Series, null_figures
from replica_manager.cli.root import spare
from replica_manager.system.compiled import PURE_VARIABLE


def samples(speeds: dict[str, float]) -> dict[Series, list[Sample]]:
    """Each round is slower than the one before. Cells write at half of their speed."""
    found: dict[Series, list[Sample]] = {}
    for system, speed in speeds.items():
        for kind, factor in (("request", 1), ("write", 1 if system == "unreplicated" else 0.5)):
            rates = [speed * factor / drift for drift in range(1, 8)]
            group = [Sample({"throughput_rps": rate, "latency_ms": {"p50": 1 / rate}}, {}, {}) for rate in rates]
            found |= {Series(kind, system, clients): group for clients in (1, 64)}
    return found


def test_the_null_request_is_judged_and_the_null_write_is_reported() -> None:
    found = {one.figure: one for one in null_figures(samples({"spare": 25, "unreplicated": 100}), "spare")}
    assert {name: (one.value, one.reached) for name, one in found.items() if one.goal} == {
        "null request, 64 clients, throughput, spare / unreplicated": (0.25, True),
    }
    assert found["null write, 64 clients, throughput, spare / unreplicated"].value == 0.125


def test_the_gain_of_the_compiled_modules_has_no_target() -> None:
    found = list(null_figures(samples({"spare": 25, PLAIN_PYTHON: 20}), "spare", others=(PLAIN_PYTHON,)))
    assert [(figure.value, figure.goal) for figure in found] == [(0.8, None), (1.25, None)] * 2


@pytest.mark.slow
def test_plain_python_is_not_compared_with_itself(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(PURE_VARIABLE, "1")
    done = CliRunner().invoke(spare, ["bench", "null", "--directory", str(tmp_path), "--plain-python"])
    assert done.exit_code == 1
    assert "needs servers that run compiled" in done.output


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_run_measures_reads_and_writes_of_both_systems(tmp_path: Path) -> None:
    words = ["--directory", str(tmp_path), "--rounds", "1", "--session-s", "1", "--memory-requests", "0"]
    done = CliRunner().invoke(spare, ["bench", "null", *words])
    assert done.exit_code == 0, done.output
    report = json.loads((tmp_path / "report.json").read_text())
    for rows in (report["runs"], report["write_runs"]):
        assert {row["system"] for row in rows} == {"spare", "unreplicated"}
        assert all(row["throughput_rps"] > 0 == row["failed_requests"] for row in rows)
    assert report["write_replication"]["spare"]["votes_per_request"] >= 2
    assert [one["rounds"] for one in report["figures"]] == [1] * 4
