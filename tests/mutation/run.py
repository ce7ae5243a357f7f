"""A run: tries each mutant without a result, first with the fast tests that reach it, then with the simulator."""

import fcntl
import random
import sys
import threading
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.mutation.children import Interrupted
from tests.mutation.jury import Jury, attempt
from tests.mutation.mutants import ROOT, Mutant, default_modules, mutants_of
from tests.mutation.reach import Reached, file_of
from tests.mutation.results import Fate, Result, ResultLog
from tests.mutation.sandbox import Sandbox, TrialResult


@dataclass(frozen=True)
class RunSettings:
    """The extent of a run."""

    hours: float
    jobs: int
    sample: int
    """Try only this many mutants, chosen at random with a fixed seed; 0 for all."""
    modules: Sequence[str]
    """Mutate only these files; empty for all."""
    tests: Sequence[str]
    """The test files and directories whose tests are run on the mutants."""
    seeds: int
    """The number of seeds of each simulator that a mutant faces after surviving the tests."""


def all_mutants(root: Path, modules: Sequence[str]) -> list[Mutant]:
    """Return the mutants of the modules (default: `TARGETS`), shuffled so that any prefix is a fair sample."""
    chosen = modules or default_modules(root)
    mutants = [mutant for module in chosen for mutant in mutants_of(module, (root / module).read_text())]
    random.Random(0).shuffle(mutants)
    return mutants


class Run:
    """One run with its sandboxes."""

    def __init__(
        self, directory: Path, settings: RunSettings, log: ResultLog, jury: Jury, accepted: Collection[str] = ()
    ) -> None:
        """Create the sandboxes. The simulator, which takes longest, is not run on `accepted` mutants."""
        self._accepted = accepted
        self._settings = settings
        self._log = log
        self._jury = jury
        self._lock = threading.Lock()
        self._deadline = time.monotonic() + 3600 * settings.hours
        self._sandboxes = [Sandbox(ROOT, directory / f"tree-{number}") for number in range(settings.jobs)]
        self._failure: BaseException | None = None
        self.tried = 0

    def go(self, mutants: Sequence[Mutant]) -> None:
        """Try mutants until none is left or the time is up.

        Raises:
            KeyboardInterrupt: the results so far are kept.
            TrialBroken: a trial ended without a result.
        """
        files = sorted({file_of(one.name) for mutant in mutants for one in self._jury.tests(mutant)})
        todo = iter(mutants)
        workers = [threading.Thread(target=self._work, args=(box, todo, files)) for box in self._sandboxes]
        for worker in workers:
            worker.start()
        try:
            self._watch(workers, len(mutants))
        finally:
            for sandbox in self._sandboxes:
                sandbox.end()
            for worker, sandbox in zip(workers, self._sandboxes, strict=True):
                worker.join()
                sandbox.close()
        if self._failure is not None:
            raise self._failure

    def _watch(self, workers: Sequence[threading.Thread], count: int) -> None:
        said = 0
        while any(worker.is_alive() for worker in workers) and self._failure is None:
            workers[0].join(0.5)
            workers[-1].join(0.5)
            if self.tried >= said + 50:
                said = self.tried
                _say(f"{said} of {count} mutants tried")

    def _work(self, sandbox: Sandbox, todo: Iterator[Mutant], files: Sequence[str]) -> None:
        try:
            sandbox.warm_up(files)
            while time.monotonic() < self._deadline:
                with self._lock:
                    mutant = next(todo, None)
                if mutant is None:
                    return
                result = self._try(sandbox, mutant)
                with self._lock:
                    self._log.add(result)
                    if result.killed_by:
                        self._jury.note(mutant.name, result.killed_by)
                    self.tried += 1
        except Interrupted:
            return
        except BaseException as failure:  # noqa: BLE001  # handed to the thread that waits
            self._failure = failure

    def _try(self, sandbox: Sandbox, mutant: Mutant) -> Result:
        with self._lock:
            tests, seeds = self._jury.tests(mutant), self._jury.seeds(mutant)
            evidence = self._jury.evidence(mutant)
            survived = self._log.survived_tests(mutant)
            asked_tests = [test for test in tests if self._jury.version(test) not in survived]
            has_been_asked = self._log.has_survived_seeds(mutant, evidence)
            asked_seeds = [] if has_been_asked or mutant.name in self._accepted else seeds
        sandbox.plant(mutant)
        try:
            fate, trials = _tried(sandbox, mutant, asked_tests, asked_seeds)
        finally:
            sandbox.heal(mutant.module)
        return Result(
            name=mutant.name,
            fingerprint=mutant.fingerprint,
            tests=evidence.tests,
            seeds=evidence.seeds,
            fate=fate,
            killed_by=(trials[-1].killed_by if trials else None) or "",
            seconds=round(sum(trial.seconds for trial in trials), 2),
            is_reached=bool(tests),
        )


def _tried(
    sandbox: Sandbox, mutant: Mutant, tests: Sequence[Reached], seeds: Sequence[Reached]
) -> tuple[Fate, list[TrialResult]]:
    """Try the planted mutant: tests, then the simulator."""
    trials: list[TrialResult] = []
    if tests:
        trials.append(sandbox.try_tests(mutant, [attempt(test) for test in tests]))
        if trials[-1].killed_by is not None:
            return Fate.TESTS, trials
    if seeds:
        trials.append(sandbox.try_seeds(mutant, [attempt(seed) for seed in seeds]))
        if trials[-1].killed_by is not None:
            return Fate.SIMULATION, trials
    return Fate.SURVIVED, trials


@contextmanager
def alone(directory: Path) -> Iterator[None]:
    """Lock the directory against a second run.

    Raises:
        BlockingIOError: another run holds the lock.
    """
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield


def _say(line: str) -> None:
    print(line, file=sys.stderr, flush=True)
