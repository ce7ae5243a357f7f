"""Starts the systems that requests are sent to, and takes them down again."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from benchmarks.evaluation.alone_system import remove_alone, running_alone
from benchmarks.evaluation.cell_system import CellSystem
from benchmarks.evaluation.matrix import SystemKey
from benchmarks.evaluation.services import Service
from benchmarks.evaluation.system import System
from benchmarks.harness.cell import Driver, MeasuredPlan, measured_cell
from benchmarks.harness.report import Report
from benchmarks.harness.run_directory import remove_run


def may_make_networks() -> bool:
    """Whether every server can have networks of its own."""
    return os.geteuid() == 0


@dataclass(frozen=True)
class Place:
    """Where systems run, and on what."""

    directory: Path
    """Every system has one below it, as has every benchmark of faults or recoveries."""
    images: Path
    driver: Driver = "subprocess"
    has_networks: bool = True
    """Network namespaces, in which traffic is told apart; needs root.  Otherwise 127.0.0.1, without machines."""
    stall_start_ms: int = 0
    """Of cells; 0: the configuration's default."""


@contextmanager
def running(key: SystemKey, service: Service, place: Place, report: Report) -> Iterator[System]:
    """Run a system anew; end it and remove its state afterwards.

    Raises:
        ControlError, ImageError, NetworkError, NotInTime: it cannot be started.
    """
    directory = place.directory / key.key
    remove_system(directory)
    report(f"starting {key.key}")
    directory.mkdir(parents=True)
    try:
        with _started(key, service, place, directory) as system:
            yield system
    finally:
        # After a crash of this process the file of a cell is still there, for whoever tidies up.
        shutil.rmtree(directory, ignore_errors=True)


def remove_system(directory: Path) -> None:
    """Take down what a run that was killed has left in the directory of a system, and remove it."""
    remove_alone(directory)
    remove_run(directory)


def remove_all_systems(directory: Path) -> None:
    """Take down everything that a run that was killed has left below the directory of all systems, and remove it.

    Also what nobody needs any more: it would run on beside all that is measured from now on.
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
    )
    with measured_cell(measured, lambda _: None) as cell:
        system = CellSystem(key, cell)
        system.wait_until_ready()
        yield system
