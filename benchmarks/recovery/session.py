"""Runs consecutive proactive recoveries under the RUBiS bidding mix, and measures what the users observe.

The run first measures the saturation throughput. The recoveries run at half of that load, and one more at saturation.
"""

import statistics
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

from benchmarks.harness.cell import MeasuredCell, report_checkpoint
from benchmarks.harness.environment import now_us
from benchmarks.harness.load.results import LoadFailed, LoadResult, Window, by_second, rate_rps, recovery_figures
from benchmarks.harness.load.rubis import MixLoad
from benchmarks.harness.report import Report
from benchmarks.recovery.phases import RecoverySteps
from benchmarks.recovery.single import remains_of, run_recovery, serving_domains, wait_until_at_rest
from replica_manager.admin.operations import take_checkpoint

CHECKPOINT_TIMEOUT_S = 600.0
AFTER_S = 10.0
"""How long the load continues after the last recovery, for the plot."""
SATURATION_WINDOWS_MAX = 6
RISE = 1.1
"""Freshly booted machines speed up for minutes. Saturation is measured until it rises by less than this factor."""
POLL_S = 0.2
FAILURES_MAX = 20
"""The most failed requests that the report describes individually."""


@dataclass(frozen=True)
class SessionSettings:
    """The number of recoveries, and the load."""

    recoveries: int = 10
    interval_s: float = 90.0
    """The minimum time between the end of one recovery and the start of the next."""
    users: int = 64
    saturation_s: float = 60.0
    """The length of one saturation measurement. Every load first warms up for half of this time."""


class _Recovered(NamedTuple):
    steps: RecoverySteps
    quiet_since_us: int
    """When the warm-up or the previous recovery ended."""
    measured: Mapping[str, Any]
    """Further figures for its row."""

    def row(self, load: LoadResult) -> dict[str, Any]:
        figures = recovery_figures(load, Window(self.steps.began_us, self.steps.ended_us), self.quiet_since_us)
        return {**self.steps.row(), **self.measured, **figures}


class RecoverySession:
    """A series of recoveries of one cell under load."""

    def __init__(self, cell: MeasuredCell, settings: SessionSettings, report: Report, save: Callable[[], None]) -> None:
        """Prepare the session. `save` is called whenever `document` has new results."""
        self._cell = cell
        self._settings = settings
        self._report = report
        self._save = save
        self._seed = 0
        self._pause_s = settings.interval_s
        self._speed = MachineSpeed()
        self._saturated = Window(0, 0)
        """The window in which the saturation throughput was measured."""
        self.document: dict[str, Any] = {}

    def run(self) -> None:
        """Measure the saturation throughput and all recoveries.

        Raises:
            NotInTime: the cell did not regain full redundancy between two recoveries.
            LoadFailed: the users stopped, or received no reply.
            ControlError: a recovery or the checkpoint was refused, or did not finish in time.
        """
        with self._speed:
            self._run()

    def _run(self) -> None:
        wait_until_at_rest(self._cell)
        initial_domains = serving_domains(self._cell)
        saturation_rps = self._saturation_rps()
        if not saturation_rps:
            raise LoadFailed("no user received a reply during the saturation measurement")
        load_rps = round(saturation_rps / 2, 1)
        self._report(f"saturation {saturation_rps:.1f}/s, load {load_rps:.1f}/s")
        self.document |= {"saturation_rps": saturation_rps, "load_rps": load_rps, "served_at_start": initial_domains}
        self._measure("half", load_rps, self._settings.recoveries)
        checkpoint = take_checkpoint(self._cell.config, CHECKPOINT_TIMEOUT_S)
        report_checkpoint(checkpoint, self._report)
        self.document["checkpoint"] = {"point": checkpoint.point, "digests": dict(checkpoint.digests)}
        self.document["left_of_them"] = remains_of(self._cell, initial_domains)
        self._save()
        self._measure("saturated", 0.0, 1)

    def _load(self, rate_rps: float) -> MixLoad:
        self._seed += 1
        cell = self._cell
        return MixLoad(cell.client_addresses, cell.clients_namespace, self._settings.users, rate_rps, self._seed)

    def _saturation_rps(self) -> float:
        highest = 0.0
        with self._load(0.0) as load:
            run_for(load, self._settings.saturation_s / 2)
            for _ in range(SATURATION_WINDOWS_MAX):
                begin_us, former = now_us(), highest
                run_for(load, self._settings.saturation_s)
                window = Window(begin_us, now_us())
                rate = rate_rps(load.result(), window)
                self._report(f"{rate:.1f}/s at saturation")
                if rate > highest:
                    highest, self._saturated = rate, window
                if highest <= RISE * former:
                    break
        return round(highest, 1)

    def _measure(self, name: str, rate: float, count: int) -> None:
        done: list[_Recovered] = []
        with self._load(rate) as load:
            began_us = now_us()
            run_for(load, self._settings.saturation_s / 2)
            quiet_since_us = now_us()
            for number in range(1, count + 1):
                # Pause as long as the longest recovery so far, to get a baseline of the same length.
                self._report(f"{name} load, recovery {number} of {count}: begins in {self._pause_s:.0f} s")
                run_for(load, self._pause_s)
                steps = run_recovery(self._cell, self._report)
                # How much slower the machine computed than during the saturation measurement, as a factor.
                slower = slowdown(self._speed.probes, Window(steps.began_us, steps.ended_us), self._saturated)
                done.append(_Recovered(steps, quiet_since_us, {"machine_slowdown": slower}))
                quiet_since_us = now_us()
                self._pause_s = max(self._pause_s, done[-1].steps.duration_s)
                self._report_recovery(name, done, load.result())
            run_for(load, min(AFTER_S, self._settings.interval_s))
            ended_us = now_us()
        self._save_series(name, done, load.result(), Window(began_us, ended_us))

    def _report_recovery(self, name: str, done: Sequence[_Recovered], load: LoadResult) -> None:
        row = done[-1].row(load)
        self._report(
            f"{name} load: the recovery took {row['duration_s']:.1f} s, {row['throughput_rps']:.1f}/s during it, "
            f"{row['throughput_before_rps']:.1f}/s before, slowest reply {row['slowest_reply_ms']:.0f} ms, "
            f"{len(load.failed)} failed; machine slowdown since the saturation measurement: "
            f"{row['machine_slowdown']}"
        )
        self._save_series(name, done, load, Window(done[0].quiet_since_us, done[-1].steps.ended_us))

    def _save_series(self, name: str, done: Sequence[_Recovered], load: LoadResult, window: Window) -> None:
        self.document[name] = series(load, window, [recovery.row(load) for recovery in done])
        self._save()


def run_for(load: MixLoad, duration_s: float) -> None:
    """Let the load run for `duration_s`; raise `LoadFailed` if it stops."""
    end_s = time.monotonic() + duration_s
    while (left_s := end_s - time.monotonic()) > 0:
        load.require_running()
        time.sleep(min(POLL_S, left_s))


def series(load: LoadResult, window: Window, rows: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the report section for one load and its recoveries. Pure."""
    return {
        "began_us": window.begin_us,
        "requests": len(load.replied_us) + len(load.failed),
        **load.unanswered,
        "failures": load.failed[:FAILURES_MAX],
        "recoveries": rows,
        "throughput_ratio": min((row["throughput_ratio"] for row in rows), default=0.0),
        "slowest_reply_ms": max((row["slowest_reply_ms"] for row in rows), default=0.0),
        "by_second": by_second(load, window),
    }


# -- the speed of this machine ---------------------------------------------------------------------------------
# Samples the computing speed of this machine over time.
#
# A virtual processor that shares its core with another tenant needs up to twice as long for the same work, and the
# kernel reports no steal time for that. A load that was half of saturation can then nearly saturate the cell.

INTERVAL_S = 0.25
ADDITIONS = 50_000
"""This takes about a millisecond, so the probes use half a percent of one processor."""


class Probe(NamedTuple):
    """The CPU time of one run of a fixed computation."""

    at_us: int
    """Microseconds since 1970."""
    cpu_s: float


def slowdown(probes: Sequence[Probe], window: Window, reference: Window) -> float | None:
    """Return the mean probe time in `window` divided by that in `reference`; None if either has no probe. Pure."""
    then, before = (
        [probe.cpu_s for probe in probes if span.begin_us <= probe.at_us < span.end_us] for span in (window, reference)
    )
    return round(statistics.fmean(then) / statistics.fmean(before), 2) if then and any(before) else None


class MachineSpeed:
    """A context manager that takes probes in a background thread."""

    def __init__(self) -> None:
        """Prepare; entering the `with` block starts the thread."""
        self.probes: list[Probe] = []
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._run, name="machine-speed", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._is_over.wait(INTERVAL_S):
            # Use the thread's CPU time: waiting for a processor that the cell is using does not mean a slow machine.
            begin_s = time.thread_time()
            sum(range(ADDITIONS))
            self.probes.append(Probe(now_us(), time.thread_time() - begin_s))
