"""When requests are due: at a given rate, whether or not earlier ones are answered, or as soon as somebody is free."""

import asyncio
import time
from collections import deque

TIMEOUT_S = 1.0
"""For what is due at the end: a service that goes on takes it in far less, however busy the machine is."""
POLL_S = 0.01


class Pace:
    """Hands out the moments at which requests are due, to whoever asks next; for one event loop."""

    def __init__(self, rate_rps: float) -> None:
        """Nothing is due before `run`.

        Args:
            rate_rps: requests per second of all together; 0: one is due whenever somebody asks.
        """
        self._rate_rps = rate_rps
        self._due: deque[float] = deque()
        self._came_due = asyncio.Event()
        self._is_over = False

    async def run(self) -> None:
        """Let requests become due until this is cancelled, or over."""
        next_s = time.monotonic()
        while self._rate_rps and not self._is_over:
            now_s = time.monotonic()
            while next_s <= now_s:
                self._due.append(next_s)
                next_s += 1 / self._rate_rps
            self._came_due.set()
            await asyncio.sleep(max(0.0, next_s - now_s))

    async def next_due(self) -> float | None:
        """Return when the next request is due, on the monotonic clock; None: no more.

        A latency counts from that moment: who is held up must not hide how long its user waited.
        """
        while self._due or not self._is_over:
            if self._due:
                return self._due.popleft()
            if not self._rate_rps:
                return time.monotonic()
            self._came_due.clear()
            await self._came_due.wait()
        return None

    async def end(self) -> int:
        """Let nothing more become due; return how many requests that are due nobody is free to send.

        They are still handed out for a moment, and given up then.
        """
        self._is_over = True
        self._came_due.set()
        end_s = time.monotonic() + TIMEOUT_S
        while self._due and time.monotonic() < end_s:
            await asyncio.sleep(POLL_S)
        unsent = len(self._due)
        self._due.clear()
        return unsent
