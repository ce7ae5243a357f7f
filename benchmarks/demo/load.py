"""The emulated users of a demo. They run in a thread, so that the main thread can operate the cell."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from benchmarks.demo.settings import RUBIS, DemoFailed, DemoSettings
from benchmarks.harness.report import Report
from benchmarks.sites import demo_site
from benchmarks.sites.users import UserSettings, run_users
from replica_manager.admin.fault_model import fault_model
from replica_manager.deploy.machine.cell import LocalCell
from replica_manager.system.event_loop import run as run_event_loop
from replica_manager.system.host_load import slowdown
from rubis_adapter.client_emulator.emulation import run_emulation
from rubis_adapter.client_emulator.settings import DEFAULT_TIMEOUT_S, EmulatorSettings, EndSession, Phase, Progress
from rubis_adapter.client_emulator.visitor import THINK_MEAN_S

POLL_S = 0.2
REPORT_INTERVAL_S = 8.0
USERS_TIMEOUT_S = 5.0
"""How long to wait for the users to stop after an interruption. They check for it once a second."""
BUSY_SHARE = 0.35
"""How much of the time a sized load keeps the replicas busy. Few requests then have to wait for another."""


class Load:
    """One session of emulated users."""

    def __init__(self, settings: DemoSettings, cell: LocalCell, report: Report) -> None:
        """`report` receives a progress line every `REPORT_INTERVAL_S`."""
        self._settings, self._cell, self._report = settings, cell, report
        self.session_began = threading.Event()
        self.session_ended = threading.Event()
        self._has_finished = threading.Event()
        self._must_stop = False
        self._reported_s = 0.0
        self._result: dict[str, Any] | None = None

    @contextmanager
    def running(self) -> Iterator[Load]:
        """Run the users during the block. If they outlived it, they would count the cell's shutdown as failures."""
        threading.Thread(target=self._run, name="emulated-users", daemon=True).start()
        try:
            yield self
        finally:
            self._must_stop = True
            self._has_finished.wait(USERS_TIMEOUT_S)

    def result(self, *, stop: bool = False) -> dict[str, Any]:
        """Wait for the end of the session, or end it now with `stop`, and return the users' report.

        Raises:
            DemoFailed: there is no report.
        """
        self._must_stop |= stop
        await_event(self._has_finished)
        if self._result is None:
            raise DemoFailed("the client emulator exited without a report; see the output above")
        return self._result

    def _run(self) -> None:
        try:
            has_proxy = fault_model(self._cell.config.cell).has_proxy  # it listens outside the cell's networks
            self._result = self._emulate() if has_proxy else self._cell.among_clients(self._emulate)
        finally:
            for event in (self.session_began, self.session_ended, self._has_finished):
                event.set()

    def _emulate(self) -> dict[str, Any]:
        settings, addresses = self._settings, tuple(self._cell.client_addresses)
        if settings.service != RUBIS:
            users = UserSettings(
                settings.service,
                addresses,
                settings.clients,
                settings.session_s,
                settings.think_time_scale,
                settings.seed,
            )
            password = demo_site.administrator_password(settings.service, settings.images)
            return run_users(users, password, self._on_progress)
        emulator = EmulatorSettings(
            addresses=addresses,
            clients=settings.clients,
            think_time_scale=settings.think_time_scale,
            up_ramp_s=settings.up_ramp_s,
            session_s=settings.session_s,
            down_ramp_s=min(5.0, settings.up_ramp_s),
            seed=settings.seed,
            timeout_s=DEFAULT_TIMEOUT_S * slowdown(),  # every user queues behind all others
        )
        return run_event_loop(run_emulation(emulator, self._on_progress)).to_json()

    def _on_progress(self, progress: Progress) -> None:
        if self._must_stop:
            raise EndSession
        if progress.phase is not Phase.UP_RAMP:
            self.session_began.set()
        if progress.phase not in (Phase.UP_RAMP, Phase.RUNTIME_SESSION):
            self.session_ended.set()
        if progress.elapsed_s - self._reported_s >= REPORT_INTERVAL_S:
            self._reported_s = progress.elapsed_s
            self._report(
                f"{progress.phase}: {progress.elapsed_s:.0f} of {progress.total_s:.0f} s, "
                f"{progress.running_clients} users, {progress.requests} requests, "
                f"{progress.requests_per_s:.0f}/s, {progress.failed_requests} failed"
            )


def sized_clients(settings: DemoSettings, capacity_rps: float) -> int:
    """Return how many RUBiS users send `BUSY_SHARE` of the requests that the cell can serve one after another."""
    think_s = THINK_MEAN_S * settings.think_time_scale
    # A user sends one request per `think_s + 1 / capacity_rps` seconds.
    return max(1, min(settings.clients, round(BUSY_SHARE * (capacity_rps * think_s + 1))))


def await_event(event: threading.Event) -> None:
    """Wait in short steps, so that the main thread handles a signal that another thread has received."""
    while not event.wait(POLL_S):
        pass


def failure_figures(result: dict[str, Any]) -> dict[str, Any]:
    """Return the counts of a session's requests, including those of its ramps, and samples of the failures."""
    counts = result.get("all_phases", result)
    return {
        "requests": counts["requests"],
        "failed_requests": counts["failed_requests"],
        "failures": result["failures"],
    }
