"""Results survive interruptions, and the score counts what it says."""

from pathlib import Path

import pytest

from tests.mutation.__main__ import ACCEPTED
from tests.mutation.mutants import Mutant, mutants_of
from tests.mutation.results import Evidence, Fate, Result, ResultLog, Summary, read_accepted, summarise

SOURCE = "def f():\n    go()\n    return a < b\n"
MUTANTS = mutants_of("m.py", SOURCE)
ONE, TWO, THREE = MUTANTS


EVIDENCE = Evidence("t1", "s1")


def result(mutant: Mutant, fate: Fate, is_reached: bool = True) -> Result:
    return Result(mutant.name, mutant.fingerprint, "t1", "s1", fate, "test", 1.0, is_reached)


def summary_of(mutants: list[Mutant], log: ResultLog, accepted: dict[str, str]) -> Summary:
    return summarise(mutants, log, lambda _: EVIDENCE, accepted)


def test_a_run_continues_where_the_last_one_was_interrupted(tmp_path: Path) -> None:
    """Even in the middle of a line."""
    path = tmp_path / "results.jsonl"
    log = ResultLog(path)
    log.add(result(ONE, Fate.TESTS))
    log.add(result(TWO, Fate.SIMULATION))
    path.write_bytes(path.read_bytes()[:-5])
    again = ResultLog(path)
    assert again.find(ONE, EVIDENCE) == result(ONE, Fate.TESTS)
    assert again.find(TWO, EVIDENCE) is None
    again.add(result(TWO, Fate.SURVIVED))
    assert ResultLog(path).find(TWO, EVIDENCE) == result(TWO, Fate.SURVIVED)


def test_a_survivor_is_tried_again_when_tests_have_changed_and_anything_when_its_module_has(tmp_path: Path) -> None:
    log = ResultLog(tmp_path / "results.jsonl")
    log.add(result(ONE, Fate.TESTS))
    log.add(result(TWO, Fate.SURVIVED))
    for changed_evidence in (Evidence("t2", "s1"), Evidence("t1", "s2")):
        assert log.find(ONE, changed_evidence) is not None
        assert log.find(TWO, changed_evidence) is None
    changed = mutants_of("m.py", f"{SOURCE}x = a\n")
    assert [mutant.name for mutant in changed] == [mutant.name for mutant in MUTANTS]
    assert all(log.find(mutant, EVIDENCE) is None for mutant in changed)


def test_a_survivor_is_retried_only_against_what_has_changed(tmp_path: Path) -> None:
    """Another test is no reason to run fifty seeds, which would do the same again."""
    log = ResultLog(tmp_path / "results.jsonl")
    log.add(result(ONE, Fate.SURVIVED))
    assert log.has_survived_seeds(ONE, Evidence("t2", "s1"))
    assert log.survived_tests(ONE) == ["t1"]
    assert not log.has_survived_seeds(ONE, Evidence("t1", "s2"))
    assert not log.has_survived_seeds(TWO, EVIDENCE)
    log.add(result(TWO, Fate.SIMULATION))
    assert log.survived_tests(TWO) == ["t1"]
    assert not log.has_survived_seeds(TWO, EVIDENCE)


def test_the_score_leaves_accepted_survivors_out_and_names_the_others(tmp_path: Path) -> None:
    log = ResultLog(tmp_path / "results.jsonl")
    log.add(result(ONE, Fate.TESTS))
    log.add(result(TWO, Fate.SURVIVED))
    summary = summary_of(MUTANTS, log, {})
    assert (summary.total.share, summary.is_complete) == (0.5, False)
    log.add(result(THREE, Fate.SURVIVED))
    summary = summary_of(MUTANTS, log, {TWO.name: "the same"})
    assert summary.is_complete
    assert summary.total.share == 0.5
    assert summary.survivors == [THREE]
    assert THREE.name in summary.text()
    assert "| m.py | 3 | 1 | 0 | 1 | 1 | 0 | 50.0 % |" in summary.text()


def test_a_survivor_that_no_test_executes_is_marked(tmp_path: Path) -> None:
    """It may be code that nothing uses."""
    log = ResultLog(tmp_path / "results.jsonl")
    log.add(result(ONE, Fate.SURVIVED))
    log.add(result(TWO, Fate.SURVIVED, is_reached=False))
    assert summary_of(MUTANTS, log, {}).unreached == {TWO.name}
    assert f"({TWO.operator}; no fast test executes it)" in summary_of([TWO], log, {}).text()


def test_an_accepted_mutant_that_is_killed_or_gone_is_reported(tmp_path: Path) -> None:
    """A reason for nothing would hide the next one of that name."""
    log = ResultLog(tmp_path / "results.jsonl")
    log.add(result(ONE, Fate.TESTS))
    summary = summary_of(MUTANTS, log, {ONE.name: "reason", "no such": "reason", TWO.name: "not tried yet"})
    assert summary.stale == sorted([ONE.name, "no such"])
    assert "no such" in summary.text()


@pytest.mark.parametrize("entry", ['mutant = "x"', 'reason = "y"', 'mutant = "x"\nreason = " "'])
def test_no_survivor_is_accepted_without_a_reason(tmp_path: Path, entry: str) -> None:
    path = tmp_path / "accepted.toml"
    path.write_text(f"[[accepted]]\n{entry}\n")
    with pytest.raises(ValueError, match="needs a name, once, and a reason"):
        read_accepted(path)


def test_the_list_of_accepted_survivors_can_be_read() -> None:
    assert all(reason for reason in read_accepted(ACCEPTED).values())
