"""The figures of `spare bench agreement` can be drawn from whatever was measured."""

from pathlib import Path
from typing import Any

import pytest

from benchmarks.replicated_logs.plots import plot_report

pytestmark = [pytest.mark.long, pytest.mark.slow]


def row(system: str, outstanding: int, value: float) -> dict[str, Any]:
    figure = {"low": value, "median": value, "high": value}
    return {
        "durability": "none", "system": system, "payload_bytes": 1024, "outstanding": outstanding,
        "throughput_rps": figure, "p50_ms": figure,
    }  # fmt: skip


@pytest.mark.parametrize("value", [0.23, 6.25, 48.86, 1020.16, 1549.06])
def test_a_single_figure_can_be_drawn(tmp_path: Path, value: float) -> None:
    """matplotlib 3.11 gives an axis with one value on it no height for some values, and divides by it."""
    files = plot_report({"systems": [row("pysyncobj", 4, value)]}, tmp_path)
    assert {file.name for file in files if file.stat().st_size} == {"agreement-none.pdf", "agreement-none.png"}
