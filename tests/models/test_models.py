"""Each model keeps its invariant, and loses it without any one of the rules that it covers."""

import re
from pathlib import Path

import pytest

from tests.models.checker import MODELS, Check, ModelError, checks_of, search
from tests.tiers import long, release

RULE_PAGES = sorted(Path(__file__).parents[2].glob("docs/internals/rules/*.md"))


def case_of(check: Check):
    """`make test` has the quick ones of two models, and a release the large searches."""
    if check.is_quick and check.model.stem in ("voting", "witnesses"):
        tier = pytest.param
    else:
        tier = release if check.is_large else long
    return tier(check, id=str(check).replace(" ", "-"))


@pytest.mark.slow
@pytest.mark.parametrize("check", [case_of(check) for model in MODELS for check in checks_of(model)])
@pytest.mark.needs("spin", "gcc")
def test_a_check_has_its_expected_outcome(check: Check) -> None:
    assert check.must_hold != bool(search(check).violation), f"run `python -m tests.models --trace {check}`"


@pytest.mark.parametrize("model", MODELS, ids=lambda model: model.stem)
def test_a_model_states_its_invariant_and_removes_each_rule_that_it_covers(model: Path) -> None:
    text, checks = model.read_text(), checks_of(model)
    assert " * Invariant: " in text
    assert " * Bounds: " in text
    assert len(checks) == len(re.findall(r"(?m)^ \* (Holds|Fails)\b", text)), "the line of a check is malformed"
    assert any(check.must_hold and check.is_quick for check in checks)

    (covers,) = re.findall(r"(?m)^ \* Covers: (.+)$", text)
    rules, failing = set(covers.split(", ")), [check for check in checks if not check.must_hold]
    assert rules <= set(re.findall(r"(?m)^#+ ([^:\n]+)", "".join(page.read_text() for page in RULE_PAGES)))
    assert {check.remark.partition(":")[0] for check in failing} - {"Limit"} == rules

    body = text.partition("*/")[2]
    assert set(re.findall(r"\bWITHOUT_\w+", body)) <= {define for check in failing for define in check.defines}
    names = {define.partition("=")[0] for check in checks for define in check.defines}
    assert names <= set(re.findall(r"\w+", body)), "a check sets a name that the model does not use"


@pytest.mark.slow
@pytest.mark.parametrize(
    "body",
    ["byte a[1], i = 1; a[i] = 0", "int i; do :: i < 2000000 -> i++ od", "no Promela"],
    ids=["index beyond an array", "too deep", "syntax error"],
)
@pytest.mark.needs("spin", "gcc")
def test_a_defect_of_a_model_is_no_verdict(body: str, tmp_path: Path) -> None:
    model = tmp_path / "broken.pml"
    model.write_text(f"active proctype cell() {{ {body} }}\n")
    with pytest.raises(ModelError):
        search(Check(model, must_hold=True, is_quick=True, is_large=False, defines=(), remark=""))
