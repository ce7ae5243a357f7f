"""`spare bench null`: measures the cost of replication with a service that does almost no work.

The cell runs on one machine with f = 1 and one witness; its domains are child processes with the key-value service.
Requests and replies have 128 bytes, members use mutual TLS, and the agreed log is synced before anything is
acknowledged.

The null request is an echo, which a cell answers as an unordered read. The null write changes one value of one byte,
and is ordered, synced and voted on.

In interleaved rounds, the same client also measures the unreplicated service. Optionally, it measures cells with weaker
durability, in a baseline mode, or without the compiled modules.
"""

import os
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from benchmarks.harness.cell import Durability, MeasuredCell, null_cell, run_until_done
from benchmarks.harness.environment import children_with, environment, python_command
from benchmarks.harness.figure import Figure, at_least, figure_of, report_table
from benchmarks.harness.load.process import FRAMED, LoadProcess, load_command, run_load
from benchmarks.harness.load.results import LoadFailed
from benchmarks.harness.report import Report, write_report
from benchmarks.harness.rounds import measure_rounds
from benchmarks.harness.run_directory import measuring_in
from benchmarks.harness.statistics import interleaved, paired_ratios
from benchmarks.harness.usage import Sums, difference, process_cpu_seconds
from replica_manager.protocol.modes import ModeName
from replica_manager.system import compiled

CLIENT_COUNTS = (1, 64)
UPDATE_BYTES = {"request": 0, "write": 1}
"""The kinds of null request, with the size of the value that each one writes."""
UNREPLICATED = "unreplicated"
PLAIN_PYTHON = "plain-python"
SYNC: Durability = "sync"
MEMORY_CLIENT_IDS = 20_000
MEMORY_SAMPLES = 10


class NotCompiled(Exception):
    """Raised when the compiled servers are to be compared with plain Python, but do not run compiled."""

    hint = f"unset {compiled.PURE_VARIABLE}; in a checkout, run `make compile`"


@dataclass(frozen=True)
class NullSettings:
    """The settings of one run."""

    directory: Path
    session_s: float = 2.0
    warm_up_s: float = 0.5
    rounds: int = 7
    memory_requests: int = 1_000_000
    """Requests for the memory measurement; 0 skips it."""
    durabilities: tuple[Durability, ...] = (SYNC,)
    """Any of `sync`, `async` and `none`."""
    modes: tuple[ModeName, ...] = ("spare",)
    """One cell is measured for each combination of mode and durability."""
    has_plain_python: bool = False
    """Whether to measure the first cell a second time, with servers that run as plain Python."""


class Series(NamedTuple):
    """Identifies the sessions that differ only in their round."""

    kind: str
    system: str
    clients: int


class Sample(NamedTuple):
    """The results of one session."""

    load: dict[str, Any]
    cpu_us_per_request: Sums
    counters: Sums


Samples = Mapping[Series, list[Sample]]


class _Target(NamedTuple):
    """A cell, or the unreplicated service."""

    address: Callable[[], str]
    cpu_seconds: Callable[[], Sums]
    counters: Callable[[], Sums] = dict
    is_done: Callable[[], bool] = lambda: True


def run_null_benchmark(settings: NullSettings, report: Report) -> dict[str, Any]:
    """Run the benchmark; write and return the report.

    Raises:
        ControlError: a cell cannot be started.
        DirectoryInUse: another run uses the directory.
        LoadFailed: a session had no replies.
        NotCompiled: `has_plain_python` is set, and the servers of the first cell run as plain Python too.
        NotOnDisk: the directory is in memory, where syncs cost nothing.
    """
    before = environment()
    with measuring_in(settings.directory), ExitStack() as stack:
        cells = {
            _system(mode, durability): stack.enter_context(
                null_cell(settings.directory / _system(mode, durability), report, durability=durability, mode=mode)
            )
            for mode in settings.modes
            for durability in settings.durabilities
        }
        first_system, first_cell = next(iter(cells.items()))
        targets = {system: _at_leader(cell) for system, cell in cells.items()}
        if settings.has_plain_python:
            _require_compiled(first_cell)
            targets[PLAIN_PYTHON] = _at_leader(stack.enter_context(_plain_python_cell(settings, report)))
        targets[UNREPLICATED] = stack.enter_context(_bare_service())
        samples = _interleaved_rounds(settings, targets, report)
        memory = _memory_run(settings, first_cell, report) if settings.memory_requests else None
    document = {**before, "settings": _plain(settings), "memory": memory}
    reads, writes = (
        {system: _replication_figures(samples[Series(kind, system, CLIENT_COUNTS[-1])]) for system in cells}
        for kind in ("request", "write")
    )
    document |= {"runs": _rows(samples, "request"), "replication": reads}
    document |= {"write_runs": _rows(samples, "write"), "write_replication": writes}
    # The report also has the first cell's figures for reads at its top level.
    document |= next(iter(document["replication"].values()))
    figures = [figure for system in cells for figure in null_figures(samples, system)]
    figures += null_figures(samples, first_system, others=(PLAIN_PYTHON,))
    document["figures"] = [asdict(figure) for figure in figures]
    document["load_average_after"] = environment()["load_average"]
    write_report(settings.directory, document)
    return document


def null_figures(samples: Samples, system: str, others: Sequence[str] = (UNREPLICATED,)) -> Iterator[Figure]:
    """Yield the ratios of one cell to those of the `others` that were measured, taken within each round."""

    def ratios(kind: str, clients: int, other: str) -> list[float]:
        mine, theirs = (
            [sample.load["latency_ms"]["p50"] if clients == 1 else sample.load["throughput_rps"] for sample in group]
            for group in (samples[Series(kind, system, clients)], samples.get(Series(kind, other, clients), []))
        )
        return paired_ratios(mine, theirs) if theirs else []

    goals = {("request", "spare", 64, UNREPLICATED): at_least(0.2)}
    for kind, clients, other in product(UPDATE_BYTES, CLIENT_COUNTS, others):
        what = "1 client, median latency" if clients == 1 else f"{clients} clients, throughput"
        yield from figure_of(
            f"null {kind}, {what}, {system} / {other}",
            ratios(kind, clients, other),
            goals.get((kind, system, clients, other)),
        )


def summary_lines(document: Mapping[str, Any]) -> Iterator[str]:
    """Yield the tables that the command prints."""
    for title, prefix in (("null request (a read)", ""), ("null write", "write_")):
        yield title
        for row in document[f"{prefix}runs"]:
            latency = row["latency_ms"]
            yield (
                f"{row['system']:>13} {row['clients']:>3} clients: {row['throughput_rps']:>9.1f}/s  "
                f"p50 {latency['p50']:.3f} ms  p99 {latency['p99']:.3f} ms  {row['failed_requests']} failed"
            )
            for name, microseconds in row["cpu_us_per_request"].items():
                yield f"{'':>15}{name:<16} {microseconds:>8.1f} µs CPU per request"
        for system, figures in document[f"{prefix}replication"].items():
            for name in ("fsyncs_per_request", "votes_per_request", "witness_messages"):
                yield f"{system}, {name}: {figures[name]}"
    yield from report_table(document)


def _system(mode: ModeName, durability: Durability) -> str:
    return mode if durability == SYNC else f"{mode}-{durability}"


@contextmanager
def _bare_service() -> Iterator[_Target]:
    """Run the unreplicated service in a process of its own."""
    process = subprocess.Popen(python_command("benchmarks.harness.bare_service"), stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    address = f"127.0.0.1:{int(process.stdout.readline())}"
    try:
        yield _Target(lambda: address, lambda: {"service": process_cpu_seconds(process.pid)})
    finally:
        process.terminate()
        process.communicate()


def _require_compiled(cell: MeasuredCell) -> None:
    if not all(status.is_compiled for status in cell.all_statuses()):
        reason = compiled.objection() or "they could not load the compiled modules"
        raise NotCompiled(f"--plain-python needs servers that run compiled, but {reason}")


@contextmanager
def _plain_python_cell(settings: NullSettings, report: Report) -> Iterator[MeasuredCell]:
    """Run a cell like the first one of `settings`, without the compiled modules."""
    directory = settings.directory / PLAIN_PYTHON
    with ExitStack() as stack:
        with children_with(compiled.PURE_VARIABLE, "1"):
            cell = stack.enter_context(
                null_cell(directory, report, durability=settings.durabilities[0], mode=settings.modes[0])
            )
        assert not any(status.is_compiled for status in cell.all_statuses()), "the servers ignore the variable"
        yield cell


def _at_leader(cell: MeasuredCell) -> _Target:
    return _Target(lambda: cell.addresses[cell.leader()], lambda: _cpu_seconds(cell), cell.counters, cell.is_done)


def _cpu_seconds(cell: MeasuredCell) -> Sums:
    """Ask the kernel for the domains' times too, because those in a server's status may be a second old."""
    rows = cell.own_domains().items()
    pids = {f"{row.role} {name}": cell.domain_pid(name) for name, row in rows if row.role != "retired"}
    return cell.cpu_seconds() | {name: process_cpu_seconds(pid) for name, pid in pids.items()}


def _interleaved_rounds(settings: NullSettings, targets: Mapping[str, _Target], report: Report) -> Samples:
    turns = list(interleaved(list(targets), list(product(UPDATE_BYTES, CLIENT_COUNTS)), settings.rounds))

    def measure(number: int, load: tuple[str, int], system: str) -> Sample:
        (kind, clients), done = load, turns.index((number, load, system)) + 1
        sample = _run_clients(settings, targets[system], Series(kind, system, clients))
        report(
            f"{done}/{len(turns)} round {number + 1}: null {kind}, {system}, {clients} clients: "
            f"{sample.load['throughput_rps']:.0f}/s, p50 {sample.load['latency_ms']['p50']} ms"
        )
        return sample

    samples: dict[Series, list[Sample]] = {}
    for (kind, clients), system, sample in measure_rounds(turns, measure, Sample, settings.directory, settings, report):
        samples.setdefault(Series(kind, system, clients), []).append(sample)
    return samples


def _run_clients(settings: NullSettings, target: _Target, series: Series) -> Sample:
    times = {"warm_up_s": settings.warm_up_s, "session_s": settings.session_s}
    command = load_command(
        FRAMED, [target.address()], clients=series.clients, **times, update_bytes=UPDATE_BYTES[series.kind], wait=True
    )
    os.sync()  # Otherwise this session would pay for the previous system's unflushed writes.
    with LoadProcess(command, tells_ready=True) as process:
        cpu_s, counters = target.cpu_seconds(), target.counters()
        load = run_until_done(process, sum(times.values()), target.is_done)
    if not load["requests"]:
        raise LoadFailed(f"{series.system} answered no request in {settings.session_s:g} s; raise --session-s")
    used = difference(target.cpu_seconds(), cpu_s)
    cpu_us = {name: round(1e6 * seconds / load["requests_sent"], 2) for name, seconds in used.items()}
    return Sample(load, cpu_us | {"client": load["client_cpu_us_per_request"]}, difference(target.counters(), counters))


def _memory_run(settings: NullSettings, cell: MeasuredCell, report: Report) -> dict[str, Any]:
    """Send many null writes from many client ids, and sample the managers' memory."""
    samples: list[dict[str, Any]] = [{"requests": 0, "manager_mib": _mib(cell)}]
    share = settings.memory_requests // MEMORY_SAMPLES
    options = {"clients": 64, "warm_up_s": 0, "session_s": 600, "requests_max": share, "client_ids": MEMORY_CLIENT_IDS}
    options["update_bytes"] = UPDATE_BYTES["write"]
    sent = 0
    for _ in range(MEMORY_SAMPLES):
        load = run_load(load_command(FRAMED, [cell.addresses[cell.leader()]], **options))
        sent += load["requests_sent"]
        samples.append({"requests": sent, "manager_mib": _mib(cell)})
        report(f"memory after {sent} requests: {samples[-1]['manager_mib']} MiB")
    return {"client_ids": MEMORY_CLIENT_IDS, "samples": samples}


def _mib(cell: MeasuredCell) -> list[float]:
    return [round(value / 2**20, 1) for value in cell.manager_memory_bytes()]


def _rows(samples: Samples, kind: str) -> list[dict[str, Any]]:
    """Return one row per system and number of clients, with the medians over the rounds."""
    return [_row(series, samples[series]) for series in sorted(samples) if series.kind == kind]


def _row(series: Series, group: Sequence[Sample]) -> dict[str, Any]:
    loads, costs = [sample.load for sample in group], [sample.cpu_us_per_request for sample in group]
    components = sorted({name for cost in costs for name in cost})
    return {
        "system": series.system,
        "clients": series.clients,
        "throughput_rps": median(load["throughput_rps"] for load in loads),
        "latency_ms": {name: median(load["latency_ms"][name] for load in loads) for name in ("p50", "p99")},
        "failed_requests": sum(load["failed_requests"] for load in loads),
        "cpu_us_per_request": {name: round(median(cost.get(name, 0.0) for cost in costs), 2) for name in components},
        "rounds": loads,
    }


def _replication_figures(group: list[Sample]) -> dict[str, Any]:
    requests: int = sum(sample.load["requests_sent"] for sample in group)

    def per_request(name: str) -> float:
        total: float = sum(sample.counters[name] for sample in group)
        return round(total / max(1, requests), 4)

    return {
        "fsyncs_per_request": per_request("syncs"),
        "votes_per_request": per_request("votes"),
        "peer_bytes_per_request": per_request("peer_bytes_sent"),
        "log_bytes_per_request": per_request("log_bytes"),
        "witness_messages": sum(sample.counters["witness_messages"] for sample in group),
    }


def _plain(settings: NullSettings) -> dict[str, Any]:
    return {
        "session_s": settings.session_s,
        "warm_up_s": settings.warm_up_s,
        "rounds": settings.rounds,
        "request_bytes": 128,
        "f": 1,
        "modes": list(settings.modes),
        "durability": list(settings.durabilities),
        "domains": "subprocess",
    }
