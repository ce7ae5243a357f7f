"""When requests are due."""

import asyncio
import time
from itertools import pairwise

import pytest

from benchmarks.harness.load.pacing import Pace

TIMEOUT_S = 30


async def _until_due(pace: Pace, count: int) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while len(pace._due) < count:
            await asyncio.sleep(0)


async def _take(pace: Pace, count: int) -> list[float]:
    async with asyncio.timeout(TIMEOUT_S):
        due = [await pace.next_due() for _ in range(count)]
    return [moment for moment in due if moment is not None]


def test_at_a_rate_requests_are_due_at_equal_distances_however_late_they_are_asked_for() -> None:
    """A client that asks late gets the original due time."""

    async def run() -> list[float]:
        pace = Pace(100.0)
        running = asyncio.create_task(pace.run())
        due = await _take(pace, 2)
        await _until_due(pace, 3)
        due += await _take(pace, 4)
        await pace.end()
        await running
        return due

    due = asyncio.run(run())
    assert [round(later - former, 6) for former, later in pairwise(due)] == [0.01] * 5


def test_without_a_rate_a_request_is_due_whenever_a_client_asks() -> None:
    before_s = time.monotonic()
    (due_s,) = asyncio.run(_take(Pace(0.0), 1))
    assert before_s <= due_s <= time.monotonic()


def test_after_the_end_no_request_is_due() -> None:
    async def run() -> list[float | None]:
        pace = Pace(0.001)
        waiting = [asyncio.create_task(pace.next_due()) for _ in range(3)]
        running = asyncio.create_task(pace.run())
        await waiting[0]
        await pace.end()
        running.cancel()
        return [*[await task for task in waiting[1:]], await pace.next_due()]

    assert asyncio.run(run()) == [None, None, None]


def test_a_request_that_is_due_at_the_end_is_still_sent_by_a_free_client() -> None:
    """A busy machine may stand still at that very moment; such requests are not lost."""

    async def run() -> tuple[list[float], int]:
        pace = Pace(1000.0)
        running = asyncio.create_task(pace.run())
        await _until_due(pace, 20)
        ending = asyncio.create_task(pace.end())
        taken = []
        while (due_s := await pace.next_due()) is not None:
            taken.append(due_s)
            await asyncio.sleep(0)
        await running
        return taken, await ending

    taken, unsent = asyncio.run(run())
    assert len(taken) >= 20
    assert unsent == 0


@pytest.mark.slow
def test_due_requests_that_no_client_sends_are_counted_and_dropped() -> None:
    async def run() -> tuple[int, float | None]:
        pace = Pace(1000.0)
        running = asyncio.create_task(pace.run())
        await _until_due(pace, 3)
        unsent = await pace.end()
        await running
        return unsent, await pace.next_due()

    unsent, due_s = asyncio.run(run())
    assert unsent >= 3
    assert due_s is None
