"""Runs trials in a copy of the source tree."""

import json
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from tests.mutation import reach
from tests.mutation.children import Children, TrialBroken
from tests.mutation.mutants import Mutant
from tests.mutation.reach import FILE_VARIABLE, Reached
from tests.mutation.trial import SIMULATORS, Attempt, Request

_LEFT_OUT = (".git", ".venv", "var", "_compiled", "*_cache", ".hypothesis", "*-pytest-*.pyc", "*.egg-info")
FAST_TESTS = "--tier=check"
MEASURING_S = 5400.0
TRIAL_S_MAX = 1800.0
"""Each attempt has its own time limit. This one catches a mutant that disables it."""
NO_END = ": no end within its CPU time"
WAITS = ": waits for ever"
NO_MEMORY = ": memory without end"


@dataclass(frozen=True)
class TrialResult:
    """The result of one trial."""

    killed_by: str | None
    """The test or seed that failed; None if the mutant survived."""
    seconds: float


class Sandbox:
    """A copy of the tree that contains at most one mutant at a time."""

    def __init__(self, root: Path, directory: Path) -> None:
        """Copy `root` to `directory`, replacing its content."""
        shutil.rmtree(directory, ignore_errors=True)
        shutil.copytree(root, directory, ignore=shutil.ignore_patterns(*_LEFT_OUT), symlinks=True)
        self._directory = directory
        self._originals: dict[str, str] = {}
        self._children = Children(directory)
        self._is_warm = False

    def __enter__(self) -> Sandbox:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def plant(self, mutant: Mutant) -> None:
        """Replace a module with its mutant."""
        path = self._directory / mutant.module
        self._originals.setdefault(mutant.module, path.read_text() if path.exists() else "")
        self._write(mutant.module, mutant.source)

    def heal(self, module: str) -> None:
        """Restore the original module."""
        self._write(module, self._originals[module])

    def _write(self, module: str, source: str) -> None:
        path = self._directory / module
        path.write_text(source)
        # Python validates a .pyc file by the size and the mtime in seconds of its source. Two mutants may share both.
        for compiled in (path.parent / "__pycache__").glob(f"{path.stem}.*.pyc"):
            compiled.unlink()

    # -- coverage ------------------------------------------------------------------------------------------------

    def measure(self, files: Sequence[str], seeds: int) -> None:
        """Measure the coverage of the fast tests in `files`, and of the seeds of the simulators among them.

        Raises:
            TrialBroken: some file produced no measurement.
        """
        self._measured.unlink(missing_ok=True)
        tests = [file for file in files if file not in SIMULATORS.values()]
        if tests:
            command = ["pytest", "-q", "--no-header", "-p", "no:cacheprovider", "--timeout=1800"]
            self._measure([*command, "-p", "tests.mutation.reach", FAST_TESTS, *tests])
        for simulator, file in SIMULATORS.items():
            if file in files:
                self._measure(["tests.mutation.reach", str(self._measured), simulator, str(seeds)])
        if set(files) - self.measured().keys():
            raise TrialBroken(f"could not measure the coverage of the tests; see {self._log}")

    def measured(self) -> dict[str, list[Reached]]:
        """Return the coverage of the files that `measure` has finished."""
        return reach.read(self._measured)

    @property
    def _measured(self) -> Path:
        return self._directory / "reach.jsonl"

    def _measure(self, arguments: Sequence[str]) -> None:
        variables = {FILE_VARIABLE: str(self._measured)}
        self._children.run([sys.executable, "-m", *arguments], self._log, MEASURING_S, variables)

    @property
    def _log(self) -> Path:
        return self._directory.with_suffix(".log")

    # -- trials ------------------------------------------------------------------------------------------------

    def warm_up(self, files: Sequence[str]) -> None:
        """Import the test files once for all trials that can be grafted. Call this before planting a mutant."""
        self._children.start_warm(files, FAST_TESTS, self._directory.with_suffix(".warm.log"))
        self._is_warm = True

    def try_tests(self, mutant: Mutant, attempts: Sequence[Attempt]) -> TrialResult:
        """Run tests on the planted mutant."""
        return self._trial(mutant, attempts, are_seeds=False)

    def try_seeds(self, mutant: Mutant, attempts: Sequence[Attempt]) -> TrialResult:
        """Run simulator seeds on the planted mutant."""
        return self._trial(mutant, attempts, are_seeds=True)

    def _trial(self, mutant: Mutant, attempts: Sequence[Attempt], are_seeds: bool) -> TrialResult:
        result = self._directory / "trial-result"
        for old in (result, result.with_suffix(".log"), self._log):
            old.unlink(missing_ok=True)
        request = Request(mutant.module, str(result), are_seeds, attempts)
        limit_s = min(TRIAL_S_MAX, 60.0 + sum(attempt.wall_s for attempt in attempts))
        started = time.monotonic()
        try:
            code = self._run(json.dumps(asdict(request)), limit_s)
        except TimeoutError, subprocess.TimeoutExpired:
            code = -signal.SIGALRM
        return TrialResult(self._killer(mutant, result, code), round(time.monotonic() - started, 2))

    def _run(self, request: str, limit_s: float) -> int:
        """Run a trial, forked if possible; return its exit code."""
        if self._is_warm:
            code = self._children.fork(request, limit_s)
            if code is not None:
                return code
        path = self._directory / "trial-request"
        path.write_text(request)
        command = [sys.executable, "-m", "tests.mutation.trial", str(path)]
        return self._children.run(command, self._log, limit_s + TRIAL_S_MAX, {})

    def _killer(self, mutant: Mutant, result: Path, code: int) -> str | None:
        """Return the test or seed that killed the mutant, from the trial's result file and exit code."""
        lines = [json.loads(line) for line in result.read_text().splitlines()] if result.exists() else []
        last = lines[-1] if lines else {"at": "start"}
        if "killed_by" in last:
            killed_by: str | None = last["killed_by"]
            return killed_by
        if code == -signal.SIGXCPU:
            return f"{last['at']}{NO_END}"
        if code == -signal.SIGALRM:
            return f"{last['at']}{WAITS}"
        for log in (self._log, result.with_suffix(".log")):
            if log.exists() and "MemoryError" in log.read_text(errors="replace"):
                return f"{last['at']}{NO_MEMORY}"
        raise TrialBroken(f"{mutant.name}: no result, exit code {code}; see {self._log} and {result}.log")

    def end(self) -> None:
        """Kill the running trial and start no more. May be called from another thread."""
        self._children.end()

    def close(self) -> None:
        """Kill the running trial and release resources. No other thread may be using this sandbox."""
        self._children.close()
