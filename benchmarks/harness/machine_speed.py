"""How fast this machine computes, over time.

A virtual processor whose core a neighbour uses too takes up to twice as long for the same work, and the kernel counts
no stolen time for it.  A rate that was half of saturation is then nearly all of it.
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
"""About a millisecond: the probe takes half a percent of a processor."""


class Probe(NamedTuple):
    """The same work, done once."""

    at_us: int
    """Microseconds since 1970."""
    cpu_s: float


def slowdown(probes: Sequence[Probe], window: Window, reference: Window) -> float | None:
    """Return how many times as long work took in `window` as in `reference`; None if either has no probe.  Pure."""
    then, before = (
        [probe.cpu_s for probe in probes if span.begin_us <= probe.at_us < span.end_us] for span in (window, reference)
    )
    return round(statistics.fmean(then) / statistics.fmean(before), 2) if then and any(before) else None


class MachineSpeed:
    """Probes in a thread for as long as it is entered."""

    def __init__(self) -> None:
        """Begin nothing yet."""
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
            # The thread's own time: waiting for a processor that the cell uses is not the machine's slowness.
            begin_s = time.thread_time()
            sum(range(ADDITIONS))
            self.probes.append(Probe(now_us(), time.thread_time() - begin_s))
