"""Mistakes that others have made, planted to see whether the checkers find them.

Each class is the correct code but for the one rule that it leaves out.
"""

from functools import cached_property

from agreement.changes import Batch
from agreement.identifiers import Ballot, Identity
from agreement.paxos.configuration import Configuration, Seat
from agreement.paxos.context import Role
from agreement.paxos.election import Election
from agreement.paxos.learner import Departure
from agreement.paxos.node import Node
from agreement.paxos.proposer import Campaign
from agreement.paxos.quorum import QuorumRule
from agreement.paxos.routing import Router
from agreement.paxos.startup import Start
from agreement.paxos.witness import Witness
from tests.simulation.agreement.cluster import Cluster


class ForgetfulWitness(Witness):
    """Drops a configuration as it should, but does not remember that it has ended."""

    def has_ended(self, number: int) -> bool:
        """Answer in every configuration, from whatever records are left."""
        return False


class ClusterWithForgetfulWitness(Cluster):
    """A cell whose witnesses forget that a configuration has ended."""

    witness_type = ForgetfulWitness


class ClusterWithOldIdentities(Cluster):
    """A cell in which a member that has lost its disk answers under its old identity."""

    keeps_identity_without_memory = True


class ShrunkenConfiguration(Configuration, frozen=True):
    """Needs fewer votes after a server has left, but lets all witnesses vote, so two quorums can be disjoint."""

    def voting_witnesses(self) -> tuple[Seat, ...]:
        """Return all witnesses."""
        return self.witnesses

    @cached_property
    def rule(self) -> QuorumRule:
        """The usual rule, without the assertion that would stop the server before the cell splits."""
        return QuorumRule(frozenset(self.incarnations), len(self.servers))


class NodeOfShrunkenConfiguration(Node):
    """A server that uses `ShrunkenConfiguration`."""

    configuration_type = ShrunkenConfiguration


class ClusterOfShrunkenConfigurations(Cluster):
    """A cell whose quorums can be disjoint after a server has left."""

    node_type = NodeOfShrunkenConfiguration
    configuration_type = ShrunkenConfiguration


class BallotKeepingElection(Election):
    """Goes on proposing in the next configuration with the ballot of the former one, without phase 1."""

    def enter_configuration(self, led_before: bool) -> None:
        """Lead at once."""
        ballot = self._context.ballot
        super().enter_configuration(led_before=False)
        if led_before and self._context.is_member and ballot is not None:
            self._lead_without_phase_1(ballot)

    def _lead_without_phase_1(self, ballot: Ballot) -> None:
        context = self._context
        if not context.acceptor.can_vote(ballot):
            return
        context.role = Role.LEADER
        self._leadership.begin(Campaign(ballot, context.log.decided + 1, context.now_ms))
        self._set_leader(ballot)


class BallotKeepingRouter(Router):
    """A router that uses `BallotKeepingElection`."""

    electing_type = BallotKeepingElection


class BallotKeepingNode(Node):
    """A server that uses `BallotKeepingRouter`."""

    router_type = BallotKeepingRouter


class ClusterWithKeptBallots(Cluster):
    """A leader that keeps its ballot across configurations."""

    node_type = BallotKeepingNode


class ClusterWithLyingDisks(Cluster):
    """Disks that say a write is durable before it is."""

    do_disks_lie = True


class ClusterOfBelievedCopies(Cluster):
    """A cell in which a member that was restored from an older copy votes under its old identity."""

    believes_older_copies = True


class HastyDeparture(Departure):
    """Delivers its own departure as soon as it has counted the votes."""

    def maybe_hold(self, ballot: Ballot, slot: int, raw: bytes, batch: Batch) -> bool:
        """Hold nothing."""
        return False


class ClusterWithHastyDepartures(Cluster):
    """Servers that leave before another knows it. This stalls the cell, but does not split it."""

    def _start(self, identity: Identity, start: Start, vouched: tuple[int, ...] = ()) -> None:
        super()._start(identity, start, vouched)
        node = self.processes[identity.member].node
        if isinstance(node, Node):
            node._router._learner.leaving.__class__ = HastyDeparture


PLANTED: dict[str, type[Cluster]] = {
    "forgetful-witness": ClusterWithForgetfulWitness,
    "old-identity": ClusterWithOldIdentities,
    "shrunken-quorum": ClusterOfShrunkenConfigurations,
    "kept-ballot": ClusterWithKeptBallots,
    "lying-disk": ClusterWithLyingDisks,
    "older-copy": ClusterOfBelievedCopies,
}
