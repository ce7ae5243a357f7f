"""A running `benchmarks.harness.load.paced`, and what its replies say.  The second half is pure."""

import json
import select
import subprocess
import sys
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple, Self

from benchmarks.harness.cell import MeasuredCell

READY_TIMEOUT_S = 120.0
"""For clients to get their ids; whoever waits for a reply that is lost waits for ever."""
SECOND_US = 1_000_000
WINDOW_STEP_US = 100_000
SILENCE_MAX_MS = 200.0
PROJECT = Path(__file__).resolve().parents[3]


class LoadFailed(Exception):
    """Raised when the clients ended without a result; their own words say why."""


class LoadResult(NamedTuple):
    """What the clients saw."""

    replied_us: list[int]
    """When replies came, ascending; wall clock, microseconds since 1970."""
    latencies_ms: list[float]
    """In the same order."""
    failed: list[str]
    """What became of requests that were not answered."""
    unsent: int = 0
    """Requests that were due and that no client was free to send before the end."""

    @property
    def unanswered(self) -> dict[str, int]:
        """Requests that were due and got no reply, by the names that reports have for them.

        Apart: the ones were tried; the others could not even be, for the service stood still at the end.
        """
        return {"failed_requests": len(self.failed), "unsent_requests": self.unsent}

    @classmethod
    def of(cls, replies: Iterable[Sequence[Any]], failed: Iterable[Sequence[Any]], unsent: int = 0) -> Self:
        """Return what `benchmarks.harness.load.record.Record` holds, in the order of time."""
        ordered = sorted(map(tuple, replies))
        return cls(
            [int(at) for at, _ in ordered], [ms for _, ms in ordered], [str(reason) for _, reason in failed], unsent
        )


class LoadProcess:
    """Clients at work; a context manager that leaves nothing behind."""

    def __init__(self, cell: MeasuredCell, clients: int, rate_rps: float, session_s: float) -> None:
        """See `benchmarks.harness.load.paced`."""
        self._command = [sys.executable, "-m", "benchmarks.harness.load.paced", *cell.addresses]
        self._command += ["--clients", str(clients), "--rate-rps", str(rate_rps), "--session-s", str(session_s)]
        self._cell = cell

    def __enter__(self) -> Self:
        self._process = self._cell.among_clients(
            lambda: subprocess.Popen(
                self._command, cwd=PROJECT, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
            )
        )
        require_ready(self._process, READY_TIMEOUT_S)
        return self

    def __exit__(self, *_: object) -> None:
        if self._process.poll() is None:
            self._process.kill()
        self._process.communicate()

    def result(self) -> LoadResult:
        """Wait for the end.

        Raises:
            LoadFailed: there is no result.
        """
        output, complaints = self._process.communicate()
        if self._process.returncode:
            raise LoadFailed(last_line(complaints))
        document = json.loads(output)
        return LoadResult.of(document["replies"], document["failed"], document["unsent"])


def require_ready(clients: "subprocess.Popen[str]", limit_s: float) -> None:
    """Wait until clients say that they are ready.

    Raises:
        LoadFailed: they end, say something else, or say nothing for `limit_s`; they are gone then.
    """
    assert clients.stdout is not None
    has_spoken = bool(select.select([clients.stdout], [], [], limit_s)[0])
    if has_spoken and clients.stdout.readline() == "ready\n":
        return
    clients.kill()
    complaints = clients.communicate()[1]
    words = last_line(complaints) if has_spoken else f"not a word within {limit_s:.0f} s"
    raise LoadFailed(f"the clients did not get ready: {words}")


def last_line(text: str) -> str:
    """Return what a process said last: of an error, what it was."""
    return text.strip().rpartition("\n")[2]


# -- what the replies say --------------------------------------------------------------------------------------


def count_between(ascending_us: Sequence[int], begin_us: int, end_us: int) -> int:
    """Return how many of the moments are in `[begin_us, end_us)`."""
    return bisect_left(ascending_us, end_us) - bisect_left(ascending_us, begin_us)


def per_second(ascending_us: Sequence[int], origin_us: int, first_s: int, last_s: int) -> list[tuple[int, int]]:
    """Return `(second, replies)` for whole seconds from `first_s` (negative: before) to `last_s`, without the last."""
    return [
        (second, count_between(ascending_us, origin_us + second * SECOND_US, origin_us + (second + 1) * SECOND_US))
        for second in range(first_s, last_s)
    ]


def recovered_ms(ascending_us: Sequence[int], crash_us: int, wanted: float) -> int | None:
    """Return when the first good second begins, in ms after the crash; None: never.

    A second is good if there are `wanted` replies in it, and no silence that is longer than `SILENCE_MAX_MS`: a burst
    of late replies behind a silence is not service.
    """
    last_us = ascending_us[-1] if ascending_us else crash_us
    for begin_us in range(crash_us, last_us - SECOND_US + 1, WINDOW_STEP_US):
        end_us = begin_us + SECOND_US
        is_enough = count_between(ascending_us, begin_us, end_us) >= wanted
        if is_enough and longest_gap_ms(ascending_us, begin_us, end_us) <= SILENCE_MAX_MS:
            return (begin_us - crash_us) // 1000
    return None


def longest_gap_ms(ascending_us: Sequence[int], from_us: int, to_us: int) -> float:
    """Return the longest time without any reply between two moments."""
    inside = ascending_us[bisect_left(ascending_us, from_us) : bisect_right(ascending_us, to_us)]
    edges = [from_us, *inside, to_us]
    return max(later - earlier for earlier, later in pairwise(edges)) / 1000
