"""`spare bench recovery`: measures how long proactive recoveries take, and how they affect clients.

Each part uses its own cell. An interrupted run resumes after its last finished part. An interrupted part starts again,
because it must show that one cell survives all of it.

Source: SPARE §4.5.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

from benchmarks.harness.cell import (
    Driver,
    MeasuredCell,
    MeasuredPlan,
    MeasuredService,
    build_image,
    directory_mark,
    measured_cell,
)
from benchmarks.harness.environment import environment, machine_after, wrapper_command
from benchmarks.harness.figure import VERDICTS
from benchmarks.harness.live_recording import machine_cell, native_cell
from benchmarks.harness.native_rubis import DATA_SET, native_rubis
from benchmarks.harness.report import Report, can_plot, plain_settings, write_report
from benchmarks.harness.rounds import measure_rounds
from benchmarks.harness.run_directory import alone_in, databases_of, remove_cell
from benchmarks.recovery import generated_store
from benchmarks.recovery.fresh_machine import FreshMachineSettings, measure_fresh_machine
from benchmarks.recovery.large_state import GrowthSettings, measure_growth, require_room
from benchmarks.recovery.plots import plot_report
from benchmarks.recovery.restarts import Restarts, RestartSettings, generated_service, require_machine
from benchmarks.recovery.session import RecoverySession, SessionSettings
from benchmarks.recovery.targets import headline, targets
from rubis_adapter.tiers.service_processes import DatabaseKind

Part = Literal["load", "growth", "fresh-machine", "restarts"]
PARTS: tuple[Part, ...] = ("load",)
"""The default. `restarts` takes minutes to create its data, and `growth` needs much memory."""
RUBIS_IMAGE = "rubis-mariadb"
NAME = "recovery"
TIMEOUT_MS = 15_000
"""The stall timeout for child processes. Their times have no target, so other programs may share the processors. If
that activated a passive replica, the next lightweight recovery would become a resilient one.
"""


@dataclass(frozen=True)
class RecoverySettings:
    """What to measure."""

    directory: Path
    images: Path
    driver: Driver = "libvirt"
    parts: tuple[Part, ...] = PARTS
    session: SessionSettings = field(default_factory=SessionSettings)
    cpu_weight_background: float | None = None
    """None for a cell's defaults. A lower weight makes recoveries longer, and replies during them faster."""
    growth: GrowthSettings = field(default_factory=GrowthSettings)
    fresh_machine: FreshMachineSettings = field(default_factory=FreshMachineSettings)
    restarts: RestartSettings = field(default_factory=RestartSettings)


class RecoveryBenchmark:
    """One run of the command. The report is written after every recovery, so an interruption loses no result."""

    def __init__(self, settings: RecoverySettings, report: Report, *, is_fresh: bool) -> None:
        """With `is_fresh`, an interrupted run is not resumed."""
        self._is_fresh = is_fresh
        self._settings = settings
        self._report = report
        self.document: dict[str, Any] = {**environment(), "settings": plain_settings(settings)}

    def run(self) -> dict[str, Any]:
        """Measure the parts; write and return the report.

        Raises:
            ControlError, ImageError, NetworkError: a cell cannot be started; nothing is left behind.
            DirectoryInUse, JournalDamaged: the directory cannot be used.
            NotInTime: a cell did not regain full redundancy.
            LoadFailed: the clients stopped.
        """
        settings = self._settings
        directory = settings.directory
        with alone_in(directory):
            # Remove the cell of a killed run before its databases and configuration are replaced.
            remove_cell(directory, self._report)
            turns = [(0, part, NAME) for part in settings.parts]
            samples = measure_rounds(
                turns, self._measure, dict[str, Any], directory, settings, self._report, is_fresh=self._is_fresh
            )
            for part, _, found in samples:
                self.document[_key(part)] = found
            if can_plot(self._report):
                self.document["plots"] = [str(file) for file in plot_report(self.document, directory)]
            self._write()
        return self._with_headline()

    def _measure(self, _round: int, part: Part, _system: str) -> dict[str, Any]:
        measures = {
            "load": self._measure_load,
            "growth": self._measure_growth,
            "fresh-machine": self._measure_fresh_machine,
            "restarts": self._measure_restarts,
        }
        before = environment()
        self.document[_key(part)] = found = {**measures[part](), "environment": before}
        self._write()
        return found

    def _measure_load(self) -> dict[str, Any]:
        with self._rubis_cell() as cell:
            session = RecoverySession(cell, self._settings.session, self._report, self._write)
            self.document["load"] = session.document
            session.run()
        return session.document

    def _measure_growth(self) -> dict[str, Any]:
        settings = self._settings
        require_room(settings.growth, settings.directory)
        service = MeasuredService("framed", wrapper_command(generated_store.__name__))
        plan = MeasuredPlan(settings.directory, service=service, stall_start_ms=TIMEOUT_MS)
        with self._cell(plan) as cell:
            return measure_growth(cell, settings.growth, self._report)

    def _measure_fresh_machine(self) -> dict[str, Any]:
        settings = self._settings
        return measure_fresh_machine(
            settings.fresh_machine, settings.directory, settings.images, self._report, is_fresh=self._is_fresh
        )

    def _measure_restarts(self) -> dict[str, Any]:
        directory, settings, rows = self._settings.directory, self._settings.restarts, []
        require_machine(settings, directory)
        for size_mib in sorted(settings.sizes_mib):
            with generated_service(directory, size_mib, self._report) as service:
                plan = MeasuredPlan(directory, service=service, stall_start_ms=TIMEOUT_MS, repair=settings.repair)
                with self._cell(plan) as cell:
                    rows.append(Restarts(cell, size_mib).measure(settings, self._report))
        return {"sizes": rows}

    def _rubis_cell(self) -> AbstractContextManager[MeasuredCell]:
        settings = self._settings
        if settings.driver == "subprocess":
            return self._native_cell()
        config = machine_cell(
            settings.directory,
            [build_image(RUBIS_IMAGE, settings.images, self._report)] * 2,
            settings.images,
            f"{NAME}-{directory_mark(settings.directory)}",
            record="",
            driver=settings.driver,
            cpu_weight_background=settings.cpu_weight_background,
        )
        return MeasuredCell(config).running(self._report)

    @contextmanager
    def _native_cell(self) -> Iterator[MeasuredCell]:
        directory = self._settings.directory
        self._report("creating the data set")
        with native_rubis(DatabaseKind.MARIADB, DATA_SET, databases_of(directory)) as rubis:
            config = native_cell(
                directory,
                rubis,
                f"{NAME}-{directory_mark(directory)}",
                record="",
                stall_start_ms=TIMEOUT_MS,
                cpu_weight_background=self._settings.cpu_weight_background,
            )
            with MeasuredCell(config).running(self._report) as cell:
                yield cell

    def _cell(self, plan: MeasuredPlan) -> AbstractContextManager[MeasuredCell]:
        plan = replace(plan, name=NAME, cpu_weight_background=self._settings.cpu_weight_background)
        return measured_cell(plan, self._report)

    def _with_headline(self) -> dict[str, Any]:
        return {**headline(self.document), **self.document}

    def _write(self) -> None:
        self.document |= machine_after()
        self.document["bars"] = targets(self.document, self._settings.driver)
        write_report(self._settings.directory, self._with_headline())


# -- pure ------------------------------------------------------------------------------------------------------


def _key(part: Part) -> str:
    """Return the key of a part in the report."""
    return part.replace("-", "_")


def summary_lines(document: dict[str, Any]) -> Sequence[str]:
    """Return the tables that the command prints."""
    lines: list[str] = []
    load = document.get("load", {})
    if "load_rps" in load:
        lines.append(f"recoveries under load; saturation {load['saturation_rps']:.1f}/s, load {load['load_rps']:.1f}/s")
    for name in ("half", "saturated"):
        lines += [_load_line(name, row) for row in load.get(name, {}).get("recoveries", ())]
    lines += map(_growth_line, document.get("growth", {}).get("recoveries", ()))
    lines += map(_restart_line, document.get("restarts", {}).get("sizes", ()))
    return [*lines, *(f"{VERDICTS[target['is_met']]}: {target['sentence']}" for target in document["bars"])]


def _growth_line(row: dict[str, Any]) -> str:
    return (
        f"{row['state_bytes'] >> 20} MiB at {row['load_rps']:.0f} writes/s: {_phases_text(row)}; "
        f"{row['throughput_rps']:.0f} writes/s during it, slowest reply {row['slowest_reply_ms']:.0f} ms; "
        f"{len(row['spooling_servers'])} servers spooled updates; managers up to {_peak_mib(row)} MiB"
    )


def _restart_line(row: dict[str, Any]) -> str:
    return (
        f"MariaDB with {row['state_bytes'] >> 20} MiB: cell restart {row['restart_s']:.1f} s, return of a server "
        f"{row['return_s']:.1f} s; its peer took {row['away_s']:.1f} s for the missed writes and any repair; "
        f"{row['snapshots_loaded']} snapshots loaded; managers up to {_peak_mib(row)} MiB"
    )


def _peak_mib(found: Mapping[str, Any]) -> int:
    return int(max(found["manager_peak_bytes"].values())) >> 20


def _load_line(name: str, row: dict[str, Any]) -> str:
    return (
        f"  {name:<10} {row['throughput_before_rps']:>6.1f}/s before, {row['throughput_rps']:>6.1f}/s during "
        f"({row['throughput_ratio']:.0%}), slowest {row['slowest_reply_ms']:>6.0f} ms; {_phases_text(row)}"
    )


def _phases_text(row: dict[str, Any]) -> str:
    parts = ", ".join(f"{phase} {seconds:.1f}" for phase, seconds in row["phases_s"].items())
    return f"{row['duration_s']:.1f} s ({parts})"
