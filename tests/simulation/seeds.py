"""Spreads the fixed seeds of a test over the tiers. `make sim` runs new seeds."""

import os

from tests import tiers


def tiered(*, test: int, long: int, release: int = 0) -> list:
    """Return seeds from 0 on, as cases for `parametrize`. Each argument is the seed before which that tier ends."""
    return [*range(test), *map(tiers.long, range(test, long)), *map(tiers.release, range(long, release))]


SCRUB_SEEDS = tiered(test=2, long=16, release=100)
"""`SPARE_SCRUB_SEEDS=FIRST:END` selects others."""
if _chosen := os.environ.get("SPARE_SCRUB_SEEDS"):
    SCRUB_SEEDS = [tiers.long(seed) for seed in range(*map(int, _chosen.split(":")))]
