"""Runs the checker. `SPARE_GROUP_SEEDS=FIRST:END` selects further seeds."""

import os
import random
from collections.abc import Iterator

import pytest

from exec_wrapper.stores import service_state
from tests.exec_wrapper.adapters.outside.replicas import empty_cell
from tests.exec_wrapper.conftest import shim_library  # noqa: F401
from tests.groups.checker import UNUSUAL, Checker

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.netns]
SEEDS = range(*map(int, os.environ.get("SPARE_GROUP_SEEDS", "0:4").split(":")))


@pytest.fixture
def checker(shim_library: str) -> Iterator[Checker]:  # noqa: F811
    with empty_cell(shim_library) as cell:
        yield Checker(cell)


def test_groups_do_what_their_members_do_alone(checker: Checker) -> None:
    for seed, kind in enumerate(UNUSUAL):
        print(kind)
        checker.run(seed, [kind] * (2 if kind.startswith("large") else 1))
    for seed in SEEDS:
        print("seed", seed)
        checker.run(seed, random.Random(seed).choices([one for one in UNUSUAL if one != "hang"], k=seed % 3))
    assert set(+checker.seen) == {"whole groups", "cut groups", "undone groups", "void groups"}


def test_without_the_digest_one_member_costs_the_others_their_replies(checker: Checker, monkeypatch) -> None:
    monkeypatch.setattr(service_state, "with_digest", lambda update, *_: update)
    with pytest.raises(AssertionError, match="has ended as UNDECIDED"):
        checker.run(0, ["own reply"])
