"""The simulation finds what it is there to find: each planted mistake, by the checker of its rule."""

import re
from itertools import chain

import pytest

from tests.simulation.cell.options import draw_pinned_options, draw_without_reads
from tests.simulation.cell.planted import CANARIES
from tests.simulation.cell.run import Run
from tests.tiers import sample

pytestmark = pytest.mark.slow

SEEDS_MAX = 1000
"""Each planted mistake is found within this many seeds."""
RARE = {"ready-in-memory": 4000}
"""Seeds for what shows only if the power fails in the moment between filling and syncing.  Its checkers have other
mistakes that they must find within `SEEDS_MAX`."""
SEEN_IN = {
    "accepts-any-part": 100,
    "activates-without-need": 6,
    "believes-first-state": 57,
    "boots-what-is-newest": 30,
    "boots-what-was-first": 53,
    "convicts-on-suspicion": 55,
    "cuts-ahead": 153,
    "cuts-what-disks-lack": 61,
    "drops-while-returning": 170,
    "exports-first-state": 445,
    "feeds-held": 34,
    "feeds-successors": 34,
    "forgets-own-entries": 51,
    "forgets-who-is-filled": 67,
    "forgives": 38,
    "gives-up-on-suspicion": 88,
    "holds-nothing": 18,
    "ignores-lies": 105,
    "joins-empty": 258,
    "keeps-for-whoever-stands-still": 18,
    "keeps-surplus": 88,
    "keeps-values": 204,
    "misses-nothing": 103,
    "never-closes-exports": 193,
    "never-offers": 37,
    "never-repairs": 15,
    "never-stalls": 70,
    "plans-without-guards": 6,
    "ready-in-memory": 1291,
    "ready-too-early": 107,
    "says-nothing-twice": 16,
    "serves-too-soon": 103,
    "sleepers-execute": 300,
    "stays-without-domains": 307,
    "trusts-every-image": 74,
    "watches-nobody": 165,
}
"""Seeds that showed them when this was written, of those that few seeds show.  They run first, at the released
versions and then as drawn today, which saves the search.  If a change of the cores hides a mistake there, all seeds are
searched."""


@pytest.mark.parametrize(
    "name", sample(CANARIES, keep=["accepts-any-part", "convicts-on-suspicion", "cuts-ahead", "feeds-held"])
)
def test_a_planted_mistake_is_found(name: str) -> None:
    canary = CANARIES[name]
    first, seeds = SEEN_IN.get(name, 0), range(RARE.get(name, SEEDS_MAX))
    assert first in seeds
    pinned = [(first, draw_pinned_options(first)), (first, draw_without_reads(first))] if name in SEEN_IN else []
    drawn = chain(pinned, ((seed, draw_without_reads(seed)) for seed in seeds))
    found = []
    for seed, options in drawn:
        if not canary.shows(options):
            continue
        try:
            Run(seed, options, canary.plant).go()
        except AssertionError as broken:
            found.append(str(broken))
            if re.search(canary.rule, str(broken)):
                return
    raise AssertionError(f"{name} was not found by '{canary.rule}', but as {found}")
