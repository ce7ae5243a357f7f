"""A primary and its standby keep every rule under random faults and lies, and the simulation notices each removal."""

import pytest

from tests.simulation.byzantine.canaries import find
from tests.simulation.byzantine.standby.canaries import CANARIES, REMOVALS
from tests.simulation.byzantine.standby.run import SITUATIONS, run_seed
from tests.tiers import sample

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", range(200, 204))
def test_a_seed_keeps_every_rule(seed: int) -> None:
    run_seed(seed)


@pytest.mark.long
def test_many_seeds_keep_every_rule_and_reach_every_situation() -> None:
    reached = {situation for seed in range(60) for situation in run_seed(seed)["events"]}
    assert set(SITUATIONS) - reached == set()


@pytest.mark.parametrize("name", sample(CANARIES, keep=["Y1_one_offer_suffices", "Y4_no_hold"]))
def test_a_removed_rule_is_found(name: str) -> None:
    find(CANARIES[name], REMOVALS[name], run_seed)
