"""The rules and decisions that the code cites exist, and so do the files and functions that their pages name."""

import ast
import re
from functools import cache
from pathlib import Path

import pytest

PROJECT = Path(__file__).parents[2]
PACKAGES = ("agreement", "benchmarks", "exec_wrapper", "images", "replica_manager", "rubis_adapter", "tests")
RULE_ID = r"[A-HJ-Z]\d{1,2}"
INTERNALS = PROJECT / "docs/internals"
RULE_PAGES = sorted(f"rules/{path.name}" for path in INTERNALS.glob("rules/*.md"))


def page(name: str) -> str:
    return (INTERNALS / name).read_text()


def sections(name: str, heading: str) -> dict[str, str]:
    """Return the text below each heading, by the id that the pattern `heading` captures."""
    found = re.findall(rf"^{heading}: .*\n((?:(?!#).*\n)*)", page(name), re.MULTILINE)
    assert len(found) == len(dict(found)), f"{name} uses an id twice"
    return dict(found)


def rules() -> dict[str, str]:
    return {rule: text for name in RULE_PAGES for rule, text in sections(name, f"## ({RULE_ID})").items()}


@cache
def sources() -> dict[str, str]:
    """Return each source file as one line, so that a citation may wrap."""
    paths = [path for package in PACKAGES for path in (PROJECT / package).rglob("*")]
    return {
        str(path.relative_to(PROJECT)): " ".join(path.read_text().split())
        for path in paths
        if path.suffix in {".py", ".c", ".toml"}
    }


def cited_rules(text: str) -> set[str]:
    """Return the ids in the sentences that cite the page, and those that stand alone in backticks."""
    citations = re.findall(r"docs/internals/rules(?:/[\w-]+)?\.md`?,([^.]*)", text)
    return {*re.findall(rf"\b{RULE_ID}\b", " ".join(citations)), *re.findall(rf"`({RULE_ID})`", text)}


def test_every_id_of_a_citation_is_found() -> None:
    text = "See docs/internals/rules.md, L2; L5: stale role changes are ignored. S0 is a variable, but `M1` is a rule."
    assert cited_rules(text) == {"L2", "L5", "M1"}


@pytest.mark.slow
def test_every_cited_rule_is_in_the_page() -> None:
    cited = {(rule, path) for path, text in sources().items() for rule in cited_rules(text)}
    for name in (*RULE_PAGES, "decisions.md"):
        cited |= {(rule, name) for rule in re.findall(rf"\b{RULE_ID}\b", page(name))}
    known = rules()
    assert any(path.startswith("replica_manager/") for _, path in cited)
    assert {(rule, path) for rule, path in cited if rule not in known} == set()


def test_every_rule_names_a_file_with_tests() -> None:
    for rule, text in rules().items():
        files = re.findall(r"`(tests/(?!models/\w+\.pml)\S+)`", text)
        assert files, f"{rule} names no test"
        for file in files:
            assert "def test_" in sources().get(file, ""), f"{rule} names {file}"


def test_a_citation_gives_a_rule_the_name_that_it_has_in_the_page() -> None:
    names = dict(re.findall(rf"^## ({RULE_ID}): (.*)$", "".join(map(page, RULE_PAGES)), re.MULTILINE))
    cited = [
        (path, rule, rest)
        for path, text in sources().items()
        for citation in re.findall(r"docs/internals/rules\.md`?,([^.]*)", text)
        for rule, rest in re.findall(rf"\b({RULE_ID}): (?=(.*))", citation)
    ]
    assert cited
    assert [(path, rule) for path, rule, rest in cited if not rest.startswith(names[rule])] == []


def functions_of(path: str) -> set[str]:
    """Return the functions that a file defines, with its methods in the form `Class.method`."""
    if path.endswith(".c"):
        return set(re.findall(r"^\w[\w *]*?(\w+)\(.*\) \{", (PROJECT / path).read_text(), re.MULTILINE))
    found = set()
    for node in ast.parse((PROJECT / path).read_text()).body:
        prefix, members = (f"{node.name}.", node.body) if isinstance(node, ast.ClassDef) else ("", [node])
        found |= {prefix + one.name for one in members if isinstance(one, ast.FunctionDef | ast.AsyncFunctionDef)}
    return found


@pytest.mark.slow
def test_every_rule_names_functions_and_tests_that_exist() -> None:
    """Each rule ends with lines such as "- Code: `Class.method`, `function` in `path.py`", and the same for tests."""
    missing = []
    for rule, text in rules().items():
        references = re.findall(r"^- (Code|Test): (`.+`) in `(\S+\.(?:py|c))`$", text, re.MULTILINE)
        assert len(references) == len(re.findall(r"^- (Code|Test):", text, re.MULTILINE)), f"{rule} has a bad line"
        assert {kind for kind, _, _ in references} == {"Code", "Test"}, f"{rule} lacks its code or its test"
        for _, names, path in references:
            missing += [(rule, path, name) for name in set(re.findall(r"`(.+?)`", names)) - functions_of(path)]
    assert missing == []


def test_every_rule_names_the_models_that_cover_it() -> None:
    known = rules()
    named = {(rule, model) for rule, text in known.items() for model in re.findall(r"`tests/models/(\w+)\.pml`", text)}
    covered = {
        (rule, model.stem)
        for model in (PROJECT / "tests" / "models").glob("*.pml")
        for covers in re.findall(r"Covers: (.+)", model.read_text())
        for rule in covers.split(", ")
        if rule in known
    }
    assert covered
    assert named == covered


@pytest.mark.parametrize("name", RULE_PAGES)
def test_every_link_to_a_rule_leads_to_that_rule(name: str) -> None:
    text = page(name)
    anchors = re.findall(rf'<a id="(\w+)"></a>\n\n## ({RULE_ID}):', text)
    assert [rule for _, rule in anchors] == list(sections(name, f"## ({RULE_ID})"))
    links = re.findall(rf"\[({RULE_ID})\]\([\w.-]*#(\w+)\)", text)
    assert [pair for pair in anchors + links if pair[0].lower() != pair[1].lower()] == []


def test_the_index_leads_to_every_rule_and_no_id_is_used_twice() -> None:
    places = [(rule, f"{name}#{rule.lower()}") for name in RULE_PAGES for rule in sections(name, r"## ([A-Z]\d+)")]
    assert sorted(re.findall(rf"\[({RULE_ID})\]\((.+?)\)", page("rules.md"))) == sorted(places)
    assert len(places) == len(rules()) > 0


def test_every_cited_decision_is_in_the_page() -> None:
    cited = {
        (number, path)
        for path, text in sources().items()
        for citation in re.findall(r"docs/internals/decisions\.md`?,([^.]*)", text)
        for number in re.findall(r"\b0\d{3}\b", citation)
    }
    known = sections("decisions.md", r"## (\d{4})")
    assert cited
    assert {(number, path) for number, path in cited if number not in known} == set()


def test_every_source_path_in_the_pages_exists() -> None:
    text = "".join(page(name) for name in (*RULE_PAGES, "decisions.md", "architecture.md"))
    paths = re.findall(r"`([a-z_/]+(?:/|\.py))`", text)
    roots = (PROJECT, PROJECT / "replica_manager")
    assert paths
    assert [path for path in paths if not any((root / path).exists() for root in roots)] == []
