"""Timeouts run slower on an overloaded host, and restart on progress."""

import asyncio
import os
from types import SimpleNamespace

import pytest

from replica_manager.system import host_load
from replica_manager.system.host_load import LoadTimer, load_timeout


@pytest.mark.parametrize(
    ("load", "is_fixed", "left_s"), [(0.3, False, 68), (8, False, 92), (900, False, 98), (8, True, 68)]
)
def test_time_counts_less_under_load(monkeypatch, load, is_fixed, left_s) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0)
    monkeypatch.setattr(host_load, "time", clock)
    monkeypatch.setattr(os, "cpu_count", lambda: 2)
    monkeypatch.setattr(os, "getloadavg", lambda: (load, 0, 0))
    timer = LoadTimer(100, is_fixed=is_fixed)
    clock.monotonic = lambda: 32
    assert timer.left_s() == left_s
    timer.restart()
    assert timer.left_s() == (left_s if is_fixed else 100)


def test_a_block_ends_with_a_timeout_only_if_it_takes_too_long() -> None:
    async def wait(limit_s: float, needed_s: float) -> str:
        async with load_timeout(limit_s):
            return await asyncio.sleep(needed_s, "done")

    assert asyncio.run(wait(600, 0.01)) == "done"
    with pytest.raises(TimeoutError):
        asyncio.run(wait(0.01, 600))
