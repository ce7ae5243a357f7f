"""Selects the tests and seeds that can kill a mutant: those that execute its statement, likely killers first."""

import sys
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.mutation.imports import digest, reaching_files
from tests.mutation.mutants import MODULE_LEVEL, Mutant, target_modules
from tests.mutation.reach import Measured, Reach, Reached, file_of, is_seed, within
from tests.mutation.results import Evidence
from tests.mutation.sandbox import NO_END, NO_MEMORY, WAITS, Sandbox
from tests.mutation.trial import SIMULATORS, Attempt

SEEDS = 50
"""The default number of seeds of each simulator."""
TESTS = (
    "tests/agreement",
    "tests/replica_manager/byzantine",
    "tests/replica_manager/core",
    "tests/scenarios",
    "tests/replica_manager/client/test_voting_core.py",
    "tests/replica_manager/proxy/gateway/test_core.py",
    "tests/exec_wrapper/adapters/outside/test_ledger.py",
    "tests/exec_wrapper/stores/test_service_state.py",
)
"""The tests of the cores. None waits for a real timeout, so a busy machine does not make one kill a mutant."""
TESTS_COST_MAX = 10.0
"""Budget for the tests of one mutant, in `Reached.cost`. The simulator may kill what these tests miss."""
CPU_S_MIN = 4.0
WALL_S_MIN = 60.0
"""The least time that any test is allowed, to tolerate a busy machine."""
FILES_MAX = 4
"""Test files to try on a mutant outside of functions. A new process imports them for that one trial."""
TIMEOUT_FACTOR = 3
"""A test may take this many times as long as it did under line tracing, which is already slow."""


def digests_to_measure(root: Path, tests: Sequence[str], seeds: int) -> dict[str, str]:
    """Return the digest of each simulator, and of each test file in `tests` whose imports can reach a mutant."""
    modules = target_modules(root)
    digests = {file: digest(root, file, modules) for file in reaching_files(root, tests, modules)}
    if seeds:
        digests |= {file: f"{digest(root, file, modules)}*{seeds}" for file in SIMULATORS.values()}
    return digests


def measured(root: Path, directory: Path, jobs: int, tests: Sequence[str], seeds: int) -> Measured:
    """Return the coverage of every test file. Files that have changed since the last run are measured again."""
    path = directory / "reach.json"
    known = Measured.load(path)
    digests = digests_to_measure(root, tests, seeds)
    outdated = known.outdated(digests)
    if outdated:
        say = f"running {len(outdated)} test files once to measure what each test executes …"
        print(say, file=sys.stderr, flush=True)
        try:
            _measure(root, directory, outdated, jobs, seeds, lambda reached: known.update(digests, reached))
        finally:
            known.save(path)
    return known


def _measure(
    root: Path,
    directory: Path,
    files: list[str],
    jobs: int,
    seeds: int,
    keep: Callable[[dict[str, list[Reached]]], None],
) -> None:
    """Measure the coverage of `files`. `keep` receives the results so far, even after an interruption."""
    shares = [files[number::jobs] for number in range(min(jobs, len(files)))]
    sandboxes = [Sandbox(root, directory / f"tree-{number}") for number in range(len(shares))]
    with ThreadPoolExecutor(len(shares)) as pool:
        futures = [pool.submit(box.measure, share, seeds) for box, share in zip(sandboxes, shares, strict=True)]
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
        files = {file_of(one.name) for one in self._reached(mutant)}
        tests, simulators = files - {*SIMULATORS.values()}, files & {*SIMULATORS.values()}
        return Evidence(*(" ".join(sorted(self._digests[file] for file in part)) for part in (tests, simulators)))

    def version(self, one: Reached) -> str:
        """Return the digest by which `evidence` names the file of a test."""
        return self._digests[file_of(one.name)]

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
        files = sorted(lines.keys() - {*SIMULATORS.values()}, key=lambda file: (-lines[file].bit_count(), file))
        near = {*lines.keys() & SIMULATORS.values(), *files[:FILES_MAX]}
        # Include tests that execute no line of the module, because one may check a constant.
        return [one for one in self._reach.sound if file_of(one.name) in near]

    def _likely_first(self, mutant: Mutant, are_seeds: bool) -> list[Reached]:
        reached = [one for one in self._reached(mutant) if is_seed(one.name) == are_seeds]
        ranks = {name: rank for rank, name in enumerate(self._killers.get(_function(mutant.name), []))}
        return sorted(reached, key=lambda one: ranks.get(one.name, len(ranks)))


def _function(mutant_name: str) -> str:
    module, _, rest = mutant_name.partition(":")
    return f"{module}:{rest.partition(': ')[0]}"


def _name(killed_by: str) -> str:
    """Return the name of the test or seed without its failure message."""
    if is_seed(killed_by):
        return killed_by.partition(": ")[0]
    for end in (NO_END, WAITS, NO_MEMORY):
        killed_by = killed_by.removesuffix(end)
    return killed_by


def attempt(one: Reached) -> Attempt:
    """Return a test or seed with its time limits."""
    return Attempt(
        one.name, round(CPU_S_MIN + TIMEOUT_FACTOR * one.cpu_s), round(WALL_S_MIN + TIMEOUT_FACTOR * one.wall_s)
    )
