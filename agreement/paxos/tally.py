"""Counts the durable votes in one configuration, to find out which slots are decided.

Source: Lamport, "Paxos Made Simple" (2001), section 2.3: "each acceptor, whenever it accepts a proposal, [may] respond
        to all learners".
"""

from agreement.identifiers import NO_BALLOT, Ballot, MemberId
from agreement.paxos.quorum import QuorumRule, Run


class Tally:
    """The votes in the highest ballot seen so far.

    Votes in different ballots may be for different batches and must never be added up. Dropping the votes of an older
    ballot loses nothing, because phase 1 of the newer ballot finds whatever the older one decided.
    """

    def __init__(self) -> None:
        self.ballot = NO_BALLOT
        self.runs: dict[MemberId, Run] = {}
        self._announced = -1

    def _turn_to(self, ballot: Ballot) -> bool:
        if ballot > self.ballot:
            self.ballot = ballot
            self.runs = {}
            self._announced = -1
        return ballot == self.ballot

    def record_votes(self, member: MemberId, ballot: Ballot, first: int, through: int) -> bool:
        """Record that `member` has voted for `first … through` in `ballot`. Return whether that is new information."""
        if not self._turn_to(ballot):
            return False
        known = self.runs.get(member)
        if known is not None and (through, -first) <= (known.through, -known.first):
            return False
        self.runs[member] = Run(first, through)
        return True

    def record_decided(self, ballot: Ballot, through: int) -> None:
        """Record that the leader of `ballot` has announced all slots up to `through` as decided."""
        if self._turn_to(ballot) and through > self._announced:
            self._announced = through

    def decided_through(self, rule: QuorumRule, after: int) -> int:
        """Return the highest slot of the decided prefix, given that all slots up to `after` are decided."""
        return max(self._announced, rule.reached_through(self.runs, after))

    def voted_through(self, member: MemberId) -> int:
        """Return the highest slot that `member` is known to have voted for in this ballot, or -1."""
        run = self.runs.get(member)
        return -1 if run is None else run.through
