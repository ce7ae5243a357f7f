"""Lets a cell and etcd take turns under the same writes."""

import shutil
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.etcd.members import running_members
from benchmarks.harness.cell import KEY_VALUE, MeasuredPlan, measured_cell
from benchmarks.harness.environment import environment, machine_after
from benchmarks.harness.figure import Figure, compared_figures, figure_of
from benchmarks.harness.load.process import load_command, run_load
from benchmarks.harness.load.results import LoadFailed
from benchmarks.harness.meter import Component, metered
from benchmarks.harness.report import Report, plain_settings, write_report
from benchmarks.harness.rounds import alternating, measure_rounds
from benchmarks.harness.run_directory import measuring_in, remove_cell
from benchmarks.harness.statistics import grouped
from replica_manager.deploy.machine.cell import ignore

SYSTEMS = ("etcd", "cell")
WARM_UP_S = 0.5
_MEASURES = {"throughput_rps": "throughput", "p50_ms": "median latency", "members_cpu_us": "CPU without clients"}


@dataclass(frozen=True)
class EtcdSettings:
    """The options of `spare bench etcd`."""

    directory: Path
    clients: tuple[int, ...]
    payload_bytes: int
    shared_connection: bool
    rounds: int
    session_s: float


class Sample(NamedTuple):
    """The results of one session. CPU times are per write."""

    throughput_rps: float
    p50_ms: float
    members_cpu_us: float
    client_cpu_us: float


class _System(NamedTuple):
    leader: Callable[[], str]
    pids: Sequence[int]
    is_done: Callable[[], bool]


def run_etcd_benchmark(settings: EtcdSettings, report: Report) -> dict[str, Any]:
    """Run the benchmark; write and return the report.

    Raises:
        LoadFailed: etcd is not installed, or a write failed.
        ControlError, NotInTime: a system does not start.
        DirectoryInUse, NotOnDisk: the directory cannot be used.
    """
    if shutil.which("etcd") is None:
        raise LoadFailed("etcd is not installed; run `apt-get install etcd-server`")
    directory = settings.directory
    document = {**environment(), "settings": plain_settings(settings)}
    service = replace(KEY_VALUE, command=(*KEY_VALUE.command, "--directory", "{disk}"))
    plan = MeasuredPlan(directory / "cell", service=service)
    with measuring_in(directory):
        remove_cell(plan.directory, report)
        with measured_cell(plan, ignore) as cell, running_members(directory / "etcd") as etcd:
            cell.wait_until_whole()
            members = [record.identity.pid for record in cell.records()]
            systems = {
                "cell": _System(lambda: cell.addresses[cell.leader()], members, cell.is_done),
                "etcd": _System(etcd.leader, etcd.pids, lambda: True),
            }

            def measure(number: int, clients: int, name: str) -> Sample:
                sample = _session(settings, clients, name, systems[name])
                report(f"round {number + 1}: {name}, {clients} clients: {sample.throughput_rps:.0f}/s")
                return sample

            turns = alternating(SYSTEMS, settings.clients, settings.rounds)
            samples = measure_rounds(turns, measure, Sample, directory, settings, report)
        document["samples"] = [{"system": name, "clients": count, **one._asdict()} for count, name, one in samples]
        document["figures"] = [asdict(figure) for figure in etcd_figures(samples, settings.payload_bytes)]
        document |= machine_after()
        write_report(directory, document)
    return document


def _session(settings: EtcdSettings, clients: int, name: str, system: _System) -> Sample:
    command = load_command(
        "benchmarks.etcd.load",
        [name, system.leader()],
        outstanding=clients,
        connections=1 if settings.shared_connection else clients,
        payload_bytes=settings.payload_bytes,
        warm_up_s=WARM_UP_S,
        session_s=settings.session_s,
    )
    # A manager's family includes its domains.
    components = [Component(str(pid), "member", 0, pid, is_family=True) for pid in system.pids]
    with metered(components, system.is_done) as meter:
        load = run_load(command)
    cpu_us = 1e6 * sum(use.cpu_s for use in meter.uses()) / load["requests_sent"]
    return Sample(load["throughput_rps"], load["latency_ms"]["p50"], cpu_us, load["client_cpu_us_per_request"])


def etcd_figures(samples: Sequence[tuple[int, str, Sample]], payload_bytes: int) -> Iterator[Figure]:
    """Yield the ratios of the cell to etcd, and how much of the CPU time went to each system's clients."""
    for clients, rows in grouped(samples, lambda row: row[0]).items():
        load = f"{clients} clients, {payload_bytes} bytes"
        taken = {system: [sample for _, name, sample in rows if name == system] for system in SYSTEMS}
        for field, words in _MEASURES.items():
            values = {system: [getattr(sample, field) for sample in taken[system]] for system in SYSTEMS}
            yield from compared_figures(f"{load}: {words}", values)
        for system in SYSTEMS:
            shares = [one.client_cpu_us / (one.client_cpu_us + one.members_cpu_us) for one in taken[system]]
            yield from figure_of(f"{load}: clients' share of CPU time, {system}", shares)
