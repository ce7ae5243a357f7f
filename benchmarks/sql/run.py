"""Lets a cell and the baseline take turns under pgbench.

Both have the settings in the example's service.toml, and are reached by TCP on loopback without TLS. Otherwise the
baseline keeps PostgreSQL's defaults. These include READ COMMITTED, whereas the cell is always serializable.
"""

import os
import re
import shutil
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from itertools import product
from pathlib import Path
from typing import Any, Final, NamedTuple

from benchmarks.evaluation.figure import Figure, at_least, figure_of
from benchmarks.evaluation.meter import Component, Meter
from benchmarks.harness.cell import HEADER, MeasuredCell, directory_mark
from benchmarks.harness.environment import environment, machine_after, require_real_disk
from benchmarks.harness.load.results import LoadFailed
from benchmarks.harness.report import Report, plain_settings, write_report
from benchmarks.harness.rounds import WARM_UP, alternating, measure_rounds
from benchmarks.harness.run_directory import DATABASES, alone_in, replace_cell
from benchmarks.harness.statistics import grouped, paired_ratios
from benchmarks.sql.cell import SERVICE, cell_document, first_process, running_front
from benchmarks.sql.client import SEARCH_PATH, Endpoint
from benchmarks.sql.standby import has_replayed, primary_and_standby
from images.catalog import Catalog
from images.services.web_presets import setting_text
from replica_manager.lab.cell import config_text, wait_until
from replica_manager.services.site import Site, open_site

GOALS: Final = {"select-only": at_least(0.25), "tpcb-like": at_least(0.15)}
"""The targets of the mode `spare` for the ratio of throughputs, by built-in script of pgbench."""
MEASURES: Final = {"tps": "transactions/s", "latency_ms": "mean latency, ms", "cpu_ms": "CPU per transaction, ms"}
ALARMS: Final = ("request_disputed", "read_outvoted", "domain_suspected", "domain_gone", "internal_error")
"""Events that a cell without faults never has."""


@dataclass(frozen=True)
class SqlSettings:
    """The options of `spare bench sql`."""

    directory: Path
    images: Path
    driver: str = "lxc"
    mode: str = "spare"
    scale: int = 10
    rounds: int = 7
    duration_s: int = 5
    protocol: str = "simple"
    loads: tuple[str, ...] = tuple(GOALS)
    clients: tuple[int, ...] = (1, 8)


class Side(NamedTuple):
    """The cell, or the baseline."""

    endpoint: Endpoint
    processes: Sequence[Component]
    is_done: Callable[[], bool]


def run_sql_benchmark(settings: SqlSettings, report: Report) -> dict[str, Any]:
    """Measure both systems; write and return the report.

    Raises:
        ControlError, ImageError, NotInTime: a system cannot be started.
        LoadFailed: a program is missing, or a transaction has failed.
    """
    if os.geteuid() or not shutil.which("initdb", path=SEARCH_PATH):
        raise LoadFailed("this benchmark needs root, and the Debian package postgresql")
    with alone_in(settings.directory), ExitStack() as stack:
        for directory in (settings.directory, DATABASES):
            require_real_disk(directory)
        document = {**environment(), "settings": plain_settings(settings)}
        site = open_site(SERVICE, Catalog(settings.images))
        cell = stack.enter_context(_new_cell(site, settings, report).running(report))
        sides = {"baseline": _baseline_side(stack, site), "cell": _cell_side(stack, site, cell)}
        for system, side in sides.items():
            report(f"{system}: loading scale {settings.scale}")
            side.endpoint.pgbench("--initialize", "--quiet", f"--scale={settings.scale}")
        cell.checkpoint()  # The passive replicas would otherwise load their rows during the first rounds.
        document["versions"] = {system: side.endpoint.sql("SHOW server_version") for system, side in sides.items()}
        samples, alarms = _compare(sides, cell, settings, report)
        document["figures"] = [asdict(one) for one in sql_figures(samples, settings.mode)]
        document |= {"samples": samples, "alarms": alarms, **machine_after()}
        write_report(settings.directory, document)
    return document


def _new_cell(site: Site, settings: SqlSettings, report: Report) -> MeasuredCell:
    report(f"image {SERVICE}: building it, unless the catalog has it")
    name, image = f"sql-{directory_mark(settings.directory)}", site.build(Catalog(settings.images)).image_id
    document = cell_document(name, settings.mode, settings.driver, image, settings.images)
    return MeasuredCell(replace_cell(settings.directory, HEADER + config_text(document), report))


def _cell_side(stack: ExitStack, site: Site, cell: MeasuredCell) -> Side:
    cell.wait_until_whole()
    front = stack.enter_context(running_front(cell, site))
    processes = [Component("front", "front", 0, front.pid, is_family=False)]
    processes += [Component(one.name, one.kind, one.member, one.identity.pid, False) for one in cell.records()]
    for name, row in cell.rows().items():
        processes.append(Component(name, row["role"], row["server"], first_process(cell, name), is_family=True))
    return Side(front, processes, cell.is_done)


def _baseline_side(stack: ExitStack, site: Site) -> Side:
    assert site.description.postgresql is not None
    settings = {name: setting_text(value) for name, value in site.description.postgresql.settings.items()}
    primary, standby = stack.enter_context(primary_and_standby(settings))
    servers = {"primary": primary, "standby": standby}
    processes = [Component(name, name, 0, server.pid, is_family=True) for name, server in servers.items()]
    return Side(primary, processes, lambda: has_replayed(primary))


def _compare(
    sides: Mapping[str, Side], cell: MeasuredCell, settings: SqlSettings, report: Report
) -> tuple[list[dict[str, Any]], list[Any]]:
    """Return the samples and the alarms. Each sample is stored with the alarms so far, so that resuming hides none."""

    def measure(number: int, work: tuple[str, int], system: str) -> dict[str, Any]:
        load, clients = work
        options = [f"--builtin={load}", f"--client={clients}", f"--protocol={settings.protocol}", "--no-vacuum"]
        sample = _run_pgbench(sides[system], [*options, f"--time={1 if number == WARM_UP else settings.duration_s}"])
        costs = ", ".join(f"{role} {ms:g}" for role, ms in sample["cpu_ms_by_role"].items() if ms)
        report(f"round {number + 1}: {_title(load, clients)}, {system}: {sample['tps']:.0f}/s; CPU ms: {costs}")
        sample["alarms"] = cell.events(*ALARMS)
        return {"round": number, "load": load, "clients": clients, "system": system, **sample}

    turns = alternating(sides, product(settings.loads, settings.clients), settings.rounds)
    found = measure_rounds(turns, measure, dict[str, Any], settings.directory, settings, report)
    samples = [sample for _, _, sample in found]
    alarms = {repr(alarm): alarm for sample in samples for alarm in sample.pop("alarms")}
    return samples, list(alarms.values())


def _run_pgbench(side: Side, options: Sequence[str]) -> dict[str, Any]:
    os.sync()  # Otherwise this session would pay for the other system's unflushed writes.
    with Meter(side.processes) as meter:
        summary = read_summary(side.endpoint.pgbench(*options))
        wait_until(side.is_done, "every replica has executed the transactions")
    cpu_ms: defaultdict[str, float] = defaultdict(float)
    for use in meter.uses():
        cpu_ms[use.role] += 1000 * use.cpu_s / summary["transactions"]
    by_role = {role: round(ms, 3) for role, ms in cpu_ms.items()}
    return {**summary, "cpu_ms": round(sum(cpu_ms.values()), 4), "cpu_ms_by_role": by_role}


def read_summary(text: str) -> dict[str, float]:
    """Return the figures that pgbench has printed.

    Raises:
        LoadFailed: a transaction has failed, or none has ended.
    """
    found = re.search(r"(?s)processed: (\d+).*failed transactions: 0 .*average = ([\d.]+) ms.*tps = ([\d.]+)", text)
    if found is None:
        raise LoadFailed(f"pgbench reports failed transactions, or none within --duration-s:\n{text}")
    return {"transactions": int(found[1]), "latency_ms": float(found[2]), "tps": float(found[3])}


def sql_figures(samples: Sequence[Mapping[str, Any]], mode: str) -> Iterator[Figure]:
    """Yield each measure for both systems, and its ratio, which is taken within each round."""
    for (load, clients), group in grouped(samples, lambda one: (one["load"], one["clients"])).items():
        for key, words in MEASURES.items():
            baseline, cell = ([one[key] for one in group if one["system"] == name] for name in ("baseline", "cell"))
            title, goal = f"{_title(load, clients)}: {words}", GOALS[load] if (key, mode) == ("tps", "spare") else None
            yield from figure_of(f"{title}, baseline", baseline)
            yield from figure_of(f"{title}, cell", cell)
            yield from figure_of(f"{title}, cell / baseline", paired_ratios(cell, baseline), goal)


def _title(load: str, clients: int) -> str:
    return f"{load}, {clients} client{'s' * (clients > 1)}"
