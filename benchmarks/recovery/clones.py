"""Measures a recovery and a repair from clean disks against those from snapshots, as the data grows.

    python -m benchmarks.recovery.clones --directory DIRECTORY_ON_XFS --sizes-mib 20 200 -- postgresql mariadb state

At each size, the cell first recovers with clean disks switched off. It then builds them, a client overwrites a quarter
of the data, and the cell recovers twice and masks a lie. CPU time is that of the whole cell. The disk figure is half
of the peak use of the file system, which must hold nothing else, from the overwriting on.

Mount XFS with `allocsize=64k`. Otherwise it counts space that it has set aside for growing files, and frees on demand.
"""

import argparse
import ctypes
import itertools
import os
import platform
import re
import shutil
import struct
import sys
import time
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from benchmarks.harness.cell import HEADER, MeasuredCell
from benchmarks.harness.disk_use import named_files
from benchmarks.harness.environment import environment
from benchmarks.harness.load.results import LoadFailed
from benchmarks.harness.report import print_line, write_report
from benchmarks.harness.run_directory import measuring_in
from benchmarks.recovery.disk import KINDS, PIECES_PER_MIB, Kind, command_of, repeating
from benchmarks.recovery.single import run_recovery, wait_until_at_rest
from benchmarks.recovery.targets import MIB
from benchmarks.stores.cells import STORES, Place, Store
from replica_manager.admin.drills import run_drill
from replica_manager.config.schema import RecoverySection, UpdatesSection
from replica_manager.deploy.machine.cell import config_text, ignore, wait_until
from replica_manager.server.domains.disks import DomainStorage
from replica_manager.system.directories import data_directory

PATIENCE_S: Final = 7200
_TASK_CLOCK: Final = struct.pack("IIQQQQQ", 1, 128, 1, 0, 0, 0, 2).ljust(128, b"\0")
"""The attributes of a counter for the CPU time of a process and all its descendants. Source: perf_event_open(2)."""
_PERF_EVENT_OPEN: Final = {"x86_64": 298, "aarch64": 241}


class Costs:
    """The time and the CPU time of named steps. It counts only the processes that are started after it is created."""

    def __init__(self) -> None:
        self._counter = ctypes.CDLL(None).syscall(_PERF_EVENT_OPEN[platform.machine()], _TASK_CLOCK, 0, -1, -1, 8)
        self.figures: dict[str, float] = {}

    def _cpu_s(self) -> float:
        return int.from_bytes(os.read(self._counter, 8), sys.byteorder) / 1e9 - time.process_time()

    @contextmanager
    def step(self, name: str) -> Iterator[None]:
        """Measure the block."""
        began_s, cpu_s = time.monotonic(), self._cpu_s()
        yield
        self.figures[f"{name}_s"] = round(time.monotonic() - began_s, 1)
        self.figures[f"{name}_cpu_s"] = round(self._cpu_s() - cpu_s, 1)


def _set_limit(cell: MeasuredCell, bytes_min: int) -> None:
    document = tomllib.loads(cell.file.read_text())
    document.setdefault("recovery", {})["clean_disk_bytes_min"] = bytes_min
    cell.file.write_text(HEADER + config_text(document))
    for server in cell.servers:
        cell.call(server, "reload")


def _has_no_updater(cell: MeasuredCell) -> bool:
    return not any(
        cell.paths.runtime("server", server).joinpath(f"s{server}.g0.sock").exists() for server in cell.servers
    )


def _settle(cell: MeasuredCell) -> None:
    """Wait until no updater has run for three seconds."""
    since_s = time.monotonic()

    def has_settled() -> bool:
        nonlocal since_s
        since_s = since_s if _has_no_updater(cell) else time.monotonic()
        return time.monotonic() - since_s > 3

    wait_until(has_settled, "the clean disks are current", PATIENCE_S)


def _live_bytes(cell: MeasuredCell, kind: Kind) -> int:
    disk, _ = DomainStorage(cell.config, 0).disks()[0]
    return sum(size for path, size in named_files(disk) if re.search(kind.live, path))


def _measure(store: Store, kind: Kind, pieces: int, costs: Costs, directory: Path) -> None:
    cell = store.cell
    with costs.step("snapshot_recovery"):
        run_recovery(cell, ignore)
    newest = cell.newest_events()
    with costs.step("rebuild"):
        _set_limit(cell, RecoverySection().clean_disk_bytes_min)
        wait_until(lambda: len(cell.events_since(newest, ["clean_disk_built"])) == 4, "the rebuild", PATIENCE_S)
    for _ in range(2):  # Both domains of each server become clones.
        run_recovery(cell, ignore)
    _settle(cell)
    data_bytes, used = _live_bytes(cell, kind), list[int]()
    with repeating(lambda: used.append(shutil.disk_usage(directory).used), 0.2):
        for piece in range(pieces // 4):
            store.run([command_of(kind.overwrite, piece, pieces)], False)
        _settle(cell)
        run_recovery(cell, ignore)
        _settle(cell)
        with costs.step("recovery"):
            run_recovery(cell, ignore)
        _settle(cell)
        drill = run_drill(cell.config, "lie")
        if not drill.is_masked or drill.restored_ms is None:
            raise LoadFailed(f"the lie was not masked: {drill.problems}")
        costs.figures["lie_to_redundancy_s"] = round(drill.restored_ms / 1000, 1)
        wait_until_at_rest(cell)
    if len(set(cell.checkpoint()["digests"].values())) != 1:
        raise LoadFailed("the states of the replicas differ")
    costs.figures |= {"data_mib": round(data_bytes / MIB), "disk_factor": round(max(used) / 2 / data_bytes, 1)}


def measure(name: str, directory: Path, images: Path, sizes_mib: list[int]) -> dict[int, dict[str, float]]:
    """Return the figures of one kind of store, by size."""
    kind, costs, found = KINDS[name], Costs(), {}
    with ExitStack() as stack:
        store = STORES[name](Place(stack, directory / name, images, UpdatesSection().refresh_updates_max, print_line))
        logs = directory / f"{name}-logs"  # They explain a failure, and the cell's own are deleted with it.
        stack.callback(shutil.copytree, store.cell.paths.log_directory, logs, dirs_exist_ok=True)
        for command in kind.set_up:
            store.run([command], False)
        for former_mib, size_mib in itertools.pairwise([0, *sizes_mib]):
            _set_limit(store.cell, 0)
            for piece in range(former_mib * PIECES_PER_MIB, size_mib * PIECES_PER_MIB):
                for template in kind.fill:
                    store.run([command_of(template, piece, 0)], False)
            _measure(store, kind, size_mib * PIECES_PER_MIB, costs, directory)
            found[size_mib] = dict(costs.figures)
            print_line(f"{name}, {size_mib} MiB: " + ", ".join(f"{key} {one}" for key, one in costs.figures.items()))
    return found


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("stores", nargs="+", choices=["postgresql", "mariadb", "state", "redis"])
    parser.add_argument("--directory", type=Path, default=data_directory() / "bench/clones")
    parser.add_argument("--images", type=Path, default=data_directory() / "images")
    parser.add_argument("--sizes-mib", type=int, nargs="+", default=[20, 200], help="ascending, from 20")
    options = parser.parse_args()
    if os.geteuid():
        parser.exit(1, "this needs root\n")
    directory, found = options.directory.absolute(), {}
    with measuring_in(directory):
        for name in options.stores:
            found[name] = measure(name, directory, options.images.absolute(), options.sizes_mib)
            shutil.rmtree(directory / name)
            write_report(directory, {**environment(), "stores": found})


if __name__ == "__main__":
    main()
