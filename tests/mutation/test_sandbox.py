"""Trials run in a copy of the tree: detected mutants are killed, others survive, and the tree is unchanged."""

import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from tests.mutation.children import Interrupted, TrialBroken
from tests.mutation.mutants import ROOT, mutants_of
from tests.mutation.reach import Reach
from tests.mutation.sandbox import Sandbox
from tests.mutation.trial import Attempt, seed_name

pytestmark = pytest.mark.slow

MODULE = "agreement/paxos/quorum.py"
FILE = "tests/agreement/test_quorum.py"
TIMEOUT_S = 300
MUTANT = next(
    mutant
    for mutant in mutants_of(MODULE, (ROOT / MODULE).read_text())
    if mutant.name.endswith("if yes >= self.needed: → if yes > self.needed:")
)


def quorum_tests(cpu_s: int = 60, wall_s: int = TIMEOUT_S) -> list[Attempt]:
    """Return the tests of that file that need no more than it."""
    names = [line for line in (ROOT / FILE).read_text().splitlines() if line.startswith("def test_")]
    plain = [name.removeprefix("def ").partition("(")[0] for name in names if name.endswith("() -> None:")]
    assert plain
    return [Attempt(f"{FILE}::{name}", cpu_s, wall_s) for name in plain]


def seeds(count: int) -> list[Attempt]:
    return [Attempt(seed_name(seed), 60, TIMEOUT_S) for seed in range(count)]


@pytest.fixture
def cold(tmp_path: Path) -> Iterator[Sandbox]:
    """Every trial imports everything."""
    with Sandbox(ROOT, tmp_path / "tree") as sandbox:
        yield sandbox


@pytest.fixture
def warm(tmp_path: Path) -> Iterator[Sandbox]:
    """Trials are forked."""
    with Sandbox(ROOT, tmp_path / "tree") as sandbox:
        sandbox.warm_up([FILE])
        yield sandbox


@pytest.fixture(params=["cold", "warm"])
def sandbox(request: pytest.FixtureRequest) -> Sandbox:
    """Both ways."""
    found = request.getfixturevalue(request.param)
    assert isinstance(found, Sandbox)
    return found


@pytest.mark.long
def test_a_mutant_is_killed_by_the_test_that_notices_and_survives_where_none_does(sandbox: Sandbox) -> None:
    before = (ROOT / MODULE).read_bytes()
    sandbox.plant(MUTANT)
    killed_by = sandbox.try_tests(MUTANT, quorum_tests()).killed_by
    assert killed_by is not None
    assert killed_by.startswith(FILE)
    assert (ROOT / MODULE).read_bytes() == before
    sandbox.heal(MODULE)
    assert sandbox.try_tests(MUTANT, quorum_tests()).killed_by is None
    assert sandbox.try_seeds(MUTANT, seeds(1)).killed_by is None


@pytest.mark.long
def test_the_simulator_detects_a_mutant_that_no_test_ran_against(sandbox: Sandbox) -> None:
    sandbox.plant(MUTANT)
    killed_by = sandbox.try_seeds(MUTANT, seeds(20)).killed_by
    assert killed_by is not None
    assert killed_by.startswith("seed ")


def with_statement(statement: str) -> str:
    """Return the module with a statement at the begin of the function that the mutant is in."""
    lines = MUTANT.source.splitlines()
    place = next(number for number, line in enumerate(lines) if "if yes > self.needed:" in line)
    indent = " " * (len(lines[place]) - len(lines[place].lstrip()))
    lines[place] = f"{indent}if {statement}:"
    return "\n".join(lines)


@pytest.mark.long
def test_a_mutant_that_does_not_end_is_killed_by_its_time(sandbox: Sandbox) -> None:
    endless = replace(MUTANT, source=with_statement("any(iter(int, 1))"))
    sandbox.plant(endless)
    killed_by = sandbox.try_tests(endless, quorum_tests(cpu_s=2)).killed_by
    assert killed_by is not None
    assert killed_by.endswith("no end within its CPU time")


@pytest.mark.long
def test_a_mutant_that_waits_forever_is_killed_by_the_clock(sandbox: Sandbox) -> None:
    waiting = replace(MUTANT, source=with_statement("__import__('threading').Event().wait()"))
    sandbox.plant(waiting)
    killed_by = sandbox.try_tests(waiting, quorum_tests(wall_s=2)).killed_by
    assert killed_by is not None
    assert killed_by.endswith("waits for ever")


@pytest.mark.long
def test_a_module_that_cannot_be_imported_is_killed(sandbox: Sandbox) -> None:
    broken = replace(MUTANT, source="raise RuntimeError\n")
    sandbox.plant(broken)
    assert sandbox.try_tests(broken, quorum_tests()).killed_by is not None
    assert sandbox.try_seeds(broken, seeds(1)).killed_by is not None


@pytest.mark.long
def test_a_mutant_that_is_no_graft_is_imported(warm: Sandbox) -> None:
    """And the process that forks trials does not notice: the next one is sound."""
    outside = replace(MUTANT, source=f"{MUTANT.source}\nraise RuntimeError\n")
    warm.plant(outside)
    assert warm.try_tests(outside, quorum_tests()).killed_by == "collection"
    warm.heal(MODULE)
    warm.plant(MUTANT)
    assert warm.try_tests(MUTANT, quorum_tests()).killed_by is not None
    warm.heal(MODULE)
    assert warm.try_tests(MUTANT, quorum_tests()).killed_by is None


@pytest.mark.long
def test_a_trial_without_a_result_is_no_kill(sandbox: Sandbox) -> None:
    """A mistake of the runner must not look like a good test."""
    elsewhere = replace(MUTANT, module="agreement/no_such_module.py")
    with pytest.raises(TrialBroken, match="no result"):
        sandbox.try_tests(elsewhere, quorum_tests())


@pytest.mark.long
def test_a_trial_in_progress_can_be_ended_from_outside(sandbox: Sandbox, tmp_path: Path) -> None:
    """Ctrl-C leaves no child behind."""
    sign = tmp_path / "under-way"
    endless = replace(MUTANT, source=with_statement(f"open({str(sign)!r}, 'w') and any(iter(int, 1))"))
    sandbox.plant(endless)

    def end_when_under_way() -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while not sign.exists() and time.monotonic() < deadline:
            time.sleep(0.05)
        sandbox.end()

    ender = threading.Thread(target=end_when_under_way)
    ender.start()
    with pytest.raises(Interrupted):
        sandbox.try_tests(endless, quorum_tests(cpu_s=TIMEOUT_S))
    ender.join()
    assert sign.exists()
    with pytest.raises(Interrupted):
        sandbox.try_tests(endless, quorum_tests())


SMALL = {
    "core.py": "def f():\n    return (lambda: g())()\n\n\ndef g(a=1):\n    if a:\n        return 1\n    return 2\n",
    "tests/test_core.py": (
        "import pytest\nimport core\n\n\ndef test_f():\n    assert core.f() == 1\n\n\n"
        "def test_g():\n    assert core.g(0) == 2\n\n\ndef test_wrong():\n    assert core.g() == 2\n\n\n"
        "@pytest.mark.slow\ndef test_slow():\n    core.f()\n"
    ),
    "tests/test_other.py": "import core\n\nVALUE = core.g(0)\n\n\ndef test_value():\n    assert VALUE == 2\n",
    "tests/test_slow.py": "import core\nimport pytest\n\n\n@pytest.mark.slow\ndef test_slow():\n    core.f()\n",
    "tests/conftest.py": 'pytest_plugins = ["tests.tiers"]\n',
    "tests/tiers.py": (ROOT / "tests/tiers.py").read_text(),
    "pytest.ini": "[pytest]\nmarkers =\n  slow\n",
}


@pytest.mark.long
def test_the_coverage_of_a_test_is_measured(tmp_path: Path) -> None:
    """Lines, not only functions; and what is called while a file with tests is imported is part of all its tests."""
    tree = tmp_path / "small"
    (tree / "tests/mutation").mkdir(parents=True)
    for name in ("__init__", "mutants", "operators", "reach", "trial"):
        (tree / f"tests/mutation/{name}.py").write_text((ROOT / f"tests/mutation/{name}.py").read_text())
    mutants = (tree / "tests/mutation/mutants.py").read_text()
    (tree / "tests/mutation/mutants.py").write_text(mutants + 'TARGETS = ("core.py",)\n')
    (tree / "tests/__init__.py").touch()
    for name, text in SMALL.items():
        (tree / name).write_text(text)
    with Sandbox(tree, tmp_path / "copy") as sandbox:
        sandbox.measure(["tests/test_core.py", "tests/test_other.py", "tests/test_slow.py"], 0)
        measured = sandbox.measured()
    assert measured["tests/test_slow.py"] == [], "it is through, and has no fast test"
    reach = Reach(one for reached in measured.values() for one in reached)
    assert reach.failed == ["tests/test_core.py::test_wrong"]
    reaching = {
        mutant.name.partition(":")[2]: {one.name.partition("::")[2] for one in reach.of(mutant)}
        for mutant in mutants_of("core.py", SMALL["core.py"])
    }
    assert reaching["f: return (lambda: g())() → return None"] == {"test_f"}
    assert reaching["g: if a: → if not a:"] == {"test_f", "test_g", "test_value"}
    assert reaching["g: return 2 → return 3"] == {"test_g", "test_value"}
    assert reaching["g: def g(a=1): → def g(a=2):"] == {"test_f", "test_g", "test_value"}
