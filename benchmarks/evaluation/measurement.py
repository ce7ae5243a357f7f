"""Measures what the journal does not have yet.  What fails is tried again, and skipped if it goes on failing.

A run takes hours, and one slow repair of one cell must not end it.  Failures are kept beside the samples: what is
measured well in the end may have failed because a client got no answer, or a wrong one.
"""

import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol

from benchmarks.evaluation.matrix import Point, Stage
from benchmarks.evaluation.samples import FAILURE, Failure
from benchmarks.harness.journal import Journal
from benchmarks.harness.load.results import LoadFailed
from benchmarks.harness.report import Report
from benchmarks.harness.single_domain import DomainFailed
from replica_manager.hypervisor.interface import HypervisorError
from replica_manager.lab.cell import NotInTime
from replica_manager.protocol.control_errors import ControlError
from rubis_adapter.errors import ServiceFailed

ATTEMPTS = 3
"""Of what is measured as a whole, in one run of the command."""
PASSING = (LoadFailed, NotInTime, ControlError, DomainFailed, HypervisorError, ServiceFailed)
"""What the next attempt may be spared.  What it would surely meet again, as a program that is missing, ends the run."""


class Bench(Protocol):
    """What the points of one stage are measured with."""

    def measure(self, point: Point) -> Any:
        """Return the sample of a point, as plain values.

        Raises:
            One of `PASSING`: it did not come to a measurement.
        """
        ...


class Measurement:
    """One run of the command, as far as it measures."""

    def __init__(
        self,
        stages: Sequence[Stage],
        journal: Journal,
        open_bench: Callable[[Stage], AbstractContextManager[Bench]],
        report: Report,
    ) -> None:
        """Prepare.

        Args:
            stages: everything that is to be measured, in order.
            journal: an open one; gets every sample and every failure.
            open_bench: starts the systems of a stage, and ends them.
            report: takes progress lines.
        """
        self._stages = stages
        self._journal = journal
        self._open_bench = open_bench
        self._report = report
        self._failures: Counter[str] = Counter()
        self._given_up: dict[str, str] = {}
        """The last reason, by group of points."""
        self._expected_s = 0.0
        self._spent_s = 0.0
        self._drop_parts()

    @property
    def points(self) -> int:
        """How many there are."""
        return sum(len(stage.points) for stage in self._stages)

    def missing(self) -> Sequence[Point]:
        """Return the points that have no sample."""
        samples = self._journal.samples
        return [point for stage in self._stages for point in stage.points if point.key not in samples]

    def skipped(self) -> Mapping[str, int]:
        """Return how many points were given up, by reason; the next run of the command tries them again."""
        return Counter(self._given_up[point.group] for point in self.missing() if point.group in self._given_up)

    def run(self) -> None:
        """Measure everything that is missing."""
        for stage in self._stages:
            while (left := self._left(stage)).points:
                self._attempt(left)

    def _left(self, stage: Stage) -> Stage:
        given_up = {point.key for point in stage.points if point.group in self._given_up}
        return stage.without({*self._journal.samples, *given_up})

    def _attempt(self, stage: Stage) -> None:
        """Measure until the end of the stage or the first failure, behind which all systems are started anew."""
        concerned = {point.group for point in stage.points}
        try:
            with self._open_bench(stage) as bench:
                concerned.clear()
                for point in stage.points:
                    if not self._measure(bench, point):
                        break
        except PASSING as error:
            self._fail(f"{stage.name}, its systems", concerned, error)

    def _measure(self, bench: Bench, point: Point) -> bool:
        began_s = time.monotonic()
        try:
            sample = bench.measure(point)
        except PASSING as error:
            self._fail(point.key, {point.group}, error)
            return False
        self._journal.record(point.key, sample)
        self._spent_s += time.monotonic() - began_s
        self._expected_s += point.expected_s
        self._tell_progress(point)
        return True

    def _fail(self, what: str, groups: Collection[str], error: Exception) -> None:
        reason = f"{what}: {error}"
        self._journal.record_next(FAILURE, Failure(reason, isinstance(error, LoadFailed))._asdict())
        self._failures.update(groups)
        given_up = [group for group in groups if self._failures[group] >= ATTEMPTS]
        self._given_up |= dict.fromkeys(given_up, reason)
        self._drop_parts()
        self._report(f"failed: {reason}; {'given up' if given_up else 'systems are started anew'}")

    def _drop_parts(self) -> None:
        """Forget samples of comparisons that are not complete: they are measured again."""
        for stage in self._stages:
            forgotten = [point.key for point in stage.without(self._journal.samples).points]
            for key in forgotten:
                if failed := self._journal.samples.get(key, {}).get("failed_requests"):
                    # The next time may go well, and nobody would hear of it.
                    failure = Failure(f"{key}: {failed} requests failed", True)._asdict()
                    if failure not in self._journal.samples.values():
                        self._journal.record_next(FAILURE, failure)
            self._journal.forget(forgotten)

    def _tell_progress(self, point: Point) -> None:
        missing = self.missing()
        pace = self._spent_s / max(0.001, self._expected_s)
        left_s = pace * sum(one.expected_s for one in missing)
        summary = _summary(self._journal.samples[point.key])
        done = f"{self.points - len(missing)}/{self.points}"
        self._report(f"{done} {point.key}{summary}; about {left_s / 60:.0f} min left")


def _summary(sample: Any) -> str:
    if "state_bytes" in sample:
        return f": {sample['duration_s']:.1f} s"
    if "slots" in sample:
        return f": {sample['throughput_rps']:.0f}/s"
    if "throughput_rps" in sample:
        return f": {sample['throughput_rps']:.1f}/s, p50 {sample['p50_ms']:.1f} ms"
    if "request_ms" in sample:
        update_ms = sample["batch_update_ms"]
        return f": request {sample['request_ms']:.2f} ms, update in a batch {update_ms:.3f} ms"
    return ""
