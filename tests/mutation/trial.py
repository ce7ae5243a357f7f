"""One trial: runs tests or seeds against a mutant, in a separate process in a copy of the tree.

`python -m tests.mutation.trial REQUEST` imports everything again; `tests.mutation.warm` forks instead. Both write lines
to the result file: `{"at": …}` before each attempt, and `{"killed_by": …}` at the end (`null` if the mutant survived).
"""

import importlib
import importlib.util
import json
import math
import resource
import signal
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    import pytest

MEMORY_BYTES_MAX = 3 * 1024**3
"""Keeps a mutant that leaks memory from exhausting the machine."""
START_CPU_S = 60
"""CPU time allowed for the imports."""
PYTEST_OPTIONS = ("-q", "--no-header", "--tb=no", "--assert=plain", "-s", "-p", "no:cacheprovider", "--timeout=0")
"""Only whether a test fails matters, so failure reports are turned off."""
SIMULATORS = {name: f"tests/simulation/{name}/run.py" for name in ("cell", "agreement", "byzantine")}
"""The file of each simulator, by its name."""


class Attempt(NamedTuple):
    """One test or seed, and how long it may take."""

    name: str
    cpu_s: int
    wall_s: int


@dataclass(frozen=True)
class Request:
    """What to try."""

    module: str
    result: str
    """The path of the result file."""
    are_seeds: bool
    attempts: Sequence[Attempt]

    @classmethod
    def parse(cls, text: str) -> Request:
        """Read what `json.dumps(asdict(…))` wrote."""
        document = json.loads(text)
        return cls(**(document | {"attempts": [Attempt(*attempt) for attempt in document["attempts"]]}))


def main() -> int:
    """Run one trial."""
    request = Request.parse(Path(sys.argv[1]).read_text())
    limit_memory()
    allow(Attempt("start", START_CPU_S, 10 * START_CPU_S))
    require_own_tree(request.module)
    write_killer(request, try_seeds(request) if request.are_seeds else _try_tests(request))
    return 0


def limit_memory() -> None:
    """Limit this process's memory, and disable core dumps."""
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))


def allow(attempt: Attempt) -> None:
    """Arrange for SIGXCPU or SIGALRM to kill the process if the attempt exceeds its limits."""
    _, hard = resource.getrlimit(resource.RLIMIT_CPU)
    resource.setrlimit(resource.RLIMIT_CPU, (math.ceil(time.process_time()) + attempt.cpu_s, hard))
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.setitimer(signal.ITIMER_REAL, attempt.wall_s)


def require_own_tree(module: str) -> None:
    """Check that the module is imported from the sandbox. Otherwise every mutant would appear to survive."""
    name = module.removesuffix(".py").replace("/", ".")
    try:
        spec = importlib.util.find_spec(name)
    except Exception:  # noqa: BLE001  # a mutant may break the import of its room, which the trial will find
        return
    own = Path.cwd() / module
    assert spec is not None, f"{name} is not to be found"
    assert spec.origin == str(own), f"{name} is {spec.origin}, not {own}"


def begin(request: Request) -> Iterator[Attempt]:
    """Yield each attempt after recording its name and setting its limits."""
    with Path(request.result).open("a", buffering=1) as file:
        for attempt in request.attempts:
            file.write(json.dumps({"at": attempt.name}) + "\n")
            allow(attempt)
            yield attempt


def write_killer(request: Request, killed_by: str | None) -> None:
    """Write the final line of the result file."""
    with Path(request.result).open("a") as file:
        file.write(json.dumps({"killed_by": killed_by}) + "\n")


class FirstFailure:
    """A pytest plugin that remembers which test failed first."""

    name: str | None = None

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Called for the setup, the call and the teardown of each test."""
        if report.failed and self.name is None:
            self.name = report.nodeid


def try_items(request: Request, items: Mapping[str, pytest.Item], failure: FirstFailure) -> str | None:
    """Run collected tests until one fails; return its name."""
    for attempt in begin(request):
        item = items.get(attempt.name)
        if item is None:
            continue  # The mutant has changed the test's id, which is no failure.
        item.config.hook.pytest_runtest_protocol(item=item, nextitem=None)
        if failure.name is not None:
            return failure.name
    return None


def try_seeds(request: Request) -> str | None:
    """Run simulator seeds until one fails; return which and why."""
    for attempt in begin(request):
        _, simulator, seed = attempt.name.split()
        try:
            simulate(simulator)(int(seed))
        except Exception as error:  # noqa: BLE001  # whatever a mutant raises, in an import too
            return f"{attempt.name}: {error!r}"[:200]
    return None


def simulate(simulator: str) -> Callable[[int], object]:
    """Import a simulator, and return its function that runs one seed."""
    run_seed: Callable[[int], object] = importlib.import_module(f"tests.simulation.{simulator}.run").run_seed
    return run_seed


def seed_name(seed: int, simulator: str = "cell") -> str:
    """Return the attempt name of a seed."""
    return f"seed {simulator} {seed}"


def load_hypothesis_profile() -> None:
    """Make Hypothesis stop at the first failure without shrinking it.

    Call this after `tests/conftest.py` is imported, and before the tests are.
    """
    from hypothesis import Phase, settings

    settings.register_profile("mutants", settings.get_profile("ci"), phases=(Phase.explicit, Phase.generate))
    settings.load_profile("mutants")


class _Once(FirstFailure):
    """A pytest plugin that runs only the tests of one request."""

    def __init__(self, request: Request) -> None:
        self._request = request
        self.killed_by: str | None = None

    def pytest_sessionstart(self) -> None:
        """Called before collection."""
        load_hypothesis_profile()

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        """Run the requested tests."""
        if session.testsfailed:
            self.killed_by = "collection"
        else:
            self.killed_by = try_items(self._request, {item.nodeid: item for item in session.items}, self)
        return True


def _try_tests(request: Request) -> str | None:
    import pytest

    files = dict.fromkeys(attempt.name.partition("::")[0] for attempt in request.attempts)
    once = _Once(request)
    code = pytest.main([*PYTEST_OPTIONS, *files], plugins=[once])
    is_run = code in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.NO_TESTS_COLLECTED)
    return once.killed_by or (None if is_run else f"pytest itself: {code!r}")


if __name__ == "__main__":
    sys.exit(main())
