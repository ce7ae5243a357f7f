"""Lanes in a real cell. Gates, not clocks, decide when a read finishes."""

import asyncio
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from exec_wrapper.examples.key_value_commands import encode_get, encode_set
from tests.exec_wrapper.reading_service import BLOCKED
from tests.operations.live_cell import GATED, REPOSITORY, TIMEOUT_S, UNSUPERVISED, LiveCell, SteadyClient

pytestmark = pytest.mark.slow
ACTIVE_DOMAINS = 2


@pytest.mark.long
@pytest.mark.parametrize("is_unordered", [True, False])
def test_a_blocked_read_does_not_delay_the_execution_of_other_reads(
    make_cell: Callable[..., LiveCell], tmp_path: Path, is_unordered: bool
) -> None:
    """Unordered reads are also answered meanwhile. Ordered ones are answered in the order of the log."""
    lines = GATED.format(
        root=REPOSITORY,
        python=sys.executable,
        module="tests.exec_wrapper.reading_service",
        gates=tmp_path,
        unordered=str(is_unordered).lower(),
    )
    cell = make_cell(cell=UNSUPERVISED, service_lines=lines, rest="stall_start_ms = 30000", crash_ms=60_000)
    cell.ok("cell", "up")
    cell.wait_whole()

    async def executed_everywhere(key: str) -> None:
        await asyncio.to_thread(cell.wait, key, lambda: len(list(tmp_path.glob(f"{key}.*"))) == ACTIVE_DOMAINS)

    def unordered_count() -> int:
        return sum(cell.ask(server)["reads"]["answered"] for server in cell.servers)

    async def run(slow: SteadyClient, quick: SteadyClient) -> None:
        await quick.request(encode_set(b"watched", b"value"))
        await slow.request(encode_get(b"other"))
        # A cell that has just started orders every read.
        while is_unordered and await asyncio.to_thread(unordered_count) == 0:
            await slow.request(encode_get(b"other"))
        blocked = asyncio.create_task(slow.request(BLOCKED))
        await executed_everywhere("blocked")
        other = asyncio.create_task(quick.request(encode_get(b"watched")))
        await executed_everywhere("watched")
        if is_unordered:
            await other
        assert not blocked.done()
        (tmp_path / "gate").touch()
        assert b"value" in await other
        await blocked

    async def with_clients() -> None:
        with closing(SteadyClient(cell)) as slow, closing(SteadyClient(cell)) as quick:
            await asyncio.wait_for(run(slow, quick), TIMEOUT_S)

    asyncio.run(with_clients())
    assert bool(unordered_count()) == is_unordered
    assert cell.serves()
