"""Rounds, in which the cell activates more domains because a vote cannot be decided.

A `Stalled` entry opens a round for one sequence number. An entry that leaves fewer than `T` domains active opens a
round for all of them (`sequence` 0). Opening a round closes the previous one.

The rules here compare only log positions. Whether an activated domain is going to answer cannot be derived from the
agreed log, so it must not decide whether another round may open.

Source: SPARE §4.4.2, §4.4.3; docs/internals/rules.md, L2: log positions decide which stall opens a round.
"""

from dataclasses import astuple, dataclass

from replica_manager.core.cell.entries import Stalled


@dataclass(slots=True)
class Round:
    """One call for offers of passive domains."""

    number: int
    count: int
    """How many domains to activate."""
    opened_at: int
    """Position of the entry that opened it."""
    sequence: int = 0
    """The stalled sequence number; 0 if the round is for all of them."""
    accepted: int = 0

    @property
    def is_complete(self) -> bool:
        """Whether the requested number of domains has been activated."""
        return self.accepted >= self.count


class Rounds:
    """The current round, and the history that decides whether another one may open."""

    def __init__(self) -> None:
        self.current: Round | None = None
        self.opened_count = 0
        self._opened_at: dict[int, int] = {}
        """Stalled sequence number → position at which its latest round was opened."""
        self._accepted_at: dict[int, int] = {}
        """Stalled sequence number → position of the latest offer accepted for it."""

    def is_obsolete(self, stalled: Stalled) -> bool:
        """Whether something that may end the stall has happened since the proposer reported it.

        That is either a round for the same sequence number, or an accepted offer for it or a lower one. A domain
        activated for a lower sequence number will vote on this one too.
        """
        if self._opened_at.get(stalled.sequence, 0) > stalled.seen:
            return True
        return any(
            position > stalled.seen for sequence, position in self._accepted_at.items() if sequence <= stalled.sequence
        )

    def open(self, sequence: int, count: int, position: int) -> Round:
        """Open a round, which closes the previous one."""
        self.opened_count += 1
        self.current = Round(self.opened_count, count, position, sequence)
        self._opened_at[sequence] = position
        return self.current

    def maybe_accept(self, round_number: int, position: int) -> bool:
        """Accept an offer if it is for the current round and that round still needs domains."""
        current = self.current
        if current is None or current.number != round_number or current.is_complete:
            return False
        current.accepted += 1
        self._accepted_at[current.sequence] = position
        return True

    def drop_through(self, stable_all: int) -> None:
        """Forget the rounds for sequence numbers that are stable on every live server."""
        current = self.current
        if current is not None and 0 < current.sequence <= stable_all:
            self.current = None
        for positions in (self._opened_at, self._accepted_at):
            for sequence in [sequence for sequence in positions if 0 < sequence <= stable_all]:
                del positions[sequence]

    def rows(self) -> list[object]:
        """Return the content in a canonical order."""
        current = None if self.current is None else list(astuple(self.current))
        return [current, self.opened_count, sorted(self._opened_at.items()), sorted(self._accepted_at.items())]

    @classmethod
    def of_rows(cls, rows: list[object]) -> Rounds:
        """Decode the result of `rows`."""
        current, opened_count, opened_at, accepted_at = rows
        rounds = cls()
        assert isinstance(opened_count, int)
        assert isinstance(opened_at, list)
        assert isinstance(accepted_at, list)
        rounds.opened_count = opened_count
        rounds.current = Round(*current) if isinstance(current, list) else None
        rounds._opened_at = dict(opened_at)
        rounds._accepted_at = dict(accepted_at)
        return rounds
