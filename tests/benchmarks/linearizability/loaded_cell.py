"""Records a history on a real cell with a fault in the middle, and checks it."""

import asyncio
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from benchmarks.harness.cell import MeasuredCell
from benchmarks.linearizability.checker import Linearizable, check
from benchmarks.linearizability.load import RecordingSettings, record
from benchmarks.linearizability.model import KeyValueModel
from benchmarks.linearizability.recorded import read_history
from replica_manager.protocol.addresses import parse_address

REQUESTS_BEFORE = 250
"""Replies before it happens."""
REQUESTS_MAX = 550
TIMEOUT_S = 180.0
KEYS = 5


def load_and_hurt(
    cell: MeasuredCell, path: Path, hurt: Callable[[MeasuredCell], None], clients: int = 6
) -> Counter[str]:
    """Load the cell, do something to it in the middle, load it on; return the counts of the load.

    Args:
        cell: serves key-value requests.
        path: gets the history.
        hurt: called once, when a part of the replies has come.
        clients: at a time; at most 10 per key can be checked.
    """
    return asyncio.run(_load_and_hurt(cell, path, hurt, clients))


async def _load_and_hurt(
    cell: MeasuredCell, path: Path, hurt: Callable[[MeasuredCell], None], clients: int
) -> Counter[str]:
    settings = RecordingSettings(
        [(address.host, address.port) for address in map(parse_address, cell.addresses)],
        clients=clients,
        keys=KEYS,
        session_s=TIMEOUT_S,
        requests_max=REQUESTS_MAX,
        pause_s=0.005,
    )
    load = asyncio.create_task(record(settings, path))
    while not load.done() and _replies_in(path) < REQUESTS_BEFORE:
        await asyncio.sleep(0.02)
    assert not load.done(), "it is to happen in the middle"
    hurt(cell)
    return await load


def _replies_in(path: Path) -> int:
    return path.read_bytes().count(b'"replied"') if path.exists() else 0


def assert_answered_and_linearizable(counts: Counter[str], path: Path) -> None:
    """Every request has its reply, and some order of them explains all replies."""
    assert counts["answered"] == counts["sent"] >= REQUESTS_MAX
    verdict = check(read_history(path), KeyValueModel())
    assert isinstance(verdict, Linearizable), verdict.explain()
