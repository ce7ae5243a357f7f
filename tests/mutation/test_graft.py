"""A mutant is grafted only if exactly one function differs."""

import ast
import gc
import importlib.util
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import pytest

from tests.mutation.graft import Orchard
from tests.mutation.mutants import MODULE_LEVEL, ROOT, Mutant, default_modules, mutants_of

SAMPLED_EVERY = 4
"""Of the modules that are mutated: it takes as long as to make all their mutants."""

SOURCE = '''
"""A module."""
LIMIT = 5


class Counter:
    """Counts."""

    step: int = 1

    def __init__(self) -> None:
        self._count = 0

    def add(self, many: int = 1) -> int:
        """Add."""
        self._count += many * self.step
        return self._count

    @property
    def count(self) -> int:
        return self._count - LIMIT

    @count.setter
    def count(self, value: int) -> None:
        self._count = value - 1


def twice(value: int) -> int:
    return (lambda: value * 2)()


def made() -> list[int]:
    return [value for value in range(3) if value > 0]


MADE = made()
'''


@pytest.fixture
def module(tmp_path: Path) -> Iterator[ModuleType]:
    """The module, imported."""
    path = tmp_path / "grafted_module.py"
    path.write_text(SOURCE)
    spec = importlib.util.spec_from_file_location("grafted_module", path)
    assert spec is not None
    assert spec.loader is not None
    found = importlib.util.module_from_spec(spec)
    sys.modules["grafted_module"] = found
    spec.loader.exec_module(found)
    yield found
    del sys.modules["grafted_module"]


def mutant(name: str) -> Mutant:
    return next(mutant for mutant in mutants_of("m.py", SOURCE) if mutant.name == f"m.py:{name}")


def orchard(module: ModuleType, called: list[str]) -> Orchard:
    return Orchard({str(module.__file__): SOURCE}, [f"{module.__file__}:{name}" for name in called])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("Counter.add: self._count += many * self.step → self._count -= many * self.step", -2),
        ("Counter.add: self._count += many * self.step → nothing", 0),
        ("Counter.add: self._count += many * self.step → self._count += many // self.step", 2),
    ],
)
def test_existing_references_to_the_function_call_the_mutant(module: ModuleType, name: str, expected: int) -> None:
    held = module.Counter().add
    assert held(2) == 2
    graft = orchard(module, []).graft(str(module.__file__), mutant(name).source)
    assert graft is not None
    graft.apply()
    assert module.Counter().add(2) == expected


def test_nested_code_is_grafted_with_its_function(module: ModuleType) -> None:
    graft = orchard(module, []).graft(
        str(module.__file__), mutant("twice: return (lambda: value * 2)() → return (lambda: value // 2)()").source
    )
    assert graft is not None
    graft.apply()
    assert module.twice(4) == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "why"),
    [
        (f"{MODULE_LEVEL}: LIMIT = 5 → LIMIT = 6", "others may have taken the value"),
        (f"{MODULE_LEVEL}Counter: step: int = 1 → step: int = 2", "as above"),
        (
            "Counter.add: def add(self, many: int=1) -> int: → def add(self, many: int=2)",
            "a default belongs to the definition",
        ),
        ("Counter.count: return self._count - LIMIT → return self._count + LIMIT", "two functions of that name"),
        ("made: return [value for value in range(3) if value > 0] → return None", "it has been called already"),
    ],
)
def test_no_graft_if_more_than_one_uncalled_function_differs(module: ModuleType, name: str, why: str) -> None:
    found = [mutant for mutant in mutants_of("m.py", SOURCE) if mutant.name.startswith(f"m.py:{name}")]
    assert found, why
    assert orchard(module, ["made"]).graft(str(module.__file__), found[0].source) is None


@pytest.mark.slow
def test_no_graft_onto_another_text(module: ModuleType) -> None:
    """A tree that has changed since the mutant was made."""
    source = mutant("Counter.add: self._count += many * self.step → nothing").source
    other = source.replace("LIMIT = 5", "LIMIT = 7")
    assert orchard(module, []).graft(str(module.__file__), other) is None
    same = orchard(module, []).graft(str(module.__file__), ast.unparse(ast.parse(SOURCE)))
    assert same is None


@pytest.mark.slow
@pytest.mark.release
def test_most_mutants_of_the_cores_can_be_grafted() -> None:
    """Or a run would take much longer than it should."""
    modules = default_modules(ROOT)[::SAMPLED_EVERY]
    sources = {str(ROOT / module): (ROOT / module).read_text() for module in modules}
    for module in modules:
        importlib.import_module(module.removesuffix(".py").replace("/", "."))
    gc.unfreeze()  # `tests/conftest.py` has frozen the functions, which hides them from the orchard
    trees = Orchard(sources, [])
    gc.freeze()
    mutants = [mutant for module in modules for mutant in mutants_of(module, sources[str(ROOT / module)])][::10]
    grafted = [mutant for mutant in mutants if trees.graft(str(ROOT / mutant.module), mutant.source) is not None]
    assert len(grafted) > 0.9 * len(mutants)
