"""Samples as a run would have them, without any system: every mode uses what its table here says."""

from typing import Any

import msgspec

from benchmarks.evaluation.matrix import LoadWork, plan
from benchmarks.evaluation.profile import QUICK, Profile
from benchmarks.evaluation.samples import ComponentUse, LoadSample, Refresh

PROFILE = QUICK
CPU = {"alone": 1.0, "crash": 2.0, "appbft": 3.0, "spare": 2.02}
WRITES = {"alone": 100, "crash": 200, "appbft": 300, "spare": 280}
PRIVATE = {"alone": 0, "crash": 1000, "appbft": 2000, "spare": 1010}


def part(name: str, role: str, cpu_s: float, writes: int) -> ComponentUse:
    server = 0 if role != "witness" else -1
    return ComponentUse(name=name, role=role, server=server, cpu_s=cpu_s, write_bytes=writes, memory_bytes=1 << 20)


def sample_of(work: LoadWork, drift: float = 1.0) -> LoadSample:
    """A sample whose use is that of its mode, times what the machine does to everybody in this round."""
    mode = work.system.mode
    passive = 0.004 * CPU[mode] if mode == "spare" else 0.0
    return LoadSample(
        system=work.system.key, mode=mode, f=work.system.f, batch=work.system.batch, clients=work.load.clients,
        think_time_scale=work.load.think_time_scale, round=work.round, is_timeline=work.is_timeline,
        throughput_rps=100.0 / drift * (0.98 if mode == "spare" else 1.0), p50_ms=3.0, p99_ms=9.0, session_s=4.0,
        requests=100, failed_requests=0, window_s=6.0,
        components=[
            part("manager 0", "manager", 0.0, 1000),
            part("s0.g1", "active", (CPU[mode] - passive) * drift, WRITES[mode] - 40),
            part("s0.g2", "passive", passive * drift, 40),
        ],
        public_bytes={"manager 0": 5000}, private_bytes={"manager 0": PRIVATE[mode] * work.system.f},
        energy_j=None, refreshes=[Refresh(0, 100, 50.0), Refresh(1, 3, 900.0)] if mode == "spare" else [],
        is_disturbed=False, load_average=[1.0, 1.0, 1.0], steal_percent=0.0, series=[],
    )  # fmt: skip


def samples_of(profile: Profile) -> dict[str, Any]:
    """What the journal of a whole run has."""
    found: dict[str, Any] = {}
    for stage in plan(profile):
        for point in stage.points:
            if isinstance(point.work, LoadWork):
                drift = 1.0 + point.work.round
                found[point.key] = msgspec.to_builtins(sample_of(point.work, drift))
            else:
                found[point.key] = {"duration_s": 42.0}
    return found
