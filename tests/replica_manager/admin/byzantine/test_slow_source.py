"""An export whose first source supplies correct parts slowly."""

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from replica_manager.admin.byzantine import snapshots
from replica_manager.protocol.control_errors import RequestRefused
from tests.replica_manager.admin.byzantine.fake_servers import FakeByzantineCell, manifest_of

PARTS = tuple(b"part %d" % index for index in range(8))


def export(cell: FakeByzantineCell, state_ms: int = 120_000) -> list[str]:
    """Export with server 0 as the first source, and return the progress lines."""
    config, told = replace(cell.config, timeouts=replace(cell.config.timeouts, state_ms=state_ms)), list[str]()
    for server in cell.servers:
        server.parts, server.manifest = PARTS, manifest_of(PARTS)
    *_, last = snapshots.Snapshot(config, 60, keeps_parts=True).items(told.append, 0)
    assert last["done"]["bytes"] == len(b"".join(PARTS))
    return told


def test_the_other_snapshots_are_read_while_a_source_stalls(cell: FakeByzantineCell) -> None:
    others = cell.servers[1:]

    async def stall(_index: int | None) -> None:
        async with asyncio.timeout(10):
            while not all(len(one.reads) >= 2 for one in others):
                await asyncio.sleep(0.002)
        has_seen_reads.append(True)
        raise RequestRefused("export_failed", "it has crashed")

    has_seen_reads: list[bool] = []
    cell.servers[0].before_read = stall
    export(cell, state_ms=40)
    assert has_seen_reads


@pytest.mark.parametrize("is_late", [False, True])
def test_a_slow_source_is_left(cell: FakeByzantineCell, monkeypatch: pytest.MonkeyPatch, is_late: bool) -> None:
    """A server that is late lacks its snapshot at the first attempt. It is needed once the slow one fails."""
    clock = SimpleNamespace(monotonic=lambda: now_s, time_ns=lambda: 10**18)
    now_s = 0.0

    def costing(seconds: float, fails: Callable[[int | None], bool]) -> Callable[[int | None], Awaitable[None]]:
        async def before_read(index: int | None) -> None:
            nonlocal now_s
            now_s += seconds
            if fails(index):
                raise RequestRefused("export_failed", "it does not have that part of the snapshot")

        return before_read

    monkeypatch.setattr(snapshots, "time", clock)
    cell.servers[0].before_read = costing(25, lambda index: index == 2)
    for server in cell.servers[1:]:
        server.before_read = costing(6, lambda _, server=server: is_late and len(server.reads) == 1)
    export(cell)
    assert cell.servers[0].reads == ([None, 0, None, 1, None, 2] if is_late else [None, 0])
