"""Selects the tests and seeds that can kill a mutant: those that execute its statement, likely killers first."""

import hashlib
import sys
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.mutation.imports import digest, reaching_files
from tests.mutation.mutants import MODULE_LEVEL, Mutant, target_modules
from tests.mutation.reach import SIMULATOR, Measured, Reach, Reached, file_of, within
from tests.mutation.results import Evidence
from tests.mutation.sandbox import NO_END, NO_MEMORY, WAITS, Sandbox
from tests.mutation.trial import Attempt

SEEDS = 50
TESTS_COST_MAX = 10.0
"""Budget for the tests of one mutant, in `Reached.cost`. The simulator may kill what these tests miss."""
CPU_S_MIN = 4.0
WALL_S_MIN = 60.0
"""The least time that any test is allowed, to tolerate a busy machine."""
FILES_MAX = 4
"""Test files to try on a mutant outside of functions. A new process imports them for that one trial."""
TIMEOUT_FACTOR = 3
"""A test may take this many times as long as it did under line tracing, which is already slow."""
_NOT_TRIED = ("tests/simulation/", "tests/mutation/", "tests/fuzz/")
"""The simulator is run separately, and fuzzing rarely reaches a core."""


def files_to_measure(root: Path) -> list[str]:
    """Return the test files whose imports can reach a mutant."""
    return [file for file in reaching_files(root, target_modules(root)) if not file.startswith(_NOT_TRIED)]


def measured(root: Path, directory: Path, jobs: int) -> Measured:
    """Return the coverage of every test file. Files that have changed since the last run are measured again."""
    path = directory / "reach.json"
    known = Measured.load(path)
    modules = target_modules(root)
    digests = {file: digest(root, file, modules) for file in [*files_to_measure(root), SIMULATOR]}
    outdated = known.outdated(digests)
    if outdated:
        say = f"running {len(outdated)} test files once to measure what each test executes …"
        print(say, file=sys.stderr, flush=True)
        try:
            _measure(root, directory, outdated, jobs, lambda reached: known.update(digests, reached))
        finally:
            known.save(path)
    return known


def _measure(
    root: Path, directory: Path, files: list[str], jobs: int, keep: Callable[[dict[str, list[Reached]]], None]
) -> None:
    """Measure the coverage of `files`. `keep` receives the results so far, even after an interruption."""
    shares = [files[number::jobs] for number in range(min(jobs, len(files)))]
    sandboxes = [Sandbox(root, directory / f"tree-{number}") for number in range(len(shares))]
    with ThreadPoolExecutor(len(shares)) as pool:
        futures = [pool.submit(box.measure, share, SEEDS) for box, share in zip(sandboxes, shares, strict=True)]
        try:
            for future in futures:
                future.result()
        finally:
            for sandbox in sandboxes:
                sandbox.end()
                keep(sandbox.measured())


class Jury:
    """The tests and seeds to try on each mutant."""

    def __init__(self, measured: Measured, killers: Iterable[tuple[str, str]] = ()) -> None:
        """`killers` lists the mutants that earlier runs killed, each with its killer."""
        self._digests = measured.digests
        self._reach = Reach(one for reached in measured.reached.values() for one in reached)
        self.failed = self._reach.failed
        self._killers: dict[str, list[str]] = {}
        for name, killed_by in killers:
            self.note(name, killed_by)

    def tests(self, mutant: Mutant) -> list[Reached]:
        """Return the tests to run: first those that killed a mutant of the same function, then by cost."""
        return within(self._likely_first(mutant, are_seeds=False), TESTS_COST_MAX)

    def seeds(self, mutant: Mutant) -> list[Reached]:
        """Return the seeds to run. All other seeds behave as they do without the mutant."""
        return self._likely_first(mutant, are_seeds=True)

    def evidence(self, mutant: Mutant) -> Evidence:
        """Return the digests of the tests and the simulator that reach the mutant."""
        reached = self._reached(mutant)
        files = {file_of(one.name) for one in reached}
        tests = "".join(f"{file} {self._digests[file]}\n" for file in sorted(files - {SIMULATOR}))
        return Evidence(
            hashlib.sha256(tests.encode()).hexdigest()[:16], self._digests[SIMULATOR] if SIMULATOR in files else ""
        )

    def note(self, mutant_name: str, killed_by: str) -> None:
        """Record a kill. The most recent killer is tried first on other mutants of the same function."""
        killers = self._killers.setdefault(_function(mutant_name), [])
        test = _name(killed_by)
        if test in killers:
            killers.remove(test)
        killers.insert(0, test)

    def _reached(self, mutant: Mutant) -> list[Reached]:
        """Return the tests that execute the mutant. Outside of functions, use the files that cover its module best."""
        reached = self._reach.of(mutant)
        if not mutant.scope.startswith(MODULE_LEVEL):
            return reached
        lines: dict[str, int] = {}
        for one in reached:
            file = file_of(one.name)
            lines[file] = lines.get(file, 0) | one.lines[mutant.module]
        files = sorted(lines.keys() - {SIMULATOR}, key=lambda file: (-lines[file].bit_count(), file))
        near = {SIMULATOR, *files[:FILES_MAX]}
        # Include tests that execute no line of the module, because one may check a constant.
        return [one for one in self._reach.sound if file_of(one.name) in near]

    def _likely_first(self, mutant: Mutant, are_seeds: bool) -> list[Reached]:
        reached = [one for one in self._reached(mutant) if (file_of(one.name) == SIMULATOR) == are_seeds]
        ranks = {name: rank for rank, name in enumerate(self._killers.get(_function(mutant.name), []))}
        return sorted(reached, key=lambda one: ranks.get(one.name, len(ranks)))


def _function(mutant_name: str) -> str:
    module, _, rest = mutant_name.partition(":")
    return f"{module}:{rest.partition(': ')[0]}"


def _name(killed_by: str) -> str:
    """Return the name of the test or seed without its failure message."""
    if killed_by.startswith("seed "):
        return killed_by.partition(": ")[0]
    for end in (NO_END, WAITS, NO_MEMORY):
        killed_by = killed_by.removesuffix(end)
    return killed_by


def attempt(one: Reached) -> Attempt:
    """Return a test or seed with its time limits."""
    return Attempt(
        one.name, round(CPU_S_MIN + TIMEOUT_FACTOR * one.cpu_s), round(WALL_S_MIN + TIMEOUT_FACTOR * one.wall_s)
    )
