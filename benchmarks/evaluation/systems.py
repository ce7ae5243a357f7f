"""Starts and removes the measured systems."""

import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from benchmarks.evaluation.alone_system import remove_alone, running_alone
from benchmarks.evaluation.cell_system import CellSystem
from benchmarks.evaluation.matrix import SystemKey
from benchmarks.evaluation.services import Service
from benchmarks.evaluation.system import System
from benchmarks.harness.cell import Driver, MeasuredPlan, measured_cell
from benchmarks.harness.report import Report
from benchmarks.harness.run_directory import remove_run


def may_make_networks() -> bool:
    """Return whether this process may create network namespaces, which requires root."""
    return os.geteuid() == 0


@dataclass(frozen=True)
class Place:
    """Where and how the systems run."""

    directory: Path
    """Each system, and each run of the fault or recovery benchmark, gets a subdirectory."""
    images: Path
    driver: Driver = "subprocess"
    has_networks: bool = True
    """Whether to use network namespaces, which separate the traffic and need root. Otherwise loopback, and no VMs."""
    stall_start_ms: int = 0
    """The initial stall timeout of the cells; 0 selects the configuration's default."""
    orders_reads: bool = False
    """See `MeasuredPlan`."""
    election_ms: int = 0
    byzantine: Mapping[str, Any] = field(default_factory=dict)
    """See `MeasuredPlan`."""


@contextmanager
def running(key: SystemKey, service: Service, place: Place, report: Report) -> Iterator[System]:
    """Start a fresh system. Stop it and remove its state when the block ends.

    Raises:
        ControlError, ImageError, NetworkError, NotInTime: the system cannot be started.
    """
    directory = place.directory / key.key
    remove_system(directory)
    report(f"starting {key.key}")
    directory.mkdir(parents=True)
    try:
        with _started(key, service, place, directory) as system:
            yield system
    finally:
        # If this process is killed, the cell's configuration file remains, and `remove_system` uses it to clean up.
        shutil.rmtree(directory, ignore_errors=True)


def remove_system(directory: Path) -> None:
    """Stop whatever a killed run left running from a system's directory, and remove the directory."""
    remove_alone(directory)
    remove_run(directory)


def remove_all_systems(directory: Path) -> None:
    """Stop every system that a killed run left under `directory`, and remove the directory.

    This includes systems that this run does not need, because they would keep running and disturb the measurements.
    """
    for place in directory.glob("*"):
        remove_system(place)
    remove_run(directory)


@contextmanager
def _started(key: SystemKey, service: Service, place: Place, directory: Path) -> Iterator[System]:
    if key.mode == "alone":
        with running_alone(key, service, directory, has_networks=place.has_networks) as alone:
            yield alone
        return
    measured = MeasuredPlan(
        directory,
        key.mode,
        key.f,
        place.driver,
        service.in_cell(key.key),
        images=place.images,
        name=f"{key.mode}-f{key.f}",
        network="namespaces" if place.has_networks else "loopback",
        refresh_updates_max=key.batch,
        stall_start_ms=place.stall_start_ms,
        orders_reads=place.orders_reads,
        byzantine=place.byzantine,
        election_ms=place.election_ms,
    )
    with measured_cell(measured, lambda _: None) as cell:
        system = CellSystem(key, cell)
        system.wait_until_ready()
        yield system
