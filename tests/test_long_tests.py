"""The list of long tests names only files and tests that exist."""

import pytest

from tests.long_tests import STALE_RULES, read_rules, select

NAMES = ["test_a[1]", "test_a[2]", "test_a[3]", "test_b"]


def test_every_listed_file_exists() -> None:
    assert [path for path in read_rules() if not path.is_file()] == []


def test_every_rule_selects_a_test(request: pytest.FixtureRequest) -> None:
    """A renamed test would otherwise move into `make test` unnoticed."""
    assert request.config.stash[STALE_RULES] == [], "correct tests/long_tests.txt"


@pytest.mark.parametrize(
    ("rules", "long", "stale"),
    [
        (["a[*]", "!*[2]"], {"test_a[1]", "test_a[3]"}, []),
        (["*", "!every 2"], {"test_a[2]", "test_b"}, []),
        (["b", "a", "!a[1]", "b*"], {"test_b"}, ["a", "!a[1]", "b*"]),
    ],
)
def test_rules_apply_in_order_and_one_without_effect_is_stale(
    rules: list[str], long: set[str], stale: list[str]
) -> None:
    assert select(rules, NAMES) == (long, stale)
