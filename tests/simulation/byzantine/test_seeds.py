"""Byzantine cells under random faults and lies: every seed keeps every rule."""

import pytest

from tests.simulation.byzantine.run import run_seed
from tests.simulation.byzantine.situations import RARE, SITUATIONS
from tests.tiers import long, release

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", [*range(100, 120), *map(release, range(120, 200))])
def test_a_seed_keeps_every_rule(seed: int) -> None:
    run_seed(seed)


@pytest.mark.parametrize("first", [long(0), release(200)])
def test_a_hundred_seeds_keep_every_rule_and_reach_every_situation_that_is_not_rare(first: int) -> None:
    reached = {situation for seed in range(first, first + 100) for situation in run_seed(seed)["events"]}
    assert set(SITUATIONS) - RARE.keys() - reached == set()
