"""Whose vote is not late: an active domain of a blocking service executes nothing while it gives its state.

In a resilient recovery all active domains halt at the same position.  Without a rest of their stall clocks

1. the fastest one is through first and votes on the next request,
2. the others are taken for silent, and sleepers step in, which cannot give their states then,
3. the recovery is aborted, and the next one too.

The rest ends with the last part, or when others have shown that a state does not take so long: the `T`-th one that is
whole comes from a correct domain at the latest, and as long again as it took is enough for everybody.  So a faulty
domain holds clients up no longer than a correct one does.

Source: design "Resilient" ("whose stall clocks rest meanwhile").
"""

from collections.abc import Collection

from replica_manager.core.cell.state_points import StatePoint
from replica_manager.protocol.identifiers import DomainId

TIMEOUT_FACTOR = 2
"""A domain may take this many times as long for its state as `T` others."""


class StateRest:
    """Who still gives its state at the open point, and how long others wait for its votes."""

    def __init__(self, limit_ms: int) -> None:
        """Nobody gives its state; nobody rests longer than `limit_ms`."""
        self._limit_ms = limit_ms
        self.is_blocking = False
        """Whether the service executes nothing while it gives its state, as domains of this server say."""
        self._point = 0
        self._giving: set[DomainId] = set()
        self._missing_count = 0
        """States that are still to come until `T` are whole."""
        self._began_ms = self._until_ms = 0
        self._rested_ms = 0

    def begin(self, point: StatePoint, threshold: int, now_ms: int) -> None:
        """Domains halt at `point`, and give their states."""
        self._point, self._giving = point.point, set(point.donors)
        self._missing_count = threshold
        self._began_ms, self._until_ms = now_ms, now_ms + self._limit_ms

    def on_snapshot_complete(self, domain: DomainId, point: int, now_ms: int) -> None:
        """A domain, of whichever server, has given its whole state."""
        if point != self._point or domain not in self._giving:
            return
        self._giving.remove(domain)
        self._missing_count -= 1
        if self._missing_count == 0:
            enough_ms = self._began_ms + TIMEOUT_FACTOR * (now_ms - self._began_ms)
            self._until_ms = min(self._until_ms, enough_ms)

    def end(self, point: int) -> None:
        """Nobody needs the states at `point` any more."""
        if point == self._point:
            self._giving.clear()

    def is_resting(self, sequence: int, awaited: Collection[DomainId], now_ms: int) -> bool:
        """Whether all who have yet to vote on `sequence` are kept from it by their states."""
        rests = (
            self.is_blocking
            and self._point <= sequence
            and now_ms < self._until_ms
            and bool(awaited)
            and self._giving.issuperset(awaited)
        )
        if rests:
            self._rested_ms = now_ms
        return rests

    def lag_of(self, lag_ms: int, now_ms: int) -> int:
        """Return how much of a vote's lag behind the first one the domain itself is to blame for."""
        return min(lag_ms, now_ms - self._rested_ms)

    # Alias for release 0.1.0.
    on_given = on_snapshot_complete
