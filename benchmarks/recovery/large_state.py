"""The part `growth`: recovers a state, and then one ten times as large, under writes at half of the highest rate.

The domains are child processes that keep their state in memory. With files, the six domains of a recovery would need
several times the disk space. The managers use their disks as in any cell.
"""

import asyncio
import itertools
import random
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from benchmarks.harness.cell import MeasuredCell
from benchmarks.harness.environment import now_us
from benchmarks.harness.load.framed import send_paced
from benchmarks.harness.load.pacing import Pace
from benchmarks.harness.load.results import LoadFailed, LoadResult, Record, Window, rate_rps, recovery_figures
from benchmarks.harness.load.thread import LoadThread, Phases
from benchmarks.harness.report import Report
from benchmarks.recovery.generated_store import VALUE_BYTES, encode_generate, key_of
from benchmarks.recovery.single import run_recovery, wait_until_at_rest
from benchmarks.recovery.targets import MIB
from exec_wrapper.examples.key_value_commands import encode_set
from replica_manager.admin.operations import take_checkpoint
from replica_manager.client.failover_client import FailoverClient
from replica_manager.deploy.machine.cell import wait_until

SESSIONS = 32
FACTOR = 10
VALUES_PER_MIB = MIB // VALUE_BYTES
WRITTEN_KEYS_MAX = 16_384
"""The load overwrites at most this many keys, because a donor keeps their former values until its snapshot is sent."""
MEMORY_FACTOR, DISK_FACTOR = 6.8, 3.5
"""Needed per byte of state: six domains with their overhead; two spooled snapshots, the logs and the updates."""
TIMEOUT_S = 900.0


@dataclass(frozen=True)
class GrowthSettings:
    """The size of the smaller state, and the time for measuring saturation."""

    state_mib: int = 256
    saturation_s: float = 5.0
    """Every load first warms up for half of this time."""


def require_room(settings: GrowthSettings, directory: Path) -> None:
    """Raise `LoadFailed` if the larger state would exhaust this machine's memory or the disk of `directory`."""
    state_mib = FACTOR * settings.state_mib
    for what, factor, free_bytes in (
        ("memory", MEMORY_FACTOR, psutil.virtual_memory().available),
        (f"disk space in {directory}", DISK_FACTOR, shutil.disk_usage(directory).free),
    ):
        if free_bytes < factor * state_mib * MIB:
            raise LoadFailed(
                f"a state of {state_mib} MiB needs {factor * state_mib:.0f} MiB of {what}, but only "
                f"{free_bytes // MIB} MiB are available; free some, or lower --state-mib"
            )


def measure_growth(cell: MeasuredCell, settings: GrowthSettings, report: Report) -> dict[str, Any]:
    """Measure both recoveries in one cell of `generated_store`, and compare the states of all domains afterwards.

    Raises:
        NotInTime: the cell does not reach full redundancy.
        LoadFailed: the state cannot be generated, or the clients stopped.
        ControlError: a recovery or the checkpoint was refused, or did not finish in time.
    """
    rows = []
    for present_mib, size_mib in itertools.pairwise((0, settings.state_mib, FACTOR * settings.state_mib)):
        wait_until_at_rest(cell)
        report(f"generating a state of {size_mib} MiB")
        _generate(cell, range(present_mib, size_mib))
        rows.append(_recover(cell, size_mib, settings.saturation_s, report))
    report("comparing the states of all domains")
    checkpoint = take_checkpoint(cell.config, TIMEOUT_S)
    return {
        "recoveries": rows,
        "checkpoint": {"point": checkpoint.point, "digests": dict(checkpoint.digests)},
        "domain_count": 2 * len(cell.servers),
        "manager_peak_bytes": cell.manager_peak_bytes(),
    }


def _recover(cell: MeasuredCell, size_mib: int, saturation_s: float, report: Report) -> dict[str, Any]:
    keys = min(size_mib * VALUES_PER_MIB, WRITTEN_KEYS_MAX)
    with _sending(cell, _writes(keys), 0.0) as (record, _):
        time.sleep(saturation_s / 2)
        began_us = now_us()
        time.sleep(saturation_s)
        window = Window(began_us, now_us())
    saturation_rps = rate_rps(_result(record), window)
    if not saturation_rps:
        raise LoadFailed("no client received a reply during the saturation measurement")
    report(f"saturation {saturation_rps:.0f} writes/s; starting the recovery at half of that")
    refused_before, newest = _refused(cell), cell.newest_events()
    with _sending(cell, _writes(keys), saturation_rps / 2) as (record, _):
        began_us = now_us()
        time.sleep(saturation_s / 2)
        steps = run_recovery(cell, report)
        time.sleep(saturation_s / 2)
    load = _result(record)
    return {
        "state_bytes": size_mib * MIB,
        "saturation_rps": round(saturation_rps, 1),
        "load_rps": round(saturation_rps / 2, 1),
        "requests": len(load.replied_us) + len(load.failed),
        "refused_requests": _refused(cell) - refused_before,
        **load.unanswered,
        "spooling_servers": sorted({event["server"] for event in cell.events_since(newest, ("updates_spooled",))}),
        **steps.row(),
        **recovery_figures(load, Window(steps.began_us, steps.ended_us), began_us),
        "manager_peak_bytes": cell.manager_peak_bytes(),
    }


def _refused(cell: MeasuredCell) -> int:
    """Return the servers' count of refusals. The clients would not show them, because they retry."""
    return sum(status.requests["refused"] for status in cell.all_statuses())


def _generate(cell: MeasuredCell, mibs: range) -> None:
    commands = (encode_generate(mib * VALUES_PER_MIB, VALUES_PER_MIB) for mib in mibs)
    with _sending(cell, commands, 0.0) as (record, _):
        wait_until(lambda: len(record.replies) + len(record.failed) == len(mibs), "the state is generated", TIMEOUT_S)
    if record.failed:
        raise LoadFailed(f"the state could not be generated: {record.failed[0][1]}")


def _writes(keys: int) -> Iterator[bytes]:
    generator = random.Random()
    while True:
        yield encode_set(key_of(generator.randrange(keys)), generator.randbytes(VALUE_BYTES))


def _result(record: Record) -> LoadResult:
    return LoadResult.of(record.replies, record.failed, record.unsent)


@contextmanager
def _sending(cell: MeasuredCell, commands: Iterator[bytes], rate: float) -> Iterator[tuple[Record, LoadThread]]:
    """Send `commands` while the block runs: `rate` per second, or with 0 as fast as the cell answers."""
    record, addresses = Record(), cell.client_addresses

    async def work(phases: Phases) -> None:
        pace = Pace(rate)
        async with FailoverClient(addresses) as client, asyncio.TaskGroup() as group:
            for session in [await client.open_session() for _ in range(SESSIONS)]:
                group.create_task(send_paced(session, commands, pace, record))
            group.create_task(pace.run())
            await phases.stopping.wait()
            record.unsent = await pace.end()
        phases.is_quiet.set()
        await phases.ending.wait()

    thread = LoadThread(work, cell.clients_namespace)
    thread.start()
    try:
        yield record, thread
        thread.become_quiet(TIMEOUT_S)
        thread.require_running()
    finally:
        thread.stop(0.0)
