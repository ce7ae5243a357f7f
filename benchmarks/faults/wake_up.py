"""Measures the time to pause and to resume a domain, which a refresh needs in addition to applying its updates.

The hypervisor is called in the same way as by a replica manager.
"""

import asyncio
import time
from pathlib import Path
from typing import Any

from benchmarks.harness.single_domain import DomainSource, FreshDomain, fresh_domain
from benchmarks.harness.statistics import median_interval, percentile
from replica_manager.core.execution.feed import PowerAction

ROUNDS = 50
ACTIONS = (PowerAction.SUSPEND, PowerAction.RESUME)


def measure_wake_up(directory: Path, source: DomainSource, rounds: int = ROUNDS) -> list[dict[str, Any]]:
    """Return one row for pausing and one for resuming, in ms. `low_ms` and `high_ms` bound the 95 % interval.

    Args:
        directory: for the domain's files, which are removed afterwards.
        source: how to boot the domain.
        rounds: how often to pause and resume it.

    Raises:
        DomainFailed, HypervisorError, ImageError: the domain does not boot, or exits.
    """
    times_ms = asyncio.run(_measure(directory, source, rounds))
    return [_row(action, samples) for action, samples in times_ms.items()]


def _row(action: PowerAction, samples_ms: list[float]) -> dict[str, Any]:
    middle = median_interval(samples_ms)
    return {
        "action": action.value,
        "median_ms": round(middle.value, 2),
        "low_ms": round(middle.low, 2),
        "high_ms": round(middle.high, 2),
        "p90_ms": round(percentile(samples_ms, 0.9), 2),
        "samples_ms": [round(sample, 2) for sample in samples_ms],
    }


async def _measure(directory: Path, source: DomainSource, rounds: int) -> dict[PowerAction, list[float]]:
    times_ms: dict[PowerAction, list[float]] = {action: [] for action in ACTIONS}
    async with fresh_domain(directory, source) as domain:
        for _ in range(rounds):
            for action in ACTIONS:
                times_ms[action].append(await _timed(domain, action))
    return times_ms


async def _timed(domain: FreshDomain, action: PowerAction) -> float:
    began_s = time.perf_counter()
    await domain.power(action)
    return 1000 * (time.perf_counter() - began_s)
