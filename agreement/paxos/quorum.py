"""The quorum rule of a configuration.

Source: Lamport, "Paxos Made Simple" (2001), section 2.2 ("any two majorities have at least one acceptor in common").
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from agreement.identifiers import MemberId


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

    The one exception needs the operator's consent; see `election.Electing._maybe_go_on_without_majority`. Quorums of
    different configurations need not intersect, because each configuration has its own log.
    """

    members: frozenset[MemberId]
    needed: int

    def without(self, excused: Iterable[MemberId]) -> "QuorumRule":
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
