"""A run of several hours continues after a failure. The systems are fakes."""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgspec
import pytest

from benchmarks.evaluation.figures import figures
from benchmarks.evaluation.matrix import LoadWork, Point, Stage, plan
from benchmarks.evaluation.measurement import ATTEMPTS, Measurement
from benchmarks.evaluation.profile import QUICK
from benchmarks.harness.journal import Journal
from benchmarks.harness.load.results import RequestFailed
from replica_manager.deploy.machine.cell import NotInTime
from rubis_adapter.errors import MissingProgram
from tests.benchmarks.evaluation.made_samples import sample_of

PROFILE = replace(QUICK, parts=("load",), rounds=2)
STAGES = plan(PROFILE)
SLOW = STAGES[0].points[5]
"""The second of its comparison."""
FAILED = "failed or lost requests in any of this"


class MadeBench:
    """Measures instantly, and fails at chosen points."""

    def __init__(self, fails: Callable[[Point], Exception | None] = lambda _: None) -> None:
        self.measured: list[str] = []
        self.starts: list[Stage] = []
        self.start_errors: Iterator[Exception] = iter(())
        self._fails = fails

    @contextmanager
    def open(self, stage: Stage) -> Iterator[MadeBench]:
        self.starts.append(stage)
        error = next(self.start_errors, None)
        if error is not None:
            raise error
        yield self

    def measure(self, point: Point) -> Any:
        error = self._fails(point)
        if error is not None:
            raise error
        self.measured.append(point.key)
        assert isinstance(point.work, LoadWork)
        return msgspec.to_builtins(sample_of(point.work))


def failing(key: str, errors: Sequence[Exception]) -> Callable[[Point], Exception | None]:
    """Return what makes the point of this key fail with these errors, one after the other."""
    left = iter(errors)
    return lambda point: next(left, None) if point.key == key else None


def measured(directory: Path, bench: MadeBench) -> tuple[Measurement, Journal, list[str]]:
    """Run to the end; return the result and the progress lines."""
    told: list[str] = []
    with Journal(directory, {}) as journal:
        measurement = Measurement(STAGES, journal, bench.open, told.append)
        measurement.run()
    return measurement, journal, told


def test_a_failed_point_is_measured_again_with_fresh_systems_and_its_whole_comparison(tmp_path: Path) -> None:
    bench = MadeBench(failing(SLOW.key, [NotInTime("a repair takes long")]))
    measurement, journal, told = measured(tmp_path, bench)
    assert not measurement.missing()
    assert not measurement.skipped()
    assert len(bench.starts) == 2
    again = [key for key, count in Counter(bench.measured).items() if count > 1]
    assert again == [STAGES[0].points[4].key]
    assert any("a repair takes long; restarting the systems" in line for line in told)
    assert figures_by_name(journal)[FAILED].value == 0, "nobody waited in vain"


def test_a_point_that_keeps_failing_is_skipped_reported_and_retried_by_the_next_run(tmp_path: Path) -> None:
    bench = MadeBench(failing(SLOW.key, [NotInTime("never whole")] * ATTEMPTS))
    measurement, _, told = measured(tmp_path, bench)
    comparison = {point.key for point in STAGES[0].points if point.group == SLOW.group}
    assert {point.key for point in measurement.missing()} == comparison
    assert measurement.skipped() == {f"{SLOW.key}: never whole": len(comparison)}
    assert len(bench.starts) == ATTEMPTS + 1
    assert any("never whole; skipping" in line for line in told)
    bench = MadeBench()
    measurement, _, _ = measured(tmp_path, bench)
    assert not measurement.missing()
    assert set(bench.measured) == comparison


@pytest.mark.parametrize("failures", [1, ATTEMPTS])
def test_systems_that_do_not_start_are_started_again_and_their_stage_is_skipped_in_the_end(
    tmp_path: Path, failures: int
) -> None:
    bench = MadeBench()
    bench.start_errors = iter([NotInTime("no leader")] * failures)
    measurement, _, _ = measured(tmp_path, bench)
    is_lost = failures == ATTEMPTS
    assert len(measurement.missing()) == (measurement.points if is_lost else 0)
    assert len(bench.starts) == (failures if is_lost else failures + 1)


def test_a_request_that_failed_is_not_forgotten_when_the_point_is_measured_again(tmp_path: Path) -> None:
    """A wrong reply must not end as "failed requests: 0", also if the command was begun again behind it."""
    bench = MadeBench(failing(SLOW.key, [RequestFailed("a reply that is not right")]))
    _, journal, _ = measured(tmp_path, bench)
    for _ in range(2):
        found = figures_by_name(journal)[FAILED]
        assert (found.value, found.reached) == (1, False)
        _, journal, _ = measured(tmp_path, MadeBench())


def test_a_permanent_error_ends_the_run(tmp_path: Path) -> None:
    bench = MadeBench()
    bench.start_errors = iter([MissingProgram("mariadbd is not installed")])
    with pytest.raises(MissingProgram):
        measured(tmp_path, bench)


def figures_by_name(journal: Journal) -> dict[str, Any]:
    return {one.figure: one for one in figures(PROFILE, journal.samples)}
