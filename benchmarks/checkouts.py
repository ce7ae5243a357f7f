"""Compares the CPU time and disk writes of a request with those in another checkout, such as that of a release.

Each checkout creates, builds and starts its own cell of containers, with the commands that a user would run. It uses
the interpreter in its own `.venv`. The clients and the meter are those of this checkout. The figures cover the whole
cell and its proxy.
"""

import argparse
import asyncio
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import tomlkit

from benchmarks.harness.cell import MeasuredCell, directory_mark
from benchmarks.harness.environment import PROJECT, children_with, commit, environment, machine_after
from benchmarks.harness.figure import Figure, at_most, bursty_figure_of, compared_figures, figure_lines
from benchmarks.harness.load.process import FRAMED, RUBIS, LoadProcess, load_command
from benchmarks.harness.load.results import LoadFailed
from benchmarks.harness.meter import Component, metered
from benchmarks.harness.native_rubis import DATA_SET
from benchmarks.harness.report import log_line, print_line, write_report
from benchmarks.harness.rounds import alternating, measure_rounds
from benchmarks.harness.run_directory import measuring_in
from benchmarks.harness.statistics import grouped
from benchmarks.nfs.servers import ReplicatedServer
from benchmarks.sites.client import send_to
from benchmarks.sites.in_cell import record_loads, repeat
from benchmarks.sql.cell import first_process, running_front, writers_setting
from benchmarks.sql.run import ALARMS, read_summary
from images.catalog import Catalog
from replica_manager.admin.operations import take_checkpoint
from replica_manager.client.nfs_client import NfsClient, over_tcp
from replica_manager.config.loader import load
from replica_manager.deploy.machine.cell import spare_command
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.services.description_check import CELL_FILE
from replica_manager.services.site import open_site
from replica_manager.system.directories import data_directory

_BLOCK_BYTES: Final = 4096
_FILE_BLOCKS: Final = 256
_CHECKPOINT_S: Final = 900
_CPU_GOAL: Final = at_most(1.03)
"""The target for the ratio to the previous release."""


class Load(NamedTuple):
    """One value of `--load`."""

    service: str
    operation: str
    clients: int
    mode: str = "spare"


LOADS: Final = {
    "getattr-1": Load("nfs", "getattr", 1),
    "getattr-8": Load("nfs", "getattr", 8),
    "write-1": Load("nfs", "write", 1),
    "write-8": Load("nfs", "write", 8),
    "select-1": Load("postgresql", "select-only", 1),
    "select-8": Load("postgresql", "select-only", 8),
    "tpcb-8": Load("postgresql", "tpcb-like", 8),
    "rubis-16": Load("rubis-mariadb", "bidding", 16),
    "wordpress-8": Load("wordpress", "10% writes", 8),
    "key-value-1": Load("key-value", "write", 1),
    "pbft-1": Load("key-value", "write", 1, mode="pbft"),
    "pbft-64": Load("key-value", "write", 64, mode="pbft"),
}

Work = Callable[[Load, float], int]
"""Runs a load for some seconds, and returns the number of requests."""


class Side(NamedTuple):
    """The cell of one checkout."""

    cell: MeasuredCell
    processes: list[Component]
    work: Work


def _nfs(stack: ExitStack, cell: MeasuredCell) -> tuple[Work, list[int]]:
    front = stack.enter_context(ReplicatedServer(cell))

    def run_client(operation: str, end_s: float, number: int) -> int:
        with over_tcp("127.0.0.1", front.port) as exchange:
            client, count = NfsClient(exchange), 0
            file = client.create(client.root, f"{number}-{end_s}")
            while time.monotonic() < end_s:
                if operation == "write":
                    client.write(file, os.urandom(_BLOCK_BYTES), count % _FILE_BLOCKS * _BLOCK_BYTES)
                else:
                    client.getattr(file)
                count += 1
        return count

    def work(load: Load, session_s: float) -> int:
        with ThreadPoolExecutor(load.clients) as pool:
            return sum(pool.map(partial(run_client, load.operation, time.monotonic() + session_s), range(load.clients)))

    return work, [front.pid]


def _postgresql(stack: ExitStack, cell: MeasuredCell) -> tuple[Work, list[int]]:
    site = open_site(cell.file.parent, Catalog(Path(cell.config.hypervisor.image_dir)))
    with writers_setting(cell, is_concurrent=True):
        front = stack.enter_context(running_front(cell, site))
    front.pgbench("--initialize", "--quiet", "--scale=10")
    take_checkpoint(cell.config, _CHECKPOINT_S)  # The passive replicas would otherwise load their rows in the rounds.

    def work(load: Load, session_s: float) -> int:
        options = [f"--builtin={load.operation}", f"--client={load.clients}", f"--time={max(1, round(session_s))}"]
        return int(read_summary(front.pgbench(*options, "--protocol=prepared", "--no-vacuum"))["transactions"])

    return work, [front.pid]


def _wordpress(_stack: ExitStack, cell: MeasuredCell) -> tuple[Work, list[int]]:
    site = open_site(cell.file.parent, Catalog(Path(cell.config.hypervisor.image_dir)))
    send = send_to(cell.client_addresses[cell.leader()])
    loads = cell.among_clients(lambda: record_loads(site, send))

    def work(load: Load, session_s: float) -> int:
        done = cell.among_clients(lambda: asyncio.run(repeat(send, loads[load.operation], load.clients, session_s)))
        return int(done["requests_sent"])

    return work, []


def _generated(_stack: ExitStack, cell: MeasuredCell) -> tuple[Work, list[int]]:
    def work(load: Load, session_s: float) -> int:
        command = partial(load_command, clients=load.clients, session_s=session_s)
        if load.service == "key-value":
            address = cell.addresses[cell.leader() if load.mode == "spare" else 0]
            words = command(FRAMED, [address], update_bytes=1, warm_up_s=0, wait=True)
        else:
            seed = time.time_ns() % 10**6  # Users of an earlier session have registered their names already.
            words = command(RUBIS, cell.addresses, think_time_scale=0, up_ramp_s=0, data_set=DATA_SET, seed=seed)
        with LoadProcess(words, cell.among_clients, tells_ready=True) as clients:
            done = clients.run()
        counts = done.get("all_phases", done)
        if counts["failed_requests"]:
            raise LoadFailed(f"{counts['failed_requests']} requests to {load.service} have failed")
        return int(counts["requests" if "all_phases" in done else "requests_sent"])

    return work, []


_CLIENTS: Final = {"nfs": _nfs, "postgresql": _postgresql, "wordpress": _wordpress}


def _spare(*arguments: str) -> None:
    done = subprocess.run(spare_command(*arguments), capture_output=True, text=True, check=False)
    if done.returncode:
        raise LoadFailed(f"spare {' '.join(arguments)} has failed: {done.stderr.strip()[-2000:]}")


@contextmanager
def _starting_code_of(checkout: Path) -> Iterator[None]:
    """Let the Python programs that start in the block use the code and the interpreter of a checkout."""
    own = sys.executable
    sys.executable = str(checkout / ".venv/bin/python")
    try:
        with children_with("PYTHONPATH", str(checkout)):
            yield
    finally:
        sys.executable = own


def _side(stack: ExitStack, one: Load, checkout: Path, directory: Path, images: Path) -> Side:
    file, service = directory / CELL_FILE, one.service
    if file.exists():  # of a killed run
        MeasuredCell(load(file)).down(purge=True)
    shutil.rmtree(directory, ignore_errors=True)
    with _starting_code_of(checkout):
        _spare("init", str(directory), f"--service={service}", f"--mode={one.mode}", "--driver=lxc")
        document: Any = tomlkit.parse(file.read_text())
        document["cell"]["name"] = f"pair-{directory_mark(directory)}"
        # A catalog for each side, because a cell takes the newest image of a name. They share the Debian packages.
        catalog = directory / "var/images"
        catalog.mkdir(parents=True)
        (images / ".layers").mkdir(parents=True, exist_ok=True)
        (catalog / ".layers").symlink_to(images / ".layers")
        if "gateway" in document:
            document["gateway"]["address"] = f"127.0.0.1:{free_port()}"
        file.write_text(tomlkit.dumps(document))
        stack.callback(shutil.rmtree, directory)
        is_described = (directory / "service.toml").exists()
        _spare("image", "build", str(directory) if is_described else service, f"--directory={catalog}")
        cell = MeasuredCell(load(file))
        stack.callback(cell.down, purge=True)
        _spare("cell", "up", f"--config={file}")
        cell.wait_until_whole()
        work, fronts = _CLIENTS.get(service, _generated)(stack, cell)
    processes = [Component("front", "front", 0, pid, is_family=False) for pid in fronts]
    processes += [Component(row.name, row.kind, row.member, row.identity.pid, False) for row in cell.records()]
    for name, row in cell.own_domains().items():
        processes.append(Component(name, row.role, row.server, first_process(cell, name), is_family=True))
    return Side(cell, processes, work)


def _session(sides: Mapping[str, Side], session_s: float, number: int, name: str, system: str) -> dict[str, Any]:
    side = sides[system]
    with metered(side.processes, side.cell.is_done) as meter:
        count = side.work(LOADS[name], session_s)
    if alarms := side.cell.events(*ALARMS):
        raise LoadFailed(f"the cell of {system} checkout has had a fault, which distorts its costs: {alarms[0]}")
    by_role = grouped(meter.uses(), lambda use: use.role)
    cpu_ms = {role: round(1000 * sum(use.cpu_s for use in uses) / count, 4) for role, uses in by_role.items()}
    log_line(f"round {number + 1}: {name}, {system}: {count} requests; CPU ms: {cpu_ms}")
    disk_kib = {role: sum(use.write_bytes for use in uses) / 1024 / count for role, uses in by_role.items()}
    sums = {"cpu_ms": sum(cpu_ms.values()), "disk_kib": sum(disk_kib.values())}
    sums["server_mib"] = max(use.memory_bytes for use in by_role["server"]) / 2**20
    return {"requests": count, **sums, "cpu_ms_by_role": cpu_ms, "disk_kib_by_role": disk_kib}


def checkout_figures(samples: list[tuple[str, str, dict[str, Any]]]) -> Iterator[Figure]:
    """Yield each load's costs on both sides, and their ratios. A sample comes with its load and its side."""
    for name, group in grouped(samples, lambda row: row[0]).items():
        other, this = ([sample for _, side, sample in group if side == wanted] for wanted in ("other", "this"))
        for key, words, goal in (("cpu_ms", "CPU per request, ms", _CPU_GOAL), ("server_mib", "a server's MiB", None)):
            values = {"other": [one[key] for one in other], "this": [one[key] for one in this]}
            yield from compared_figures(f"{name}: {words}", values, goal)
        pairs = [(new["disk_kib"], old["disk_kib"]) for new, old in zip(this, other, strict=True)]
        yield from bursty_figure_of(f"{name}: disk writes per request, this / other", pairs)


def main() -> None:
    """Print the table of figures, and write the report."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.checkouts", description=__doc__)
    parser.add_argument("checkout", type=Path, help="the other checkout; run `make compile` in both")
    parser.add_argument("--load", action="append", choices=LOADS, help="repeatable; default: all")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--session-s", type=float, default=3.0)
    parser.add_argument("--directory", type=Path, default=data_directory() / "bench/checkouts")
    parser.add_argument("--images", type=Path, default=data_directory() / "images")
    options = parser.parse_args()
    if options.rounds < 1 or not options.session_s > 0 or os.geteuid():
        parser.error("this benchmark needs root, and positive values for --rounds and --session-s")
    checkouts = {"other": options.checkout.resolve(), "this": PROJECT}
    for checkout in checkouts.values():
        # Python would silently import the installed code instead, and the benchmark would compare that with itself.
        if not all((checkout / name).is_file() for name in ("replica_manager/__init__.py", ".venv/bin/python")):
            parser.error(f"{checkout} is not a checkout of this project with a .venv")
    directory, other = options.directory.absolute(), commit(checkouts["other"])
    document, samples = {**environment(), "other_commit": other, "settings": vars(options)}, []
    with measuring_in(directory):
        cells = grouped(dict.fromkeys(options.load or LOADS), lambda name: (LOADS[name].service, LOADS[name].mode))
        for (service, _), names in cells.items():
            with ExitStack() as stack:
                log_line(f"{service}: building and starting both cells")
                sides = {
                    side: _side(
                        stack,
                        LOADS[names[0]],
                        checkout,
                        directory / side,
                        options.images.absolute(),
                    )
                    for side, checkout in checkouts.items()
                }
                turns, session = alternating(sides, names, options.rounds), partial(_session, sides, options.session_s)
                samples += measure_rounds(turns, session, dict[str, Any], directory, (other, options), log_line)
        figures = list(checkout_figures(samples))
        document |= {"samples": samples, "figures": list(map(asdict, figures)), **machine_after()}
        write_report(directory, document)
    print_line("\n".join(figure_lines(figures)))


if __name__ == "__main__":
    main()
