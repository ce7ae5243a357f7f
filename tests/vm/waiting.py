"""Polls for a condition, so that no test sleeps for a fixed time."""

import time
from collections.abc import Callable
from typing import TypeVar

POLL_S = 0.1
TIMEOUT_S = 240.0
"""For what takes seconds on an idle machine."""
BOOT_TIMEOUT_S = 900.0
"""For the start of a cell of four machines, half a minute on an idle machine."""

Seen = TypeVar("Seen")


def until(look: Callable[[], Seen], what: str, timeout_s: float = TIMEOUT_S) -> Seen:
    """Return the first true value of `look`; fail with `what` if there is none in time."""
    deadline_s = time.monotonic() + timeout_s
    while True:
        seen = look()
        if seen:
            return seen
        assert time.monotonic() < deadline_s, f"after {timeout_s:g} s still not: {what}; seen: {seen!r}"
        time.sleep(POLL_S)
