"""Measures how overloaded this host is, and provides timeouts that stretch accordingly.

Source: proc(5), `/proc/loadavg`: the average counts tasks that are running or waiting for a CPU or a disk.
"""

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator

SLOWDOWN_MAX = 16.0
"""No timeout is extended by more than this factor."""
CHECK_S = 1.0


def slowdown() -> float:
    """Return the load average per CPU, limited to the range from 1 (not overloaded) to `SLOWDOWN_MAX`."""
    try:
        load = os.getloadavg()[0]
    except OSError:
        return 1.0
    return min(SLOWDOWN_MAX, max(1.0, load / (os.cpu_count() or 1)))


class LoadTimer:
    """A timeout that runs slower while the host is overloaded."""

    def __init__(self, limit_s: float, *, is_fixed: bool = False) -> None:
        """Start the timer. Set `is_fixed` for a limit that the user chose: neither load nor progress extends it."""
        self._limit_s = limit_s
        self._is_fixed = is_fixed
        self._used_s, self._checked_s = 0.0, time.monotonic()

    def restart(self) -> None:
        """Restart the timer after progress, unless it is fixed."""
        if not self._is_fixed:
            self._used_s, self._checked_s = 0.0, time.monotonic()

    def left_s(self) -> float:
        """Return the remaining time at normal load; 0 if the timer has expired. Call it at least every few seconds."""
        now_s = time.monotonic()
        self._used_s += (now_s - self._checked_s) / (1.0 if self._is_fixed else slowdown())
        self._checked_s = now_s
        return max(0.0, self._limit_s - self._used_s)


@contextlib.asynccontextmanager
async def load_timeout(limit_s: float) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, measured by a `LoadTimer`."""
    loop, timer = asyncio.get_running_loop(), LoadTimer(limit_s)

    handle: asyncio.Handle

    def check() -> None:
        nonlocal handle
        if left_s := timer.left_s():
            handle = loop.call_later(min(left_s + 0.01, CHECK_S), check)
        else:
            timeout.reschedule(loop.time())

    async with asyncio.timeout(None) as timeout:
        handle = loop.call_soon(check)
        try:
            yield
        finally:
            handle.cancel()
