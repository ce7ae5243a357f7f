"""Runs the sessions of a plan and writes the report.

Within a round, all systems with the same durability run at the same time, and one at a time is under load. Restarting
the clusters for each session would take most of the run, and three idle members use only 1% to 4% of a processor (etcd
uses the most).

Each round starts new clusters with empty logs. Before each session, `sync(2)` flushes the writes of earlier ones.
"""

import os
import shutil
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from itertools import groupby
from pathlib import Path
from typing import Any

from benchmarks.harness.environment import commit, environment, require_real_disk
from benchmarks.harness.journal import Journal
from benchmarks.harness.load.process import load_command, run_load
from benchmarks.harness.load.results import LoadFailed
from benchmarks.harness.report import Report, can_plot, write_report
from benchmarks.harness.run_directory import remove_cell
from benchmarks.harness.usage import stolen_share, stolen_ticks
from benchmarks.replicated_logs.plan import Comparison, Plan, Sample, complete_samples, left_to_do, seconds_left
from benchmarks.replicated_logs.plots import plot_report
from benchmarks.replicated_logs.rows import REFERENCE, ratio_rows, system_rows
from benchmarks.replicated_logs.systems import LOGS, SYSTEMS, Durability, RunningLog, SystemMissing, SystemName

ROUNDS_WANTED = 7
"""With fewer rounds, the confidence interval of a median is little more than the range of the values."""
START_GUESS_S = 10.0
"""The estimated time to start and stop the clusters for one round and durability."""
LOAD_SLACK_S = 90.0
"""How long the load process may run beyond its warm-up and session. It has its own, shorter request timeout."""
SESSION_ATTEMPTS = 3
"""After this many failed attempts at one session, the benchmark fails."""


@dataclass(frozen=True)
class LogSettings:
    """The options of `spare bench agreement` and `spare bench etcd`. The same settings resume an interrupted run."""

    directory: Path
    systems: tuple[SystemName, ...] = ()
    """The systems that the user named. Empty means all that are installed."""
    durabilities: tuple[Durability, ...] = ("sync", "none")
    outstanding: tuple[int, ...] = (1, 16, 128)
    payload_bytes: tuple[int, ...] = (64, 1024, 16_384)
    rounds: int = 7
    warm_up_s: float = 1.0
    session_s: float = 4.0
    shares_connection: bool = True
    """Whether all requests in flight use one connection. Otherwise each has its own, like a separate client."""


@dataclass(frozen=True)
class Selection:
    """The systems that can be measured on this machine, by durability."""

    systems: Mapping[Durability, tuple[SystemName, ...]]
    left_out: Sequence[Mapping[str, str]]
    """One row per omitted system and durability, with the keys `system`, `durability`, `reason` and `hint`."""


def select(settings: LogSettings) -> Selection:
    """Determine which systems are installed and support each durability.

    Raises:
        SystemMissing: a system that the user named is not installed, or there is nothing to compare SPARE with.
    """
    chosen: dict[Durability, tuple[SystemName, ...]] = {}
    left_out: list[dict[str, str]] = []
    for durability in settings.durabilities:
        found: list[SystemName] = []
        for name in settings.systems or LOGS:
            absence = SYSTEMS[name].absence(durability)
            if absence is None:
                found.append(name)
                continue
            if absence.hint and settings.systems:
                raise SystemMissing(f"{name} cannot be measured: {absence.reason}", absence.hint)
            left_out.append({"system": name, "durability": durability, "reason": absence.reason, "hint": absence.hint})
        chosen[durability] = tuple(found)
    if not settings.systems and all(set(found) == {REFERENCE} for found in chosen.values()):
        hints = "; ".join(dict.fromkeys(row["hint"] for row in left_out if row["hint"]))
        raise SystemMissing("no system to compare SPARE with is installed", hints)
    return Selection({d: found for d, found in chosen.items() if found}, left_out)


def run_log_benchmark(settings: LogSettings, report: Report) -> dict[str, Any]:
    """Measure the sessions that the journal lacks, then write and return the report.

    Raises:
        SystemMissing: see `select`.
        NotOnDisk: the directory is not on a disk, so syncs would cost nothing.
        DirectoryInUse, JournalDamaged, SourcesChanged: the journal cannot be used.
        MemberFailed, LoadFailed: a system failed. The samples taken so far are kept.
    """
    settings.directory.mkdir(parents=True, exist_ok=True)
    require_real_disk(settings.directory)
    selection = select(settings)
    for row in selection.left_out:
        hint = f" ({row['hint']})" if row["hint"] else ""
        report(f"skipping {row['system']} with durability {row['durability']}: {row['reason']}{hint}")
    if settings.rounds < ROUNDS_WANTED:
        report(
            f"with only {settings.rounds} rounds the confidence intervals are unreliable; use at least {ROUNDS_WANTED}"
        )
    plan = Plan.of(settings.rounds, settings.outstanding, settings.payload_bytes, selection.systems)
    before = environment()
    key = _key(settings, selection)
    with Journal(settings.directory, {**key, "commit": before["commit"]}, commit_now=commit) as journal:
        if journal.set_aside is not None:
            report(f"moved the samples from other settings or another commit to {journal.set_aside}")
        samples = complete_samples(plan, (Sample(**sample) for sample in journal.samples.values()))
        _Measurement(settings, plan, journal, samples, report).run()
    document = {
        **before,
        "settings": key,
        "notes": {name: SYSTEMS[name].notes for names in selection.systems.values() for name in names},
        "left_out": list(selection.left_out),
        "systems": system_rows(plan, samples),
        "ratios": ratio_rows(plan, samples, "cell" if "cell" in settings.systems else REFERENCE),
        "samples": [sample._asdict() for sample in samples],
        "load_average_after": environment()["load_average"],
    }
    write_report(settings.directory, document)
    if can_plot(report):
        plot_report(document, settings.directory)
    return document


def _key(settings: LogSettings, selection: Selection) -> dict[str, Any]:
    names = {name for found in selection.systems.values() for name in found}
    plain = {name: value for name, value in asdict(settings).items() if name not in ("directory", "systems")}
    versions = {name: SYSTEMS[name].version() for name in sorted(names)}
    return {**plain, "members": 3, "systems": dict(selection.systems), "versions": versions}


class _Measurement:
    """The remaining sessions of one run, and its progress."""

    def __init__(
        self, settings: LogSettings, plan: Plan, journal: Journal, samples: list[Sample], report: Report
    ) -> None:
        self._settings, self._journal, self._samples, self._report = settings, journal, samples, report
        self._left = left_to_do(plan, samples)
        self._total = plan.session_count()
        self._done_before = len(samples)
        self._began_s = time.monotonic()

    def run(self) -> None:
        """Measure the remaining sessions, round by round."""
        if self._done_before:
            self._report(f"resuming: {self._done_before} of {self._total} sessions were measured in an earlier run")
        for (number, durability), group in groupby(self._left, key=lambda c: (c.round, c.durability)):
            comparisons = list(group)
            self._report(f"round {number + 1}, {durability}: starting {', '.join(sorted(comparisons[0].systems))}")
            with self._clusters(comparisons[0].systems, durability) as running:
                for comparison in comparisons:
                    for system in comparison.systems:
                        self._take(comparison, system, running[system])

    @contextmanager
    def _clusters(
        self, systems: Sequence[SystemName], durability: Durability
    ) -> Iterator[Mapping[SystemName, RunningLog]]:
        root = self._settings.directory / "clusters"
        with ExitStack() as stack:
            remove_cell(root / "cell", self._report)  # Unlike the other systems, a cell survives a killed run.
            shutil.rmtree(root, ignore_errors=True)
            stack.callback(shutil.rmtree, root, ignore_errors=True)
            running = {}
            for system in systems:
                (root / system).mkdir(parents=True)
                running[system] = stack.enter_context(SYSTEMS[system].run(root / system, durability))
            yield running

    def _take(self, comparison: Comparison, system: SystemName, running: RunningLog) -> None:
        sample = self._undisturbed_session(comparison, system, running)
        self._journal.record(sample.key, sample._asdict())
        self._samples.append(sample)
        done = len(self._samples)
        taken = done - self._done_before
        guess_s = self._settings.warm_up_s + self._settings.session_s + START_GUESS_S
        left_s = seconds_left(self._total - done, taken, time.monotonic() - self._began_s, guess_s)
        self._report(
            f"{done}/{self._total} {comparison.durability}, {sample.payload_bytes} bytes, {sample.outstanding} in "
            f"flight, {system}: {sample.throughput_rps:.0f}/s, p50 {sample.p50_ms:.2f} ms; {left_s / 60:.0f} min "
            "left"
        )

    def _undisturbed_session(self, comparison: Comparison, system: SystemName, running: RunningLog) -> Sample:
        """Measure a session, with retries: on a busy machine, a leader election can fail the requests in flight."""
        for discarded in range(SESSION_ATTEMPTS - 1):
            try:
                return _session(self._settings, comparison, system, running)._replace(discarded=discarded)
            except LoadFailed as error:
                self._report(f"retrying a session of {system}: {error}")
        return _session(self._settings, comparison, system, running)._replace(discarded=SESSION_ATTEMPTS - 1)


def _session(settings: LogSettings, comparison: Comparison, system: SystemName, running: RunningLog) -> Sample:
    os.sync()
    ticks, cpu_s, counters = stolen_ticks(), running.processes.cpu_seconds(), running.counters()
    load_average = os.getloadavg()[0]
    figures = _load(settings, comparison, running)
    running.processes.check()
    sent = figures["requests_sent"]
    cpu_s = running.processes.cpu_seconds() - cpu_s
    spent = {name: round((value - counters[name]) / sent, 4) for name, value in running.counters().items()}
    return Sample(
        comparison.round,
        comparison.durability,
        system,
        *comparison.point,
        figures["requests"],
        figures["throughput_rps"],
        figures["latency_ms"]["p50"],
        figures["latency_ms"]["p99"],
        figures["client_cpu_us"],
        round(1e6 * cpu_s / sent, 1),
        spent.get("syncs"),
        spent.get("peer_bytes"),
        load_average,
        stolen_share(ticks, stolen_ticks()),
    )


def _load(settings: LogSettings, comparison: Comparison, running: RunningLog) -> dict[str, Any]:
    command = load_command(
        "benchmarks.replicated_logs.load",
        [running.protocol, running.find_leader()],
        outstanding=comparison.point.outstanding,
        connections=1 if settings.shares_connection else comparison.point.outstanding,
        payload_bytes=comparison.point.payload_bytes,
        warm_up_s=settings.warm_up_s,
        session_s=settings.session_s,
    )
    try:
        return run_load(command, settings.warm_up_s + settings.session_s + LOAD_SLACK_S)
    except LoadFailed:
        running.processes.check()  # If a member has exited, that is the more useful error.
        raise
