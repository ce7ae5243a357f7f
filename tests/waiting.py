"""Polls for a condition, so that no test sleeps for a fixed time."""

import asyncio
import time
from collections.abc import Callable, Iterator

POLL_S = 0.1
"""The longest pause. The first ones are shorter, because most conditions hold at once."""
TIMEOUT_S = 240.0
"""For what takes seconds on an idle machine."""
BOOT_TIMEOUT_S = 900.0
"""For the start of a cell of four machines, half a minute on an idle machine."""


def until[Seen](look: Callable[[], Seen], what: str = "the condition", timeout_s: float = TIMEOUT_S) -> Seen:
    """Return the first true value of `look`; fail with `what` if there is none in time."""
    pauses = _pauses(time.monotonic() + timeout_s)
    while not (seen := look()):
        pause_s = next(pauses, None)
        assert pause_s, f"after {timeout_s:g} s still not: {what}; seen: {seen!r}"
        time.sleep(pause_s)
    return seen


async def eventually[Seen](look: Callable[[], Seen], what: str = "the condition", timeout_s: float = TIMEOUT_S) -> Seen:
    """Like `until`, but let the event loop run."""
    pauses = _pauses(time.monotonic() + timeout_s)
    while not (seen := look()):
        pause_s = next(pauses, None)
        assert pause_s, f"after {timeout_s:g} s still not: {what}; seen: {seen!r}"
        await asyncio.sleep(pause_s)
    return seen


def _pauses(deadline_s: float) -> Iterator[float]:
    pause_s = 0.002
    while time.monotonic() < deadline_s:
        yield pause_s
        pause_s = min(pause_s * 1.2, POLL_S)
