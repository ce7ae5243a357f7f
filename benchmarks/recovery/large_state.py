"""Measures how long a recovery of a large state takes, and how much memory the managers need for it."""

import asyncio
import random
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from benchmarks.harness.cell import MeasuredCell
from benchmarks.harness.load.results import RequestFailed
from benchmarks.harness.load.thread import LoadThread, Phases
from benchmarks.harness.report import Report
from benchmarks.recovery.single import run_recovery, wait_until_at_rest
from exec_wrapper.examples.key_value_commands import encode_set
from replica_manager.client.failover_client import ClientSession, FailoverClient
from replica_manager.protocol.addresses import Address
from replica_manager.protocol.requests import Outcome

SESSIONS = 32
VALUE_BYTES = 4096
SEED = 1
PROGRESS_INTERVAL_S = 10.0
POLL_S = 0.2


@dataclass(frozen=True)
class StateSettings:
    """The size of the state."""

    values: int = 65_536
    """Each value has `VALUE_BYTES` random bytes, so the default is 256 MiB."""


def measure_large_state(cell: MeasuredCell, settings: StateSettings, report: Report) -> dict[str, Any]:
    """Write the state and run one recovery; return its phases and the managers' peak memory.

    Raises:
        NotInTime: the cell does not reach full redundancy.
        LoadFailed: a write failed.
        ControlError: the recovery was refused, or did not finish in time.
    """
    wait_until_at_rest(cell)
    filled_s = fill(cell, settings.values, VALUE_BYTES, report)
    wait_until_at_rest(cell)
    peak_before = cell.manager_peak_bytes()
    report(f"wrote {settings.values} values in {filled_s:.0f} s; starting the recovery")
    steps = run_recovery(cell, report)
    return {
        "values": settings.values,
        "state_bytes": settings.values * VALUE_BYTES,
        "filling_s": round(filled_s, 1),
        **steps.row(),
        "manager_peak_bytes_when_filled": peak_before,
        "manager_peak_bytes": cell.manager_peak_bytes(),
    }


def fill(cell: MeasuredCell, values: int, value_bytes: int, report: Report) -> float:
    """Write pseudo-random values, the same in every call; return the duration in seconds.

    Raises:
        LoadFailed: a write failed.
    """
    filling = _Filling(cell.client_addresses, values, value_bytes)
    thread = LoadThread(filling.work, cell.clients_namespace)
    began_s = reported_s = time.monotonic()
    thread.start()
    try:
        while filling.done < values:
            thread.require_running()
            time.sleep(POLL_S)
            if time.monotonic() - reported_s >= PROGRESS_INTERVAL_S:
                reported_s = time.monotonic()
                report(f"wrote {filling.done} of {values} values")
        return time.monotonic() - began_s
    finally:
        thread.stop(0.0)  # all writes have finished, or their outcome no longer matters


class _Filling:
    """Clients that together write each value once."""

    def __init__(self, addresses: list[Address], values: int, value_bytes: int) -> None:
        self.done = 0
        """The number of acknowledged writes."""
        self._addresses = addresses
        generator = random.Random(SEED)
        self._commands = (encode_set(b"value %d" % n, generator.randbytes(value_bytes)) for n in range(values))

    async def work(self, phases: Phases) -> None:
        """Write all values, then wait until the thread is stopped."""
        async with FailoverClient(self._addresses) as client, asyncio.TaskGroup() as group:
            for session in [await client.open_session() for _ in range(SESSIONS)]:
                group.create_task(self._write(session, self._commands))
        phases.is_quiet.set()
        await phases.ending.wait()

    async def _write(self, session: ClientSession, commands: Iterator[bytes]) -> None:
        for command in commands:
            outcome, _ = await session.request(command)
            if outcome is not Outcome.ANSWERED:
                raise RequestFailed(f"a write failed: {outcome.name.lower()}")
            self.done += 1
