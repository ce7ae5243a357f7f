"""Measures which lines each fast test and each simulator seed executes.

Two programs append one line of results per finished test file: the pytest plugin `-p tests.mutation.reach`, to the file
named by `REACH_FILE`, and `python -m tests.mutation.reach FILE SIMULATOR SEEDS`.
"""

import inspect
import json
import os
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

from tests.mutation.mutants import MODULE_LEVEL, ROOT, Mutant, target_modules
from tests.mutation.trial import SIMULATORS, seed_name, simulate

FILE_VARIABLE = "REACH_FILE"
Tracer = Callable[[FrameType, str, Any], Any]


@dataclass(frozen=True)
class Reached:
    """A test or seed, with the lines that it executes."""

    name: str
    """pytest's node id, or `trial.seed_name`."""
    cpu_s: float
    """Measured under line tracing, which makes a test several times slower."""
    wall_s: float
    lines: Mapping[str, int]
    """By module, one bit per line."""
    is_failed: bool = False
    """Whether it fails without any mutant, which makes it useless here."""

    @property
    def cost(self) -> float:
        """The load that running it puts on the machine. Time spent waiting counts little."""
        return self.cpu_s + self.wall_s / 10

    def executes(self, module: str, lines: int) -> bool:
        """Whether it executes any of these lines."""
        return bool(self.lines.get(module, 0) & lines)


class Recorder:
    """Records every line that runs inside the functions of some files, in all threads of this process."""

    def __init__(self, root: Path, modules: Collection[str]) -> None:
        """`modules` are paths relative to `root`."""
        self._modules = {str(root / module): module for module in modules}
        self._lines: dict[str, set[int]] = {}

    def start(self) -> None:
        """Clear the recording and start tracing."""
        self._lines = {}
        threading.settrace(self._enter)
        sys.settrace(self._enter)

    def stop(self) -> dict[str, int]:
        """Stop tracing, and return the executed lines: by module, one bit per line."""
        sys.settrace(None)
        threading.settrace(None)
        return {self._modules[file]: sum(1 << line for line in lines) for file, lines in self._lines.items()}

    def _enter(self, frame: FrameType, _event: str, _argument: Any) -> Tracer | None:
        is_function = frame.f_code.co_flags & inspect.CO_OPTIMIZED
        if not is_function or frame.f_code.co_filename not in self._modules:
            return None
        add = self._lines.setdefault(frame.f_code.co_filename, set()).add
        add(frame.f_lineno)

        def executed(frame: FrameType, _event: str, _argument: Any) -> Any:
            add(frame.f_lineno)
            return executed

        return executed


class _Plugin:
    """Traces each test in turn."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._recorder = Recorder(ROOT, target_modules(ROOT))
        self._reached: list[Reached] = []
        self._failed: set[str] = set()
        self._at_import: dict[str, dict[str, int]] = {}

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self, collector: pytest.Collector) -> Iterator[None]:
        """Trace the import of a test file. Lines executed there count for all its tests."""
        if not isinstance(collector, pytest.Module):
            return (yield)
        self._recorder.start()
        try:
            return (yield)
        finally:
            self._at_import[collector.nodeid] = self._recorder.stop()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item, nextitem: pytest.Item | None) -> Iterator[None]:
        """Trace one test with its fixtures."""
        wall, cpu = time.monotonic(), time.process_time()
        self._recorder.start()
        try:
            return (yield)
        finally:
            file = file_of(item.nodeid)
            lines = _both(self._recorder.stop(), self._at_import[file])
            took = (time.process_time() - cpu, time.monotonic() - wall)
            self._reached.append(Reached(item.nodeid, *took, lines, item.nodeid in self._failed))
            if nextitem is None or file_of(nextitem.nodeid) != file:
                self._finish(file)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Called for the setup, the call and the teardown of each test."""
        if report.failed:
            self._failed.add(report.nodeid)

    def pytest_sessionfinish(self) -> None:
        """Also record the files that have no fast test."""
        for file in list(self._at_import):
            self._finish(file)

    def _finish(self, file: str) -> None:
        write(self._path, file, self._reached)
        self._reached = []
        del self._at_import[file]


def _both(one: Mapping[str, int], other: Mapping[str, int]) -> dict[str, int]:
    return {module: one.get(module, 0) | other.get(module, 0) for module in {*one, *other}}


def pytest_configure(config: pytest.Config) -> None:
    """Register the plugin if `REACH_FILE` is set."""
    path = os.environ.get(FILE_VARIABLE)
    if path:
        config.pluginmanager.register(_Plugin(Path(path)), "reach-recorder")


def measure_seeds(simulator: str, seeds: int) -> Iterator[Reached]:
    """Run simulator seeds under tracing."""
    run_seed = simulate(simulator)
    recorder = Recorder(ROOT, target_modules(ROOT))
    for seed in range(seeds):
        wall, cpu = time.monotonic(), time.process_time()
        recorder.start()
        try:
            run_seed(seed)
        finally:
            lines = recorder.stop()
        yield Reached(seed_name(seed, simulator), time.process_time() - cpu, time.monotonic() - wall, lines)


# -- stored measurements -----------------------------------------------------------------------------------------


def write(path: Path, file: str, reached: Iterable[Reached]) -> None:
    """Append the measurements of one test file."""
    with path.open("a") as lines:
        lines.write(json.dumps({"file": file, "reached": [_row(one) for one in reached]}) + "\n")


def read(path: Path) -> dict[str, list[Reached]]:
    """Read the complete lines that `write` has written, by file."""
    data = path.read_text() if path.exists() else ""
    whole = [json.loads(line) for line in data[: data.rfind("\n") + 1].splitlines()]
    return {row["file"]: [_reached(one) for one in row["reached"]] for row in whole}


def _row(reached: Reached) -> dict[str, object]:
    return asdict(reached) | {"lines": {module: f"{bits:x}" for module, bits in reached.lines.items()}}


def _reached(row: dict[str, object]) -> Reached:
    lines = row["lines"]
    assert isinstance(lines, dict)
    return Reached(**(row | {"lines": {module: int(bits, 16) for module, bits in lines.items()}}))  # type: ignore[arg-type]


@dataclass
class Measured:
    """The coverage of each test file, and the digest of the measured version. Each simulator counts as one file."""

    digests: dict[str, str] = field(default_factory=dict)
    reached: dict[str, list[Reached]] = field(default_factory=dict)

    @classmethod
    def load(cls, path: Path) -> Measured:
        """Read what an earlier run wrote, if any."""
        if not path.exists():
            return cls()
        files = json.loads(path.read_text())
        return cls(
            {file: known["digest"] for file, known in files.items()},
            {file: [_reached(row) for row in known["reached"]] for file, known in files.items()},
        )

    def save(self, path: Path) -> None:
        """Write the file atomically."""
        files = {
            file: {"digest": digest, "reached": [_row(one) for one in self.reached[file]]}
            for file, digest in self.digests.items()
        }
        new = path.with_suffix(".new")
        new.write_text(json.dumps(files))
        new.replace(path)

    def outdated(self, digests: Mapping[str, str]) -> list[str]:
        """Forget the files that no longer exist, and return those that must be measured."""
        for file in set(self.digests) - set(digests):
            del self.digests[file], self.reached[file]
        return [file for file, digest in digests.items() if self.digests.get(file) != digest]

    def update(self, digests: Mapping[str, str], reached: Mapping[str, list[Reached]]) -> None:
        """Store new measurements together with the digests of their files."""
        self.digests |= {file: digests[file] for file in reached}
        self.reached |= reached


def file_of(name: str) -> str:
    """Return the file that contains a test, or that runs a seed."""
    return SIMULATORS[name.split()[1]] if is_seed(name) else name.partition("::")[0]


def is_seed(name: str) -> bool:
    """Whether this is the name of a simulator seed, and not of a test."""
    return name.startswith("seed ")


class Reach:
    """Looks up the tests and seeds that execute a line."""

    def __init__(self, reached: Iterable[Reached]) -> None:
        """Sort by cost."""
        known = sorted(reached, key=lambda one: (one.cost, one.name))
        self.failed = [one.name for one in known if one.is_failed]
        self.sound = [one for one in known if not one.is_failed]
        """The tests and seeds that pass, cheapest first."""

    def of(self, mutant: Mutant) -> list[Reached]:
        """Return the tests and seeds that execute the mutant's statement, cheapest first.

        Code outside of functions runs only at import, so any test that executes part of the module counts.
        """
        is_outside = mutant.scope.startswith(MODULE_LEVEL)
        lines = -1 if is_outside else sum(1 << line for line in mutant.lines)
        return [one for one in self.sound if one.executes(mutant.module, lines)]


def within(reached: Sequence[Reached], cost_max: float) -> list[Reached]:
    """Return the longest prefix within `cost_max`, but at least one."""
    chosen: list[Reached] = []
    cost = 0.0
    for one in reached:
        cost += one.cost
        if chosen and cost > cost_max:
            break
        chosen.append(one)
    return chosen


if __name__ == "__main__":
    write(Path(sys.argv[1]), SIMULATORS[sys.argv[2]], measure_seeds(sys.argv[2], int(sys.argv[3])))
