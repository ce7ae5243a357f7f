"""`spare bench lanes`: its figures, its checks of the replies, and one short run."""

import asyncio
import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from benchmarks.commands import bench
from benchmarks.harness.single_domain import DOMAIN, DomainFailed, FreshDomain
from benchmarks.lanes.run import KnownRead, summarize, throughput
from benchmarks.lanes.workloads import WORKLOADS
from exec_wrapper.protocol.wire import Read, ReadDone, ToWrapper


def test_the_command_offers_every_workload() -> None:
    assert tuple(WORKLOADS) == bench.WORKLOADS


@pytest.mark.parametrize(("target", "verdict"), [(2.0, True), (2.1, False), (None, None)])
def test_the_ratio_is_the_median_of_the_ratios_within_rounds(target: float | None, verdict: bool | None) -> None:
    result = summarize([10, 20, 40], [30, 20, 80], target)
    assert result["ratio"] == {"value": 2, "low": 1, "high": 3}
    assert result["is_within_target"] is verdict


@pytest.mark.parametrize("answer", [ReadDone(0, False, b""), ReadDone(0, True, b"another page")])
def test_a_declined_or_different_reply_is_no_throughput(answer: ReadDone) -> None:
    class Wrong(FreshDomain):
        def send(self, message: ToWrapper) -> None:
            self.on_domain_frames(DOMAIN, [answer])

    known = KnownRead(Read(0, 1, 0, bytes(32), b"G"), ReadDone(0, True, b"page"))
    with pytest.raises(DomainFailed, match="declined or got a different reply"):
        asyncio.run(throughput(Wrong(), [known], 1, 60))


@pytest.mark.slow
def test_a_short_run_reports_every_round(tmp_path: Path) -> None:
    words = ["--directory", str(tmp_path), "--workload", "waiting", "--lanes", "2", "--rounds", "2"]
    result = CliRunner().invoke(bench.lanes_command, [*words, "--session-s", "0.1"], catch_exceptions=False)
    assert "waiting" in result.stdout
    rounds = json.loads((tmp_path / "report.json").read_text())["workloads"]["waiting"]["rounds"]
    assert len(rounds["one_lane_rps"]) == len(rounds["many_lanes_rps"]) == 2
    assert 0 < max(rounds["one_lane_rps"]) <= 20, "one lane cannot exceed one read in 50 ms"
