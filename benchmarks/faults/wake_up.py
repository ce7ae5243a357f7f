"""How long it takes to suspend a domain and to wake it up: what a refresh costs beside its updates.

Asked as a manager asks it.  Source: design "Numbers to reach".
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
    """Return a row for suspending and one for resuming, with milliseconds; `low_ms` and `high_ms`: 95 %.

    Args:
        directory: for the domain's files; removed afterwards.
        source: what the domain is.
        rounds: how often it is suspended.

    Raises:
        DomainFailed, HypervisorError, ImageError: it does not boot, or ends.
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
