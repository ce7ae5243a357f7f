"""Invariants of one Paxos server that are too costly to assert in production.

The ids are those of docs/internals/rules.md.
"""

from agreement.paxos.context import Role
from agreement.paxos.node import Node
from agreement.paxos.records import PREFIX, PREFIX_END, read_storage
from tests.simulation.fake_storage import FakeStableStorage


def check_invariants(node: Node, storage: FakeStableStorage) -> None:
    """Check a server just after its output has been written."""
    context, name = node._context, node.identity
    acceptor, stored = context.acceptor, read_storage(storage.scan(PREFIX, PREFIX_END)).of(context.number)
    assert (context.campaign is not None) == (context.role is Role.CANDIDATE), f"{name}: only a candidate campaigns"
    assert (context.proposer is not None) == (context.role is Role.LEADER), f"{name}: only a leader proposes"
    ballots = [record.ballot for record in stored.slots.values() if record.ballot is not None]
    assert max([stored.promised, *ballots]) == acceptor.promised, f"A4: {name} would restart with another promise"
    for slot, vote in acceptor.votes.items():
        record = stored.slots.get(slot)
        assert slot > context.log.decided, f"A1: {name} keeps a vote for the decided slot {slot}"
        assert vote.ballot <= acceptor.promised, f"A1: {name} has voted above its promise in slot {slot}"
        assert record is not None, f"A4: {name} has not stored its vote for slot {slot}"
        assert (record.ballot, record.batch) == (vote.ballot, vote.raw), f"A4: {name} has stored another vote: {slot}"
