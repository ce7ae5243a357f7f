"""Decides when clients send their requests.

`Pace` makes requests due at a fixed rate whether or not earlier ones are answered (an open loop), or whenever a client
is free. `ClosedLoop` sends each client's next request as soon as its reply arrives, and summarizes a timed session.
"""

import asyncio
import resource
import time
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any

from benchmarks.harness.statistics import percentile

TIMEOUT_S = 1.0
"""How long requests that are due at the end may wait for a client. A working service needs far less."""
POLL_S = 0.01


class Pace:
    """Gives each free client the time at which its next request is due. Use it in one event loop only."""

    def __init__(self, rate_rps: float) -> None:
        """Prepare; at a fixed rate, requests become due only after `run` has started.

        Args:
            rate_rps: requests per second of all clients together. With 0, a request is due whenever a client is free.
        """
        self._rate_rps = rate_rps
        self._due: deque[float] = deque()
        self._came_due = asyncio.Event()
        self._is_over = False

    async def run(self) -> None:
        """Make requests due at the fixed rate, until this task is cancelled or `end` is called."""
        next_s = time.monotonic()
        while self._rate_rps and not self._is_over:
            now_s = time.monotonic()
            while next_s <= now_s:
                self._due.append(next_s)
                next_s += 1 / self._rate_rps
            self._came_due.set()
            await asyncio.sleep(max(0.0, next_s - now_s))

    async def next_due(self) -> float | None:
        """Wait for the next request; return its due time on the monotonic clock, or None after the end.

        Latency is measured from the due time. Otherwise a blocked client would hide how long its user had to wait.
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
        """Stop making requests due; return the number of due requests that no client was free to send.

        Due requests are dropped if no client takes them within `TIMEOUT_S`.
        """
        self._is_over = True
        self._came_due.set()
        end_s = time.monotonic() + TIMEOUT_S
        while self._due and time.monotonic() < end_s:
            await asyncio.sleep(POLL_S)
        unsent = len(self._due)
        self._due.clear()
        return unsent


class ClosedLoop:
    """One measurement: a warm-up, followed by a session in which latencies are recorded."""

    def __init__(self, requests_max: int = 0) -> None:
        """Stop after `requests_max` requests of all clients together; 0: only when the session ends."""
        self._requests_max = requests_max
        self._latencies_us: list[int] = []
        self._is_measuring = self._is_over = False
        self._sent = self._failed = self._slowest_us = 0

    async def drive[ResultT](
        self,
        send: Callable[[], Awaitable[ResultT]],
        is_answered: Callable[[ResultT], bool] = lambda _: True,
        interval_s: float = 0.0,
    ) -> None:
        """Run one client: call `send` repeatedly until the measurement ends.

        The client sends at most once in `interval_s`. Unlike with `Pace`, it does not catch up after a slow reply.
        """
        while not self._is_over and (not self._requests_max or self._sent < self._requests_max):
            self._sent += 1
            began_ns = time.monotonic_ns()
            result = await send()
            latency_us = (time.monotonic_ns() - began_ns) // 1000
            self._slowest_us = max(self._slowest_us, latency_us)
            if not is_answered(result):
                self._failed += 1
            elif self._is_measuring:
                self._latencies_us.append(latency_us)
            if interval_s:
                await asyncio.sleep(interval_s - latency_us / 1e6)

    async def measure(
        self,
        clients: Iterable[Coroutine[Any, Any, None]],
        warm_up_s: float,
        session_s: float,
        ends_early: Callable[[], bool] | None = None,
    ) -> dict[str, Any]:
        """Run `clients`, each of which calls `drive`, and return the figures of the session.

        `requests_sent`, `failed_requests` and `slowest_ms` include the warm-up, and the requests in flight at the end.
        An exception in a client ends the measurement. So does `ends_early`, which is asked once a second and may block.
        """
        tasks = [asyncio.create_task(client) for client in clients]
        await _run_for(warm_up_s, tasks)
        began_cpu_s, began_s = _cpu_seconds(), time.monotonic()
        self._is_measuring = True
        await _run_for(session_s, tasks, ends_early)
        self._is_measuring, self._is_over = False, True
        elapsed_s, cpu_s = time.monotonic() - began_s, _cpu_seconds() - began_cpu_s
        await asyncio.gather(*tasks)
        latencies_us = sorted(self._latencies_us)
        return {
            "requests": len(latencies_us),
            "requests_sent": self._sent,
            "failed_requests": self._failed,
            "session_s": round(elapsed_s, 3),
            "throughput_rps": round(len(latencies_us) / elapsed_s, 1),
            "latency_ms": {f"p{rank}": percentile(latencies_us or [0], rank / 100) / 1000 for rank in (50, 99)},
            "slowest_ms": self._slowest_us / 1000,
            "client_cpu_us_per_request": round(1e6 * cpu_s / max(1, len(latencies_us)), 1),
        }


async def _run_for(
    seconds: float, tasks: list[asyncio.Task[None]], ends_early: Callable[[], bool] | None = None
) -> None:
    end_s = time.monotonic() + seconds
    while (left_s := end_s - time.monotonic()) > 0:
        timeout_s = min(left_s, 1.0) if ends_early else left_s
        done, running = await asyncio.wait(tasks, timeout=timeout_s, return_when=asyncio.FIRST_EXCEPTION)
        for task in done:
            task.result()
        if not running or (ends_early and await asyncio.to_thread(ends_early)):
            return


def _cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return usage.ru_utime + usage.ru_stime
