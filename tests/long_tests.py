"""Reads `long_tests.txt`, the list of the tests that only `make test-long` runs."""

import re
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import pytest

TESTS = Path(__file__).parent
STALE_RULES = pytest.StashKey[list[str]]()
"""Rules of the collected files that changed nothing; `test_long_tests.py` fails if there is one."""


class Selection(NamedTuple):
    """What the rules of one file select."""

    long: set[str]
    stale_rules: list[str]


def read_rules() -> dict[Path, list[str]]:
    """Return the rules of each listed file."""
    rules: dict[Path, list[str]] = {}
    current: list[str] = []
    for line in (TESTS / "long_tests.txt").read_text().splitlines():
        if line.startswith(" "):
            current.append(line.strip())
        elif line and not line.startswith("#"):
            current = rules.setdefault(TESTS / line, [])
    return rules


def select(rules: Sequence[str], names: Sequence[str]) -> Selection:
    """Apply `rules` in order to the test names of one file."""
    long: set[str] = set()
    stale = []
    for rule in rules:
        if rule.startswith("!every "):
            changed = set([name for name in names if name in long][:: int(rule.removeprefix("!every "))])
        elif rule.startswith("!"):
            changed = _matching(rule[1:], names) & long
        else:
            changed = _matching(rule, names) - long
        long ^= changed
        if not changed:
            stale.append(rule)
    return Selection(long, stale)


def mark_long(config: pytest.Config, items: Sequence[pytest.Item]) -> None:
    """Mark the listed tests among `items`, and record the stale rules of the files that were collected whole."""
    partial = {Path(argument.split("::")[0]).resolve() for argument in config.args if "::" in argument}
    config.stash[STALE_RULES] = []
    by_path = defaultdict(list)
    for item in items:
        by_path[item.path].append(item)
    for path, rules in read_rules().items():
        by_name = {item.name: item for item in by_path[path]}
        selection = select(rules, list(by_name))
        for item in by_path[path]:  # Test classes of one file may share names.
            if item.name in selection.long:
                item.add_marker(pytest.mark.long)
        if by_name and path not in partial:
            config.stash[STALE_RULES] += [f"{path.relative_to(TESTS)}: {rule}" for rule in selection.stale_rules]


def _matching(pattern: str, names: Sequence[str]) -> set[str]:
    expression = "test_" + ".*".join(re.escape(part) for part in pattern.split("*"))
    return {name for name in names if re.fullmatch(expression, name)}
