"""How much slower than usual programs run on this host, and timeouts that allow for it.

Source: proc(5), `/proc/loadavg`: the average counts tasks that wait for a processor or a disk.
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
    """Return the load average per processor: from 1, for a host that keeps up, to `SLOWDOWN_MAX`."""
    try:
        load = os.getloadavg()[0]
    except OSError:
        return 1.0
    return min(SLOWDOWN_MAX, max(1.0, load / (os.cpu_count() or 1)))


class LoadTimer:
    """A timeout that runs slower while the host is overloaded."""

    def __init__(self, limit_s: float, *, is_fixed: bool = False) -> None:
        """Start now.  `is_fixed`: the user has asked for this limit, so neither load nor progress extends it."""
        self._limit_s = limit_s
        self._is_fixed = is_fixed
        self._used_s, self._checked_s = 0.0, time.monotonic()

    def restart(self) -> None:
        """Start again, because there was progress."""
        if not self._is_fixed:
            self._used_s, self._checked_s = 0.0, time.monotonic()

    def left_s(self) -> float:
        """Return the time that is left on a host that keeps up; 0: expired.  Call it at least every few seconds."""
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
