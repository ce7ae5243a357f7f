"""Runs an emulation through its phases, with all clients on one event loop."""

import asyncio
import math
import resource
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

from rubis_adapter.client_emulator.emulated_client import EmulatedClient
from rubis_adapter.client_emulator.http_client import HttpClient
from rubis_adapter.client_emulator.report import EmulationReport
from rubis_adapter.client_emulator.settings import EmulatorSettings, EndSession, Phase, Progress
from rubis_adapter.client_emulator.statistics import SessionStatistics
from rubis_adapter.client_emulator.transitions import load_mix
from rubis_adapter.client_emulator.visitor import Visitor
from rubis_adapter.errors import InvalidSettings

PROGRESS_INTERVAL_S: Final = 1.0
FINISHING_POLL_S: Final = 0.05
FINISHING_MARGIN_S: Final = 1.0
SPARE_DESCRIPTORS: Final = 64
"""File descriptors reserved for uses other than the clients' connections."""


async def run_emulation(settings: EmulatorSettings, progress: Callable[[Progress], None]) -> EmulationReport:
    """Run all phases and wait for the last replies.

    Args:
        progress: Called about once per second, and once at the end. It may raise `EndSession`.

    Returns:
        The report on the measured phase. Failed requests are counted in it and do not raise.

    Raises:
        InvalidSettings: The open file limit does not allow one connection per client.
    """
    require_descriptors(settings.clients)
    loop = asyncio.get_running_loop()
    start_s = loop.time()
    begin_s = start_s + settings.up_ramp_s
    statistics = SessionStatistics(begin_s, begin_s + settings.session_s)
    clients = _make_clients(settings, loop, statistics)
    try:
        for number, client in enumerate(clients):
            share = number / len(clients)
            stop_s = begin_s + settings.session_s + settings.down_ramp_s * share
            client.start(start_s + settings.up_ramp_s * share, stop_s)
        await _Watch(settings, clients, statistics, start_s, progress).run()
    except EndSession:
        settings = replace(settings, session_s=min(settings.session_s, max(PROGRESS_INTERVAL_S, loop.time() - begin_s)))
        del statistics.completed_per_second[math.ceil(settings.session_s) :]
    finally:
        for client in clients:
            client.close()
    return EmulationReport(settings, statistics)


def require_descriptors(clients: int) -> None:
    """Raise this process's open file limit so that every client can have a connection.

    Raises:
        InvalidSettings: The hard limit is too low.
    """
    wanted = clients + SPARE_DESCRIPTORS
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        if hard != resource.RLIM_INFINITY and hard < wanted:
            raise InvalidSettings(f"{clients} clients need {wanted} open files, but the hard limit is {hard}")
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def _make_clients(
    settings: EmulatorSettings, loop: asyncio.AbstractEventLoop, statistics: SessionStatistics
) -> Sequence[EmulatedClient]:
    table = load_mix(settings.mix)
    return [
        EmulatedClient(
            loop,
            HttpClient(loop, settings.addresses, number, settings.timeout_s),
            Visitor(table, settings.users, settings.seed, number),
            statistics,
            think_time_scale=settings.think_time_scale,
            loads_images=settings.loads_images,
        )
        for number in range(settings.clients)
    ]


class _Watch:
    """Waits for an emulation to finish, and reports its progress."""

    def __init__(
        self,
        settings: EmulatorSettings,
        clients: Sequence[EmulatedClient],
        statistics: SessionStatistics,
        start_s: float,
        progress: Callable[[Progress], None],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._clients = clients
        self._statistics = statistics
        self._start_s = start_s
        self._ends_s = (
            (Phase.UP_RAMP, settings.up_ramp_s),
            (Phase.RUNTIME_SESSION, settings.up_ramp_s + settings.session_s),
            (Phase.DOWN_RAMP, settings.up_ramp_s + settings.session_s + settings.down_ramp_s),
        )
        self._total_s = self._ends_s[-1][1]
        self._finishing_s = settings.timeout_s + FINISHING_MARGIN_S
        self._progress = progress
        self._reported_s = 0.0
        self._reported_requests = 0

    async def run(self) -> None:
        """Return when all phases are over and all requests have finished or timed out."""
        while (left_s := self._total_s - self._elapsed_s()) > 0:
            await asyncio.sleep(min(PROGRESS_INTERVAL_S, left_s))
            self._report()
        while any(client.is_running for client in self._clients):
            if self._elapsed_s() > self._total_s + self._finishing_s:
                break
            await asyncio.sleep(FINISHING_POLL_S)
        self._report()

    def _elapsed_s(self) -> float:
        return self._loop.time() - self._start_s

    def _report(self) -> None:
        elapsed_s = self._elapsed_s()
        requests = self._statistics.requests_of_all_phases
        passed_s = max(elapsed_s - self._reported_s, 1e-9)
        per_s = (requests - self._reported_requests) / passed_s
        self._reported_s, self._reported_requests = elapsed_s, requests
        self._progress(
            Progress(
                phase=next((phase for phase, end_s in self._ends_s if elapsed_s < end_s), Phase.FINISHING),
                elapsed_s=elapsed_s,
                total_s=self._total_s,
                running_clients=sum(client.is_running for client in self._clients),
                requests=requests,
                failed_requests=self._statistics.failed_requests_of_all_phases,
                requests_per_s=per_s,
            )
        )
