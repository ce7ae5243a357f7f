"""The verdicts of the part `growth`, and its check of the machine."""

from pathlib import Path
from typing import Any

import pytest

from benchmarks.harness.load.results import LoadFailed
from benchmarks.recovery.large_state import GrowthSettings, require_room
from benchmarks.recovery.targets import MIB, targets

ROW = {"is_complete": True, "requests": 9, "refused_requests": 0, "failed_requests": 0, "unsent_requests": 0}


def missed(large: dict[str, Any], peak_mib: int = 250, digest: str = "a") -> list[str]:
    growth = {
        "recoveries": [
            {**ROW, "state_bytes": MIB, "duration_s": 2},
            {**ROW, "state_bytes": 10 * MIB, "duration_s": 22, **large},
        ],
        "checkpoint": {"digests": {"s0.g1": "a", "s1.g1": digest}},
        "domain_count": 2,
        "manager_peak_bytes": {"manager 0": MIB, "manager 1": peak_mib * MIB},
    }
    return [target["name"] for target in targets({"growth": growth}, "subprocess") if not target["is_met"]]


def test_each_target_is_missed_just_beyond_its_limit() -> None:
    assert missed({}) == []
    assert missed({"duration_s": 22.1}) == ["growth_time_ratio"]
    assert missed({"is_complete": False}) == ["growth_complete_recoveries"]
    for name in ("refused_requests", "failed_requests", "unsent_requests"):
        assert missed({name: 1}) == ["growth_refused_requests"]
    assert missed({}, peak_mib=251) == ["growth_manager_peak_mib"]
    assert missed({}, digest="b") == ["growth_states"]


def test_a_state_that_would_exhaust_the_memory_is_refused(tmp_path: Path) -> None:
    with pytest.raises(LoadFailed, match=r"MiB of memory.*lower --state-mib"):
        require_room(GrowthSettings(state_mib=1 << 30), tmp_path)
