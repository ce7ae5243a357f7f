"""Gives each case two cells, one for each size, which take turns under the same requests of one client."""

import itertools
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from benchmarks.harness.cell import MeasuredCell
from benchmarks.harness.environment import environment, machine_after
from benchmarks.harness.figure import Figure, at_most, compared_figures
from benchmarks.harness.load.results import LoadFailed
from benchmarks.harness.meter import Component, metered
from benchmarks.harness.report import Report, plain_settings, write_report
from benchmarks.harness.rounds import alternating, measure_rounds
from benchmarks.harness.run_directory import measuring_in
from benchmarks.harness.statistics import grouped
from benchmarks.sql.run import ALARMS
from benchmarks.stores.cases import CASES, VALUE_BYTES
from benchmarks.stores.cells import STORES, Place, Store

GOAL: Final = at_most(1.3)
READS_PER_WRITE: Final = 3
"""Reads are cheaper, and the kernel counts CPU time in steps of 10 ms."""
_SYNC_S: Final = 0.05
"""A passive replica syncs after it has confirmed its updates, and no status shows the end of that."""


@dataclass(frozen=True)
class StoreSettings:
    """The options of `spare bench stores`."""

    directory: Path
    images: Path
    cases: tuple[str, ...] = tuple(CASES)
    rounds: int = 7
    writes: int = 40
    """The writes of one session. A passive replica is refreshed after as many updates, and so in every session."""


def run_store_benchmark(settings: StoreSettings, report: Report) -> dict[str, Any]:
    """Measure each case; write and return the report.

    Raises:
        ControlError, ImageError, NotInTime: a cell cannot be started.
        LoadFailed: a request has failed, or a cell has raised an alarm.
    """
    if os.geteuid() and any(CASES[name].store != "nfs" for name in settings.cases):
        raise LoadFailed("all cases but those of NFS need root")
    document: dict[str, Any] = {**environment(), "settings": plain_settings(settings), "samples": {}, "figures": []}
    with measuring_in(settings.directory):
        for name in settings.cases:
            samples = document["samples"][name] = _measure(name, settings, report)
            document["figures"] += map(asdict, case_figures(name, samples))
            write_report(settings.directory, document | machine_after())
    return document


def _measure(name: str, settings: StoreSettings, report: Report) -> list[dict[str, Any]]:
    case = CASES[name]
    stores: dict[str, Store] = {}
    numbers = {system: itertools.count(1) for system in case.sizes}

    def take_turn(number: int, load: str, system: str) -> dict[str, Any]:
        count = settings.writes * (READS_PER_WRITE if load == "read" else 1)
        commands = [case.command(load, next(numbers[system])) for _ in range(count)]
        sample = _run_session(stores[system], commands, load == "read", settings.writes)
        report(f"round {number + 1}: {name}, {load}, {system}: {sample['replicas']} ms in the replicas")
        return {"round": number, "load": load, "system": system, **sample}

    with ExitStack() as stack:
        for system, size in case.sizes.items():
            report(f"{name}: starting a cell with {size} items")
            place = Place(stack, settings.directory / system, settings.images, settings.writes, report)
            stores[system] = STORES[case.store](place)
            for commands in case.fills(size):
                stores[system].run(commands, False)
        turns = alternating(stores, ["write", "read"] if case.read else ["write"], settings.rounds)
        found = measure_rounds(turns, take_turn, dict[str, Any], settings.directory, (name, settings), report)
    return [sample for _, _, sample in found]


def _run_session(store: Store, commands: Sequence[str], is_read: bool, refresh_updates: int) -> dict[str, float]:
    """Return the CPU time per request, in ms, of the whole cell and of its replicas."""
    records = store.cell.records()
    # The descendants of a manager are its replicas.
    parts = [Component(row.name, "cell", row.member, row.identity.pid, is_family=True) for row in records]
    parts += [Component(f"{row.name} alone", "members", row.member, row.identity.pid, False) for row in records]
    with metered(parts, partial(_is_done, store.cell, refresh_updates)) as meter:
        for command in commands:
            if len(store.run([command], is_read)) < VALUE_BYTES and is_read:
                raise LoadFailed(f"{command}: the value is missing")
    if alarms := store.cell.events(*ALARMS):
        raise LoadFailed(f"the cell was disturbed: {alarms[0]}")
    cell_s, members_s = (sum(use.cpu_s for use in meter.uses() if use.role == role) for role in ("cell", "members"))
    seconds = {"cell": cell_s, "replicas": cell_s - members_s}
    return {part: round(1000 * cpu_s / len(commands), 3) for part, cpu_s in seconds.items()}


def _is_done(cell: MeasuredCell, refresh_updates: int) -> bool:
    """Return whether the active replicas are done, and no refresh is due or running."""
    passive = [row for row in cell.own_domains().values() if row.role == "passive"]
    is_done = cell.is_done() and all(
        (row.waiting_updates or 0) < refresh_updates and (row.confirmed or 0) + 1 == row.cursor for row in passive
    )
    time.sleep(_SYNC_S)
    return is_done


def case_figures(name: str, samples: Sequence[Mapping[str, Any]]) -> Iterator[Figure]:
    """Yield the CPU time at both sizes, and their ratio, which is taken within each round."""
    part = "cell" if CASES[name].store == "shop" else "replicas"
    for load, group in grouped(samples, lambda sample: sample["load"]).items():
        values = {size: [one[part] for one in group if one["system"] == size] for size in CASES[name].sizes}
        yield from compared_figures(f"{name}, {load}: CPU of the {part}, ms", values, GOAL)
