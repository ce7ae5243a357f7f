"""How fast domains must give their states: as fast as a correct one, and not for ever.

What is given counts as movement, so that a large state has all the time that it needs.  But a faulty domain could give
one part now and then, and hold up a recovery, a repair or an export without end.  So when one domain has given its
whole state, others have as long again; from then on only a further whole state is movement.  That one may have lied,
and others still have more to give; but what has more to give may never end, and so has some minutes at least.  A fresh
domain that takes the agreed state in has some times as long: it is as much to be believed as its image.
"""

from replica_manager.core.transfer.filling import Filling
from replica_manager.core.transfer.state_vote import StateVote

TIMEOUT_FACTOR = 2
"""A domain may take this many times as long for its state as the first one that is whole."""
SLOWEST_FACTOR = 10
"""So many times the patience with a standstill, or the time of the first whole state, may all of it take."""
FILL_FACTOR = 10
"""Databases index what they take in: measured, twice as long as to give it."""


class TransferDeadline:
    """The giving of states at one point."""

    def __init__(self, now_ms: int, patience_ms: int, fill_factor: int | None = None) -> None:
        """Domains are asked for their states now.

        Args:
            now_ms: monotonic time.
            patience_ms: after so long a standstill something is done.
            fill_factor: the agreed state may take so many times as long to go in as to be given; None: any time.
        """
        self._began_ms = now_ms
        self._patience_ms = patience_ms
        self._gives_until_ms: int | None = None
        self._patient_until_ms: int | None = None
        self._fill_factor = fill_factor
        self._fills_until_ms: int | None = None

    def wait(self, now_ms: int) -> None:
        """Nobody can give anything yet."""
        self._began_ms = now_ms

    def progress(self, vote: StateVote, filling: Filling | None, now_ms: int) -> tuple[object, ...]:
        """Return what differs from the last time if states still come, and go into `filling`, as they should."""
        if not vote.has_whole_state:
            self._patient_until_ms = None
        elif self._patient_until_ms is None:
            self._patient_until_ms = self._began_ms + TIMEOUT_FACTOR * (now_ms - self._began_ms)
        if vote.has_any_whole and self._gives_until_ms is None:
            longest_ms = max(self._patience_ms, now_ms - self._began_ms)
            self._gives_until_ms = self._began_ms + SLOWEST_FACTOR * longest_ms
        is_patient = self._patient_until_ms is None or now_ms < self._patient_until_ms
        is_patient = is_patient and (self._gives_until_ms is None or now_ms < self._gives_until_ms)
        if vote.is_whole and self._fill_factor is not None and self._fills_until_ms is None:
            self._fills_until_ms = now_ms + self._fill_factor * (now_ms - self._began_ms)
        is_filled_in_time = self._fills_until_ms is None or now_ms < self._fills_until_ms
        # Before the vote is whole, what goes in follows the slowest one who is needed for it.
        is_moving = is_filled_in_time if vote.is_whole else is_patient
        filled = filling.moved if filling is not None and is_moving else 0
        return vote.missing, vote.part_count if is_patient else 0, filled

    # Alias for release 0.1.0.
    movement = progress
