"""Throughput, latency and CPU time of an example service in a cell, beside the same service alone.

Both run the same image in child processes. The service alone has no shim and no change capture, and as many workers as
the machine has processors or a replica has lanes, whichever is more. The systems take turns under the same closed-loop
load, which repeats requests that a logged-in user has sent in the service's flow.
"""

import asyncio
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, replace
from itertools import cycle
from pathlib import Path
from typing import Any, Final, NamedTuple

from msgspec import structs

from benchmarks.harness.cell import MeasuredPlan, MeasuredService, build_site, measured_cell
from benchmarks.harness.environment import environment
from benchmarks.harness.figure import Figure, at_least, at_most, compared_figures, figure_of
from benchmarks.harness.load.http import Exchange, send_exchanges, status_code
from benchmarks.harness.meter import Component, metered
from benchmarks.harness.report import Report, write_report
from benchmarks.harness.rounds import alternating, measure_rounds
from benchmarks.harness.run_directory import measuring_in
from benchmarks.harness.statistics import grouped
from benchmarks.sites.client import Client, Send, send_to
from benchmarks.sites.demo_site import PASSWORD_SECRET
from benchmarks.sites.flows import Article, visit
from benchmarks.sites.overhead import running_alone
from images.catalog import Catalog, Image
from images.services.compiler import compile_description
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.services.site import Site, open_site

READS_PER_WRITE: Final = 9
STALL_START_MS: Final = 10_000
"""A saturated machine delays replicas unequally. Replacing one for that would not be part of normal operation."""
WARM_UP_S: Final = 0.5
MEASURES: Final = {"throughput_rps": "requests/s", "p50_ms": "median latency, ms", "cpu_ms": "CPU per request, ms"}
GOALS: Final = {
    ("wordpress", "reads", "p50_ms", 1): at_most(1.3),
    ("wordpress", "10% writes", "throughput_rps", 8): at_least(0.40),
    ("wordpress", "10% writes", "cpu_ms", 8): at_most(2.6),
    ("kept-wordpress", "10% writes", "cpu_ms", 8): at_most(5),
    ("kept-django", "10% writes", "cpu_ms", 8): at_most(5),
}
"""The targets for cell / alone, by service, load, measure and number of clients."""
IDLE_GOAL: Final = at_most(3)
KEPT_REPLICAS: Final = 4


@dataclass(frozen=True)
class CellSettings:
    """The options of `spare bench services --cell`."""

    directory: Path
    images: Path
    rounds: int = 10
    session_s: float = 3.0
    clients: int = 8
    lanes: int = 1
    loads: tuple[str, ...] = ()
    """Empty for all."""
    kept: bool = False
    """Whether the examples' servers are kept, although they need not be."""


Loads = Mapping[str, Sequence[Exchange]]


class Side(NamedTuple):
    """The cell, or the service alone."""

    send: Send
    processes: Sequence[Component]
    is_done: Callable[[], bool]


def run_in_cell(names: Sequence[str], settings: CellSettings, report: Report) -> dict[str, Any]:
    """Measure the example services `names`; write and return the report.

    Raises:
        ControlError, ImageError, InstanceFailed: a system cannot be started.
        FlowFailed, LoadFailed: a reply is missing or wrong.
    """
    catalog = Catalog(settings.images)
    document: dict[str, Any] = {**environment(), "settings": asdict(settings), "samples": {}, "figures": []}
    with measuring_in(settings.directory):
        for name in names:
            site = _kept(open_site(name, catalog)) if settings.kept else open_site(name, catalog)
            image = build_site(site, settings.images, report)
            samples, idle = measure(site, image, settings, report)
            document["samples"][name] = samples
            figures = [
                *site_figures(f"kept-{name}" if settings.kept else name, samples, settings.clients),
                *(figure_of(f"kept-{name}, idle: % of a processor per replica", idle, IDLE_GOAL) if idle else ()),
            ]
            document["figures"] += map(asdict, figures)
            write_report(settings.directory, document)
    return document


def _kept(site: Site) -> Site:
    return replace(site, description=structs.replace(site.description, server="kept", reads=[]))


def measure(
    site: Site, image: Image, settings: CellSettings, report: Report
) -> tuple[list[dict[str, Any]], list[float]]:
    """Start both systems. Return one sample per round, load and system, and a kept server's idle cost per round."""
    with ExitStack() as stack:
        report(f"{site.description.name}: starting the service alone and a cell")
        sides = {"alone": alone_side(stack, site, image, settings), "cell": cell_side(stack, site, image, settings)}
        loads = {system: record_loads(site, side.send) for system, side in sides.items()}
        samples = compare(sides, loads, settings, report, image_id=image.image_id)
        return samples, [_idle_percent(sides["cell"], settings) for _ in range(settings.rounds) if settings.kept]


def _idle_percent(side: Side, settings: CellSettings) -> float:
    """Return the share of a processor for each replica, including its part of the managers and the witness."""
    with metered(side.processes, lambda: True) as meter:
        time.sleep(settings.session_s)
    return 100 * sum(use.cpu_s for use in meter.uses()) / settings.session_s / KEPT_REPLICAS


def compare(
    sides: Mapping[str, Side], loads: Mapping[str, Loads], settings: CellSettings, report: Report, *, image_id: str = ""
) -> list[dict[str, Any]]:
    """Let the systems take turns with each of their loads; return one sample per round, load and system.

    An interrupted comparison is resumed only with the same `image_id`.
    """

    def take_turn(number: int, load: str, system: str) -> dict[str, Any]:
        sample = _run_load(sides[system], loads[system][load], settings)
        report(f"round {number + 1}: {load}, {system}: {sample['throughput_rps']}/s, p50 {sample['p50_ms']} ms")
        return {"round": number, "load": load, "system": system, **sample}

    turns = alternating(sides, settings.loads or loads["cell"], settings.rounds)
    found = measure_rounds(turns, take_turn, dict[str, Any], settings.directory, (settings, image_id), report)
    return [sample for _, _, sample in found]


def alone_side(stack: ExitStack, site: Site, image: Image, settings: CellSettings) -> Side:
    """Start the service alone."""
    workers = max(settings.lanes, len(os.sched_getaffinity(0)))
    instance = stack.enter_context(running_alone(Catalog(settings.images), image, workers))
    socket = instance.path(compile_description(site.description).http_address.removeprefix("unix:"))
    process = Component("service", "active", 0, instance.init_pid(), is_family=True)
    return Side(send_to(str(socket)), [process], lambda: True)


def cell_side(stack: ExitStack, site: Site, image: Image, settings: CellSettings) -> Side:
    """Start a cell. Clients connect to its leader, or to its gateway if the service makes outside calls."""
    port = free_port()
    gateway = {"address": f"127.0.0.1:{port}", "service": site.directory} if site.description.has_rules else {}
    lines = 'determinism = "best-effort"\n' if site.description.is_kept else f"lanes = {settings.lanes}\n"
    service = MeasuredService("http", image=image.image_id, settings=lines)
    plan = MeasuredPlan(settings.directory, service=service, images=settings.images, stall_start_ms=STALL_START_MS)
    cell = stack.enter_context(measured_cell(replace(plan, gateway=gateway), lambda _: None))
    cell.wait_until_whole()
    # The descendants of a manager are its domains.
    members = [Component(row.name, row.kind, row.member, row.identity.pid, is_family=True) for row in cell.records()]
    address = ("127.0.0.1", port) if site.description.outside else cell.client_addresses[cell.leader()]
    return Side(send_to(address), members, cell.is_done)


def record_loads(site: Site, send: Send) -> Loads:
    """Run the flow twice, and return the requests of each load.

    The reads show the first article and the write saves the second, so that pages do not grow with the writes.
    """
    first, second = (_record_visit(site, send, seed) for seed in ("read", "write"))
    reads = [exchange for step, exchange in first if step in ("search", "read")]
    write = next(exchange for step, exchange in second if step == "edit" and exchange.request.startswith(b"POST "))
    pages = cycle(reads)
    mixed = [exchange for _ in reads for exchange in (*(next(pages) for _ in range(READS_PER_WRITE)), write)]
    return {"reads": reads, "10% writes": mixed, "writes": [write]}


def _record_visit(site: Site, send: Send, seed: str) -> list[tuple[str, Exchange]]:
    recorded = []

    def send_and_record(request: bytes) -> bytes:
        reply = send(request)
        recorded.append((client.step, Exchange(request, status_code(reply))))
        return reply

    client = Client(send_and_record, site.description.url)
    visit(site.description.name, client, site.secret(PASSWORD_SECRET), Article.of(seed, upload_bytes=0))
    return recorded


def _run_load(side: Side, exchanges: Sequence[Exchange], settings: CellSettings) -> dict[str, Any]:
    with metered(side.processes, side.is_done) as meter:
        load = asyncio.run(repeat(side.send, exchanges, settings.clients, settings.session_s))
    return {
        "throughput_rps": load["throughput_rps"],
        "p50_ms": load["latency_ms"]["p50"],
        "p99_ms": load["latency_ms"]["p99"],
        "cpu_ms": round(1000 * sum(use.cpu_s for use in meter.uses()) / load["requests_sent"], 3),
        "requests": load["requests_sent"],
    }


async def repeat(send: Send, exchanges: Sequence[Exchange], clients: int, session_s: float) -> dict[str, Any]:
    """Send the requests in a cycle, after a warm-up; see `send_exchanges`."""
    return await send_exchanges(send, cycle(exchanges), clients, session_s, warm_up_s=WARM_UP_S)


def site_figures(
    name: str, samples: Sequence[Mapping[str, Any]], clients: int = CellSettings.clients
) -> Iterator[Figure]:
    """Yield each measure for both systems, and its ratio, which is taken within each round."""
    for load, group in grouped(samples, lambda sample: sample["load"]).items():
        by_system = grouped(group, lambda sample: sample["system"])
        for key, words in MEASURES.items():
            values = {system: [sample[key] for sample in by_system[system]] for system in ("alone", "cell")}
            yield from compared_figures(f"{name}, {load}: {words}", values, GOALS.get((name, load, key, clients)))
