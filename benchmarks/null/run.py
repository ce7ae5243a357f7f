"""`spare bench null`: measures the cost of replication with a service that does almost no work.

The cell runs on one machine with f = 1 and one witness; its domains are child processes with the key-value service.
Requests and replies have 128 bytes, members use mutual TLS, and the agreed log is synced before anything is
acknowledged.

The same client also measures the unreplicated service, in interleaved rounds. Optionally, it measures cells with weaker
durability or in a baseline mode.
"""

import statistics
import subprocess
import time
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from benchmarks.harness.cell import Durability, MeasuredCell, null_cell
from benchmarks.harness.environment import environment, python_command, require_real_disk
from benchmarks.harness.load.process import FRAMED, load_command, run_load
from benchmarks.harness.report import Report, write_report
from benchmarks.harness.usage import process_cpu_seconds
from replica_manager.protocol.modes import ModeName

CLIENT_COUNTS = (1, 64)
SYNC: Durability = "sync"
MEMORY_CLIENT_IDS = 20_000
MEMORY_SAMPLES = 10


@dataclass(frozen=True)
class NullSettings:
    """The settings of one run."""

    directory: Path
    session_s: float = 8.0
    warm_up_s: float = 2.0
    rounds: int = 3
    memory_requests: int = 1_000_000
    """Requests for the memory measurement; 0 skips it."""
    durabilities: tuple[Durability, ...] = (SYNC,)
    """Any of `sync`, `async` and `none`."""
    modes: tuple[ModeName, ...] = ("spare",)
    """One cell is measured for each combination of mode and durability."""


@dataclass
class Sample:
    """One session of one system with one number of clients."""

    load: dict[str, Any]
    cpu_us_per_request: dict[str, float] = field(default_factory=dict)
    counters: dict[str, float] = field(default_factory=dict)


def run_null_benchmark(settings: NullSettings, report: Report) -> dict[str, Any]:
    """Run the benchmark; write and return the report.

    Raises:
        ControlError: a cell cannot be started.
        NotOnDisk: the directory is in memory, where syncs cost nothing.
    """
    settings.directory.mkdir(parents=True, exist_ok=True)
    require_real_disk(settings.directory)
    before = environment()
    with ExitStack() as stack:
        bare = stack.enter_context(_BareService())
        cells = {
            _system(mode, durability): stack.enter_context(
                null_cell(settings.directory / _system(mode, durability), report, durability=durability, mode=mode)
            )
            for mode in settings.modes
            for durability in settings.durabilities
        }
        samples = _interleaved_rounds(settings, cells, bare, report)
        memory = _memory_run(settings, next(iter(cells.values())), report) if settings.memory_requests else None
    document = {**before, "settings": _plain(settings), "runs": _rows(samples), "memory": memory}
    figures = {system: _replication_figures(samples[system, CLIENT_COUNTS[-1]]) for system in cells}
    document |= next(iter(figures.values())) | {"replication": figures}
    document["load_average_after"] = environment()["load_average"]
    write_report(settings.directory, document)
    return document


def _system(mode: ModeName, durability: Durability) -> str:
    return mode if durability == SYNC else f"{mode}-{durability}"


class _BareService:
    """The unreplicated service in a process of its own."""

    def __enter__(self) -> "_BareService":
        self._process = subprocess.Popen(
            python_command("benchmarks.harness.bare_service"), stdout=subprocess.PIPE, text=True
        )
        assert self._process.stdout is not None
        self.address = f"127.0.0.1:{int(self._process.stdout.readline())}"
        return self

    def __exit__(self, *_: object) -> None:
        self._process.terminate()
        self._process.wait()

    def cpu_seconds(self) -> dict[str, float]:
        """Return its CPU time so far."""
        return {"service": process_cpu_seconds(self._process.pid)}


def _interleaved_rounds(
    settings: NullSettings, cells: dict[str, MeasuredCell], bare: _BareService, report: Report
) -> dict[tuple[str, int], list[Sample]]:
    samples: dict[tuple[str, int], list[Sample]] = {}
    leaders = {system: cell.addresses[cell.leader()] for system, cell in cells.items()}
    total = settings.rounds * len(CLIENT_COUNTS) * (1 + len(cells))
    for number in range(settings.rounds):
        for clients in CLIENT_COUNTS:
            for system, cell in cells.items():
                sample = _spare_sample(settings, cell, leaders[system], clients)
                samples.setdefault((system, clients), []).append(sample)
                _report_sample(report, samples, total, f"round {number + 1}: {system}, {clients} clients", sample)
            sample = _bare_sample(settings, bare, clients)
            samples.setdefault(("unreplicated", clients), []).append(sample)
            _report_sample(report, samples, total, f"round {number + 1}: unreplicated, {clients} clients", sample)
    return samples


def _report_sample(
    report: Report, samples: dict[tuple[str, int], list[Sample]], total: int, name: str, sample: Sample
) -> None:
    done = sum(map(len, samples.values()))
    latency = sample.load["latency_ms"]
    report(f"{done}/{total} {name}: {sample.load['throughput_rps']:.0f}/s, p50 {latency['p50']} ms")


def _spare_sample(settings: NullSettings, cell: MeasuredCell, address: str, clients: int) -> Sample:
    cpu, counters = cell.cpu_seconds(), cell.counters()
    load = _load(address, clients, settings.warm_up_s, settings.session_s)
    time.sleep(1.1)  # managers query the hypervisor for CPU times once a second
    after_cpu, after = cell.cpu_seconds(), cell.counters()
    requests = load["requests_sent"]
    per_request = {name: _us(after_cpu[name] - cpu.get(name, 0.0), requests) for name in after_cpu}
    per_request["client"] = load["client_cpu_us_per_request"]
    return Sample(load, per_request, {name: after[name] - counters[name] for name in after})


def _bare_sample(settings: NullSettings, bare: _BareService, clients: int) -> Sample:
    before = bare.cpu_seconds()
    load = _load(bare.address, clients, settings.warm_up_s, settings.session_s)
    cpu = {name: _us(after - before[name], load["requests_sent"]) for name, after in bare.cpu_seconds().items()}
    return Sample(load, {**cpu, "client": load["client_cpu_us_per_request"]})


def _us(seconds: float, requests: int) -> float:
    return round(1e6 * seconds / max(1, requests), 2)


def _load(address: str, clients: int, warm_up_s: float, session_s: float, **options: int) -> dict[str, Any]:
    return run_load(
        load_command(FRAMED, [address], clients=clients, warm_up_s=warm_up_s, session_s=session_s, **options)
    )


def _memory_run(settings: NullSettings, cell: MeasuredCell, report: Report) -> dict[str, Any]:
    """Send many requests from many client ids, and sample the managers' memory."""
    samples: list[dict[str, Any]] = [{"requests": 0, "manager_mib": _mib(cell)}]
    share = settings.memory_requests // MEMORY_SAMPLES
    sent = 0
    for _ in range(MEMORY_SAMPLES):
        load = _load(cell.addresses[cell.leader()], 64, 0, 600, requests_max=share, client_ids=MEMORY_CLIENT_IDS)
        sent += load["requests_sent"]
        samples.append({"requests": sent, "manager_mib": _mib(cell)})
        report(f"memory after {sent} requests: {samples[-1]['manager_mib']} MiB")
    return {"client_ids": MEMORY_CLIENT_IDS, "samples": samples}


def _mib(cell: MeasuredCell) -> list[float]:
    return [round(value / 2**20, 1) for value in cell.manager_memory_bytes()]


def _rows(samples: dict[tuple[str, int], list[Sample]]) -> list[dict[str, Any]]:
    """Return one row per system and number of clients, with the medians over the rounds."""
    rows = []
    for (system, clients), group in sorted(samples.items()):
        components = sorted({name for sample in group for name in sample.cpu_us_per_request})
        rows.append(
            {
                "system": system,
                "clients": clients,
                "throughput_rps": statistics.median(sample.load["throughput_rps"] for sample in group),
                "latency_ms": {
                    name: statistics.median(sample.load["latency_ms"][name] for sample in group)
                    for name in ("p50", "p99")
                },
                "failed_requests": sum(sample.load["failed_requests"] for sample in group),
                "cpu_us_per_request": {
                    name: round(statistics.median(s.cpu_us_per_request.get(name, 0.0) for s in group), 2)
                    for name in components
                },
                "rounds": [sample.load for sample in group],
            }
        )
    return rows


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
