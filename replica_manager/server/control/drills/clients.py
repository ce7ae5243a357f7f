"""Measures what a server's clients notice during a drill, and stands in for them while the cell is idle."""

import asyncio
import itertools
import time
from collections.abc import Callable

from replica_manager.protocol.drills import ClientFigures
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.requests import Outcome, Submission
from replica_manager.server.control.service_requests import OneRequest
from replica_manager.server.replica import ReplicaServer
from replica_manager.server.tally import Tally

IDLE_S = 0.25
"""A cell that has ordered no request for this long gets a probe."""
PAUSE_FACTOR, PAUSE_S_MAX = 4, 10.0
"""After a probe, the pause is this multiple of its response time, so that probes do not saturate a slow service."""


class ClientMeter:
    """Reads the server's counts for one period, which starts when the meter is created."""

    def __init__(self, tally: Tally, figures: ClientFigures) -> None:
        """`update` writes to `figures`. Only the newest meter of a tally is valid."""
        self._tally = tally
        self._figures = figures
        self._start, self._started_s = self._totals(), time.perf_counter()
        tally.slowest_ms = 0.0

    def update(self) -> None:
        """Bring the figures up to date. A request that is still waiting counts towards the slowest reply."""
        figures, now_s = self._figures, time.perf_counter()
        answered, failed, refused, total_ms = (new - old for new, old in zip(self._totals(), self._start, strict=True))
        figures.answered, figures.failed, figures.refused = int(answered), int(failed), int(refused)
        figures.total_ms = total_ms
        oldest_s = next((one for one in self._tally.arrivals.values() if one >= self._started_s), now_s)
        figures.slowest_ms = max(self._tally.slowest_ms, 1000 * (now_s - oldest_s))

    def _totals(self) -> tuple[float, ...]:
        """Refusals other than `UNAVAILABLE` are left out: they are the client's own fault."""
        report = self._tally.report()
        answered, failed = report["requests"]["answered"], report["requests"]["failed"]
        return answered, failed, self._tally.outcomes[Outcome.UNAVAILABLE], report["latency"]["sum_ms"]


async def probe_while_idle(server: ReplicaServer, path: str, on_probe: Callable[[], None]) -> None:
    """Request `path`, one request at a time, whenever no client of any server has sent one. Runs until cancelled."""
    request = f"GET {path} HTTP/1.1\r\nHost: localhost\r\nUser-Agent: spare-drill\r\n\r\n".encode()
    client: ClientId | None = None
    pause_s = 0.0
    for number in itertools.count(1):
        newest_us = server.core.cell.last_timestamp_us
        await asyncio.sleep(max(IDLE_S, pause_s))
        if server.core.cell.last_timestamp_us != newest_us or server.core.faults.lowest_open() is not None:
            continue
        sink, sent_s = OneRequest(), time.monotonic()
        if client is None:
            server.open_client(sink, 0)
            client = await sink.opened
        if client is not None:
            server.submit(sink, Submission(client, number, request))
            outcome, _ = await sink.answered
            on_probe()
            pause_s = min(PAUSE_S_MAX, PAUSE_FACTOR * (time.monotonic() - sent_s))
            client = None if outcome is Outcome.UNKNOWN_CLIENT else client
