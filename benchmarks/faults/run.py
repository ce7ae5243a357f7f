"""`spare bench faults`: measures how long clients wait after a failure, and how much throughput remains.

Three parts each use their own cells: the worst-case latency of fault handling, the throughput after an active domain
crashes, and the time without service when a whole server fails.

Source: SPARE §4.11.5.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any, Literal, NamedTuple

from benchmarks.faults.clients import CellClients
from benchmarks.faults.latency import Fault, LatencyRun, worst_medians
from benchmarks.faults.outage import Outage, measure_outage
from benchmarks.faults.plots import plot_report
from benchmarks.faults.services import SERVICES, ServiceName
from benchmarks.faults.throughput import SHARE_WANTED, ThroughputSettings, measure_throughput
from benchmarks.harness.cell import Driver, MeasuredPlan, PassiveMode, build_image, measured_cell
from benchmarks.harness.environment import environment, machine_after
from benchmarks.harness.report import Report, can_plot, plain_settings, write_report
from benchmarks.harness.rounds import measure_rounds
from benchmarks.harness.run_directory import alone_in, remove_cell

Part = Literal["latency", "throughput", "outage"]
PARTS: tuple[Part, ...] = ("latency", "throughput", "outage")
TARGET_UPDATES = 100
LATENCY_TARGETS_MS = {"suspended": 60.0, "running": 40.0}
TARGET_RECOVERED_MS = 1000
STALL_START_MS = 250
"""The minimum time that a domain must lag behind another before it is suspected."""


@dataclass(frozen=True)
class FaultSettings:
    """What to measure, and how often."""

    directory: Path
    images: Path
    driver: Driver = "libvirt"
    parts: tuple[Part, ...] = PARTS
    services: tuple[ServiceName, ...] = ("key-value", "rubis")
    """For the part `latency`. The other parts always use the key-value service."""
    sizes: tuple[int, ...] = (100, 200, 500)
    """Values of `U_max`."""
    modes: tuple[PassiveMode, ...] = ("suspended", "running")
    faults: tuple[Fault, ...] = ("lie", "kill")
    samples: int = 5
    """Worst-case samples per fault and cell."""
    throughput: ThroughputSettings = field(default_factory=ThroughputSettings)
    outages: tuple[Outage, ...] = ("killed", "frozen", "cut")


class Step(NamedTuple):
    """The measurements that share one cell. Each step has a new cell, so that no earlier fault affects it."""

    part: Part
    service: ServiceName = "key-value"
    mode: PassiveMode = "suspended"
    size: int = TARGET_UPDATES
    outage: Outage | None = None


def steps_of(settings: FaultSettings) -> list[Step]:
    """Return the steps of a run. Child processes run only the key-value service, and have no network to cut."""
    steps = [Step("latency", *point) for point in product(settings.services, settings.modes, settings.sizes)]
    steps += [Step("throughput"), *(Step("outage", outage=outage) for outage in settings.outages)]
    if settings.driver == "subprocess":
        steps = [step for step in steps if step.service == "key-value" and step.outage != "cut"]
    return [step for step in dict.fromkeys(steps) if step.part in settings.parts]


def run_fault_benchmark(settings: FaultSettings, report: Report) -> dict[str, Any]:
    """Run all parts; write and return the report. An interrupted run resumes after its last finished step.

    Raises:
        ControlError, ImageError, NetworkError: a cell cannot be started; nothing is left behind.
        DirectoryInUse, JournalDamaged: the directory cannot be used.
        RequestFailed, LoadFailed: the clients were not served.
    """
    directory = settings.directory
    document = {**environment(), "settings": plain_settings(settings), "latency": []}
    steps = steps_of(settings)

    def measure(_round: int, step: Step, _system: str) -> list[dict[str, Any]]:
        report(f"step {steps.index(step) + 1} of {len(steps)}: {step.part}")
        return _measure(settings, step, report)

    with alone_in(directory):
        remove_cell(directory, report)
        if settings.driver != "subprocess":
            for service in sorted({step.service for step in steps}):
                build_image(SERVICES[service].image, settings.images, report)
        turns = [(0, step, "cell") for step in steps]
        for step, _, rows in measure_rounds(turns, measure, list[dict[str, Any]], directory, settings, report):
            if step.part == "throughput":
                document |= {"throughput": rows[0], **{key: rows[0][key] for key in ("load_rps", "saturation_rps")}}
            else:
                document.setdefault("outages" if step.outage else "latency", []).extend(rows)
        timed = targets(document) if settings.driver != "subprocess" else []
        document |= {**machine_after(), "bars": [*timed, *client_targets(document)]}
        if can_plot(report):
            document["plots"] = [str(file) for file in plot_report(document, directory)]
        write_report(directory, document)
    return document


def _measure(settings: FaultSettings, step: Step, report: Report) -> list[dict[str, Any]]:
    with measured_cell(cell_plan(settings, step.service, step.mode, step.size), report) as cell:
        if step.outage:
            return [measure_outage(cell, step.outage, cell.leader(), report)]
        if step.part == "throughput":
            return [measure_throughput(cell, settings.throughput, report)]
        with CellClients(cell) as clients:
            run = LatencyRun(cell, clients, step.service, step.size, step.mode)
            return [run.run(fault, settings.samples, report).row() for fault in settings.faults]


def cell_plan(settings: FaultSettings, service: ServiceName, mode: PassiveMode, size: int) -> MeasuredPlan:
    """Return the plan of a cell whose domains misbehave on command; `size` is `U_max`."""
    return MeasuredPlan(
        settings.directory,
        driver=settings.driver,
        service=SERVICES[service].measured,
        images=settings.images,
        name="faults",
        refresh_updates_max=size,
        stall_start_ms=STALL_START_MS,
        passive_mode=mode,
        is_supervised=True,
    )


# -- pure ------------------------------------------------------------------------------------------------------


def targets(document: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the timing targets of the measured parts, each with its measured value and whether it is met."""
    found = []
    for (service, fault, size, mode), value in worst_medians(document["latency"]).items():
        if service == "key-value" and size == TARGET_UPDATES and mode in LATENCY_TARGETS_MS:
            found.append(_target(f"{fault}, batch {size}, {mode}: median ms", value, LATENCY_TARGETS_MS[mode]))
    half = [run for run in document.get("throughput", {}).get("runs", ()) if run["load"] == "half"]
    if half:
        # A run whose throughput never recovered counts as just missing the target.
        late_ms = [TARGET_RECOVERED_MS + 1 if run["recovered_ms"] is None else run["recovered_ms"] for run in half]
        name = f"half load: ms to regain {SHARE_WANTED:.0%} of the throughput"
        found.append(_target(name, median(late_ms), TARGET_RECOVERED_MS))
    return found


def client_targets(document: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the targets that apply to every driver: the cell recovered from each failure, and no request failed."""
    rows = [*document.get("throughput", {}).get("runs", ()), *document.get("outages", ())]
    counts = {
        "failed requests": sum(row.get("failed_requests", 0) for row in rows),
        "failures after which redundancy was not restored in time": sum("void" in row for row in rows),
    }
    return [_target(name, count, 0) for name, count in counts.items()] if rows else []


def _target(name: str, value: float | None, target: float) -> dict[str, Any]:
    return {"name": name, "value": value, "bar": target, "is_met": value is not None and value <= target}


def summary_lines(document: dict[str, Any]) -> Sequence[str]:
    """Return the tables that the command prints."""
    lines = []
    if document["latency"]:
        lines.append("fault handling, from detection to the reply (ms)")
        lines.append(
            f"  {'service':<11}{'fault':<6}{'passive':<11}{'U_max':>5} {'median':>8} {'p90':>8}   "
            "samples   milestones after the detection"
        )
    for row in document["latency"]:
        steps = ", ".join(f"{step} {ms:.0f}" for step, ms in row["milestones_ms"].items())
        times_ms = (row["median_ms"], row["p90_ms"])
        times = " ".join("-".rjust(8) if ms is None else f"{ms:8.1f}" for ms in times_ms)
        lines.append(
            f"  {row['service']:<11}{row['fault']:<6}{row['passive_mode']:<11}{row['updates_max']:>5} "
            f"{times}   {row['samples']:>7}   {steps}"
        )
    lines += _throughput_lines(document)
    lines += _outage_lines(document)
    lines += map(_target_line, document.get("bars", ()))
    return lines


def _throughput_lines(document: dict[str, Any]) -> list[str]:
    found = document.get("throughput")
    if not found:
        return []
    lines = [f"throughput after a crash; saturation {found['saturation_rps']:.0f}/s, load {found['load_rps']:.0f}/s"]
    for run in found["runs"]:
        lines.append(
            f"  {run['load']:<10} {run['before_rps']:>7.0f}/s before, first second "
            f"{run['first_second_share']:.0%}, 80 % after {run['recovered_ms']} ms, longest gap "
            f"{run['silence_ms']:.0f} ms, {run['failed_requests']} failed, {run['unsent_requests']} never sent"
        )
    return lines


def _outage_lines(document: dict[str, Any]) -> list[str]:
    lines = ["time without service when a server fails"] if document.get("outages") else []
    for row in document.get("outages", ()):
        if "without_service_ms" not in row:
            lines.append(f"  {row['outage']:<7} not measured: {row['void']}")
            continue
        lines.append(
            f"  {row['outage']:<7} server {row['server']}: {row['without_service_ms']:.0f} ms without any reply, "
            f"longest wait {row['longest_latency_ms']:.0f} ms, "
            f"{row['failed_requests']} failed, {row['unsent_requests']} never sent"
        )
    return lines


def _target_line(target: dict[str, Any]) -> str:
    value = "without a sample" if target["value"] is None else f"{target['value']:.4g}"
    return f"{'reached' if target['is_met'] else 'MISSED'}: {target['name']} {value}, target {target['bar']:g}"
