"""The benchmark of the generic adapter runs and reports.  Its figures are not judged here."""

import json
from pathlib import Path

import pytest

from benchmarks.sites.overhead import Pair, run_overhead, summarize
from images.overlay import PROJECT_ROOT
from tests.tiers import long, release


def test_the_ratio_is_the_median_of_the_pairs() -> None:
    summary = summarize([Pair("a", 1, 2, 3), Pair("b", 10, 10, 12), Pair("c", 100, 100, 101)])
    assert (summary["ratio"], summary["is_within_target"]) == (1.2, False)


@pytest.mark.vm
@pytest.mark.parametrize("service", [long("dokuwiki"), release("django")])
def test_every_request_of_the_flow_is_measured_on_both_sides(service: str, tmp_path: Path) -> None:
    summary = run_overhead([service], PROJECT_ROOT / "var" / "images", 1, tmp_path, lambda _: None)[service]
    pairs = json.loads((tmp_path / "report.json").read_text())["pairs"][service]
    assert len(pairs) == summary["requests"] > 10
    assert all(pair["alone_until_idle_ms"] >= pair["alone_ms"] > 0 < pair["wrapped_ms"] for pair in pairs)
