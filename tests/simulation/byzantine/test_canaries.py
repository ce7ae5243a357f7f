"""The simulation notices each removed rule, reaches the rare situations, and replays a seed exactly."""

import re

import pytest

from tests.simulation.byzantine.canaries import CANARIES, REMOVALS
from tests.simulation.byzantine.run import run_seed
from tests.simulation.byzantine.situations import RARE
from tests.simulation.cell.rules import RuleBroken
from tests.tiers import sample

pytestmark = pytest.mark.slow

SEEDS = range(200)
"""Each search ends at its first hit, which takes about ten seeds."""


@pytest.mark.parametrize(
    "name", sample(CANARIES, keep=["quorum_less_one", "vote_before_sync", "unchecked_update", "unsigned_handover"])
)
def test_a_removed_rule_is_found(name: str) -> None:
    canary, others = CANARIES[name], []
    steered = {"read_think_ms": 0} | canary.steered
    for seed in SEEDS:
        try:
            with pytest.MonkeyPatch.context() as patch:
                REMOVALS[name](patch)
                run_seed(seed, **steered)
        except RuleBroken as broken:
            if re.search(canary.rule, str(broken)):
                run_seed(seed, **steered)  # with the rule, the seed passes
                return
            others.append(str(broken))
    pytest.fail(f"no seed breaks '{canary.rule}' without the rule; other violations: {others}")


@pytest.mark.parametrize("situation", RARE)
@pytest.mark.long
def test_a_rare_situation_is_reached(situation: str) -> None:
    assert any(situation in run_seed(seed, is_best_effort=False, **RARE[situation])["events"] for seed in SEEDS)


def test_a_seed_decides_every_message_of_a_run() -> None:
    traces: list[list[str]] = [[], [], []]
    for seed, trace in zip((1, 1, 2), traces, strict=True):
        run_seed(seed, trace.append, adversary="mutator", faults_ms=600)
    assert traces[0] == traces[1] != traces[2]
