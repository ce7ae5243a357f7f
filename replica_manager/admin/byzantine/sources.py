"""Chooses the server from which an export reads next. Pure.

A faulty server can send correct parts slowly. In each round, every source therefore gets one turn, and then always the
one whose last turn was the fastest.
"""

import math
from collections.abc import Sequence

ROUND_TURNS = 60
"""After this many turns, all sources are measured again."""


class Sources:
    """The servers that may have a snapshot, in the order of preference."""

    def __init__(self, servers: Sequence[int]) -> None:
        self._servers, self._turn = servers, 0
        self._rates: dict[int, float] = {}
        self._failed_at: dict[int, int] = {}

    def choose(self, part_count: int) -> int | None:
        """Return the source of the next turn, given the parts so far; None if all have failed at this part."""
        if self._turn % ROUND_TURNS == 0:
            self._rates = dict.fromkeys(self._servers, math.inf)
        self._turn += 1
        # A source that has failed may only have been late, so it counts again once another part has arrived.
        usable = [one for one in self._servers if self._failed_at.get(one) != part_count]
        return max(usable, key=self._rates.__getitem__, default=None)

    def note_rate(self, server: int, bytes_per_s: float) -> None:
        """Note how fast a source was in its turn."""
        self._rates[server] = bytes_per_s

    def note_failure(self, server: int, part_count: int) -> None:
        """Note that a source has not supplied the part after `part_count` others."""
        self._rates[server], self._failed_at[server] = 0.0, part_count
