"""The quorum rule of a configuration, and the tally of durable votes that shows which slots are decided.

Source: Lamport, "Paxos Made Simple" (2001), sections 2.2 ("any two majorities have at least one acceptor in common")
        and 2.3 ("each acceptor, whenever it accepts a proposal, [may] respond to all learners").
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from agreement.identifiers import NO_BALLOT, Ballot, MemberId


class QuorumOutcome(Enum):
    """Whether a quorum has agreed, may still agree, or can no longer agree."""

    PENDING = "pending"
    REACHED = "reached"
    IMPOSSIBLE = "impossible"


class Run(NamedTuple):
    """The consecutive slots `first … through` that one member has voted for in one ballot."""

    first: int
    through: int


@dataclass(frozen=True, slots=True)
class QuorumRule:
    """Any `needed` of `members` form a quorum.

    Safety: any two quorums of the same configuration share a member.

    - With witnesses, `needed = f_c + 1` of `2·f_c + 1` members is a majority.
    - Without witnesses, a quorum is all servers. `without` excludes only servers that have stopped permanently, so any
      two quorums still share every running server.

    The one exception needs the operator's consent; see `election.Election._maybe_go_on_without_majority`. Quorums of
    different configurations need not intersect, because each configuration has its own log.
    """

    members: frozenset[MemberId]
    needed: int

    def without(self, excused: Iterable[MemberId]) -> QuorumRule:
        """Return the rule that needs all members but `excused`: fenced servers, or lost servers and all witnesses."""
        remaining = self.members - frozenset(excused)
        assert remaining, "a rule needs at least one member"
        return QuorumRule(remaining, len(remaining))

    def outcome(self, agreeing: Collection[MemberId], refusing: Collection[MemberId] = ()) -> QuorumOutcome:
        """Return whether the `agreeing` members are a quorum, or can still become one despite the `refusing` ones."""
        yes = len(self.members.intersection(agreeing))
        if yes >= self.needed:
            return QuorumOutcome.REACHED
        no = len(self.members.intersection(refusing))
        return QuorumOutcome.IMPOSSIBLE if len(self.members) - no < self.needed else QuorumOutcome.PENDING

    def reached_through(self, runs: Mapping[MemberId, Run], after: int) -> int:
        """Return the highest slot `n` such that a quorum has voted for all of `after + 1 … n`, or `after` if none."""
        throughs = [run.through for member, run in runs.items() if run.first <= after + 1 and member in self.members]
        if len(throughs) < self.needed:
            return after
        throughs.sort(reverse=True)
        return max(after, throughs[self.needed - 1])


class Tally:
    """The votes in the highest ballot seen so far.

    Votes in different ballots may be for different batches and must never be added up. Dropping the votes of an older
    ballot loses nothing, because phase 1 of the newer ballot finds whatever the older one decided.
    """

    def __init__(self) -> None:
        self.ballot = NO_BALLOT
        self.runs: dict[MemberId, Run] = {}
        self._announced = -1

    def _switch_to(self, ballot: Ballot) -> bool:
        if ballot > self.ballot:
            self.ballot = ballot
            self.runs = {}
            self._announced = -1
        return ballot == self.ballot

    def record_votes(self, member: MemberId, ballot: Ballot, first: int, through: int) -> bool:
        """Record that `member` has voted for `first … through` in `ballot`. Return whether that is new information."""
        if not self._switch_to(ballot):
            return False
        known = self.runs.get(member)
        # A run is new if it ends later, or if it ends at the same slot and starts earlier.
        if known is not None and (through, -first) <= (known.through, -known.first):
            return False
        self.runs[member] = Run(first, through)
        return True

    def record_decided(self, ballot: Ballot, through: int) -> None:
        """Record that the leader of `ballot` has announced all slots up to `through` as decided."""
        if self._switch_to(ballot) and through > self._announced:
            self._announced = through

    def decided_through(self, rule: QuorumRule, after: int) -> int:
        """Return the highest slot of the decided prefix, given that all slots up to `after` are decided."""
        return max(self._announced, rule.reached_through(self.runs, after))

    def voted_through(self, member: MemberId) -> int:
        """Return the highest slot that `member` is known to have voted for in this ballot, or -1."""
        run = self.runs.get(member)
        return -1 if run is None else run.through
