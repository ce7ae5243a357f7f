"""Estimates how often each interaction should occur, by simulating walks through the transition table."""

from collections import Counter
from collections.abc import Mapping
from functools import lru_cache
from random import Random
from typing import Final

from rubis_adapter.client_emulator.interactions import Interaction
from rubis_adapter.client_emulator.transitions import MIX_NAMES, load_mix
from rubis_adapter.client_emulator.walk import SessionWalk

SAMPLED_INTERACTIONS: Final = 250_000
"""The sample size. It estimates a share of 1 % to ± 0.02 percentage points, and takes half a second."""


@lru_cache(maxsize=len(MIX_NAMES))
def expected_shares(mix: str) -> Mapping[Interaction, float]:
    """Return each interaction's share in a long run of the mix, assuming no failures and no empty results.

    The shares are sampled rather than computed, because `Back` makes the next interaction depend on the history.
    """
    table, random = load_mix(mix), Random("expected shares")
    counts: Counter[Interaction] = Counter()
    sampled = 0
    while sampled < SAMPLED_INTERACTIONS:
        walk = SessionWalk(table, random)
        current: Interaction | None = walk.current
        while current is not None:
            counts[current] += 1
            sampled += 1
            current = walk.advance()
    return {interaction: counts[interaction] / sampled for interaction in Interaction}
