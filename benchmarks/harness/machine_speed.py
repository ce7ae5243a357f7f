"""Samples the computing speed of this machine over time.

A virtual processor that shares its core with another tenant needs up to twice as long for the same work, and the kernel
reports no steal time for that. A load that was half of saturation can then nearly saturate the cell.
"""

import statistics
import threading
import time
from collections.abc import Sequence
from typing import NamedTuple, Self

from benchmarks.harness.environment import now_us
from benchmarks.harness.load.results import Window

INTERVAL_S = 0.25
ADDITIONS = 50_000
"""This takes about a millisecond, so the probes use half a percent of one processor."""


class Probe(NamedTuple):
    """The CPU time of one run of a fixed computation."""

    at_us: int
    """Microseconds since 1970."""
    cpu_s: float


def slowdown(probes: Sequence[Probe], window: Window, reference: Window) -> float | None:
    """Return the mean probe time in `window` divided by that in `reference`; None if either has no probe. Pure."""
    then, before = (
        [probe.cpu_s for probe in probes if span.begin_us <= probe.at_us < span.end_us] for span in (window, reference)
    )
    return round(statistics.fmean(then) / statistics.fmean(before), 2) if then and any(before) else None


class MachineSpeed:
    """A context manager that takes probes in a background thread."""

    def __init__(self) -> None:
        """Prepare; entering the `with` block starts the thread."""
        self.probes: list[Probe] = []
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._run, name="machine-speed", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._is_over.wait(INTERVAL_S):
            # Use the thread's CPU time: waiting for a processor that the cell is using does not mean a slow machine.
            begin_s = time.thread_time()
            sum(range(ADDITIONS))
            self.probes.append(Probe(now_us(), time.thread_time() - begin_s))
