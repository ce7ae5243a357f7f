"""Which tests run against a mutant, and in which order."""

from pathlib import Path

from tests.mutation.jury import FILES_MAX, TESTS_COST_MAX, Jury, attempt
from tests.mutation.mutants import mutants_of
from tests.mutation.reach import Measured, Reach, Reached, file_of, read, within, write
from tests.mutation.trial import SIMULATORS, seed_name

SIMULATOR = SIMULATORS["cell"]
SOURCE = "def f():\n    if a:\n        go()\n    return b\n\n\nLIMIT = 5\n"
MUTANTS = {mutant.name.partition(":")[2]: mutant for mutant in mutants_of("room/m.py", SOURCE)}
CONDITION = MUTANTS["f: if a: → if not a:"]
CALL = MUTANTS["f: go() → nothing"]
RETURN = MUTANTS["f: return b → return None"]
LIMIT = MUTANTS["<module>: LIMIT = 5 → LIMIT = 6"]


def reached(name: str, cost: float, *lines: int, module: str = "room/m.py") -> Reached:
    return Reached(name, cost, 0.0, {module: sum(1 << line for line in lines)})


BOTH = reached("tests/test_a.py::both", 2.0, 2, 3, 4)
HEAD = reached("tests/test_b.py::head", 1.0, 2, 4)
FAR = reached("tests/test_c.py::far", 0.0, 2, 3, 4, module="room/other.py")
SEED_0 = reached(seed_name(0), 0.1, 2, 3)
SEED_1 = reached(seed_name(1), 0.2, 2, 3)


def measured(*all_reached: Reached, digest: str = "d") -> Measured:
    found = Measured()
    reached: dict[str, list[Reached]] = {SIMULATOR: []}
    for one in all_reached:
        reached.setdefault(file_of(one.name), []).append(one)
    found.update(dict.fromkeys(reached, digest), reached)
    return found


def names(tests: list[Reached]) -> list[str]:
    return [test.name.partition("::")[2] or test.name for test in tests]


def test_only_tests_that_execute_the_statement_run_and_the_cheapest_first() -> None:
    jury = Jury(measured(BOTH, HEAD, FAR, SEED_0, SEED_1))
    assert names(jury.tests(CONDITION)) == ["head", "both"]
    assert names(jury.tests(CALL)) == ["both"]
    assert names(jury.seeds(CALL)) == [seed_name(0), seed_name(1)]
    assert jury.seeds(RETURN) == []


def test_outside_of_functions_every_test_that_executes_the_module_runs() -> None:
    """An import executes it, once for all tests."""
    assert names(Jury(measured(BOTH, HEAD, FAR)).tests(LIMIT)) == ["head", "both"]


def test_outside_of_functions_only_the_files_that_cover_the_module_best_run() -> None:
    """Each trial has to import them. All their tests run, since any of them may check a constant."""
    far = [reached(f"tests/test_{number}.py::one", 0.1, 2) for number in range(FILES_MAX)]
    wide = [reached(f"tests/test_wide.py::{line}", 1.0, line) for line in (2, 3)]
    comparing = Reached("tests/test_wide.py::comparing", 0.0, 0.0, {})
    asked = names(Jury(measured(*far, *wide, comparing, SEED_0)).tests(LIMIT))
    assert set(asked) == {"one", "2", "3", "comparing"}
    assert asked.count("one") == FILES_MAX - 1


def test_a_test_that_killed_a_neighbouring_mutant_runs_first() -> None:
    """The most recent killer comes first. Seeds and the killers of earlier runs count too."""
    jury = Jury(measured(BOTH, HEAD, SEED_0, SEED_1), [(CALL.name, BOTH.name)])
    assert names(jury.tests(CONDITION)) == ["both", "head"]
    jury.note(CALL.name, HEAD.name)
    assert names(jury.tests(CONDITION)) == ["head", "both"]
    jury.note(CALL.name, f"{BOTH.name}: no end within its CPU time")
    assert names(jury.tests(CONDITION)) == ["both", "head"]
    jury.note(CALL.name, f"{seed_name(1)}: RuleBroken('liveness: …')")
    assert names(jury.seeds(CALL)) == [seed_name(1), seed_name(0)]


def test_evidence_changes_with_the_files_of_the_tests_that_reach_the_mutant() -> None:
    one = Jury(measured(BOTH, HEAD, SEED_0)).evidence(CALL)
    assert Jury(measured(BOTH, SEED_0)).evidence(CALL) == one
    assert Jury(measured(BOTH, HEAD, SEED_0, digest="e")).evidence(CALL) != one
    with_head = reached(HEAD.name, 1.0, 2, 3, 4)
    with_other_test = Jury(measured(BOTH, with_head, SEED_0)).evidence(CALL)
    assert with_other_test.tests != one.tests
    assert with_other_test.seeds == one.seeds
    assert Jury(measured(BOTH)).evidence(CALL).seeds == ""


def test_expensive_tests_are_left_to_the_simulator_but_one_always_runs() -> None:
    dear = [reached(f"tests/test_d.py::{number}", TESTS_COST_MAX / 2, 2) for number in range(4)]
    assert len(Jury(measured(*dear)).tests(CONDITION)) == 2
    assert within([reached("tests/test_d.py::x", 2 * TESTS_COST_MAX, 2)], TESTS_COST_MAX) != []


def test_a_test_that_fails_without_any_mutant_does_not_run() -> None:
    failed = Reached("tests/test_a.py::wrong", 0.1, 0.1, {"room/m.py": 1 << 2}, is_failed=True)
    reach = Reach([failed, HEAD])
    assert reach.failed == [failed.name]
    assert reach.of(CONDITION) == [HEAD]


def test_a_test_may_take_longer_than_it_took_when_it_was_measured() -> None:
    slow = Reached("tests/test_a.py::slow", 3.0, 100.0, {})
    assert attempt(slow).cpu_s > slow.cpu_s
    assert attempt(slow).wall_s > slow.wall_s
    assert attempt(Reached("tests/test_a.py::fast", 0.0, 0.0, {})).cpu_s >= 1


def test_coverage_is_kept_and_only_changed_files_are_measured_again(tmp_path: Path) -> None:
    path = tmp_path / "reach.json"
    assert Measured.load(path).outdated({"tests/test_a.py": "d"}) == ["tests/test_a.py"]
    measured(BOTH, HEAD, SEED_0).save(path)
    known = Measured.load(path)
    assert known == measured(BOTH, HEAD, SEED_0)
    assert known.outdated({"tests/test_a.py": "d", SIMULATOR: "e"}) == [SIMULATOR]
    assert "tests/test_b.py" not in known.reached


def test_coverage_measured_before_an_interruption_is_kept(tmp_path: Path) -> None:
    """Even if that came in the middle of a line."""
    path = tmp_path / "reach.jsonl"
    assert read(path) == {}
    write(path, "tests/test_a.py", [BOTH])
    write(path, SIMULATOR, [SEED_0, SEED_1])
    path.write_bytes(path.read_bytes()[:-5])
    assert read(path) == {"tests/test_a.py": [BOTH]}
