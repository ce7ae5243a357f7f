"""Compares this server's results with those of the others, at every checkpoint.

The outcome digest chains the digests of the results of all slots since the previous checkpoint. If `f + 1` servers
report another one, and they outrank the servers that agree with this one, the local domain is replaced.

Being contradicted stops neither replies nor checkpoints. If the domain is bad, the server is faulty, and clients
outvote it. But a nondeterministic request makes correct servers differ too, and any client may send one. If servers
stopped for that, a client could stop the cell. Two equally large groups are ranked by their digests, so that only one
of them gives up its state.
"""

from collections import Counter
from hashlib import sha256

from agreement.pbft.messages import Checkpoint
from replica_manager.byzantine.context import Context
from replica_manager.byzantine.feed import Feed
from replica_manager.byzantine.journal import Entry

KEPT_MAX = 64
"""The checkpoints per server that wait to be compared."""


class Outcomes:
    """The outcome digests of all servers."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._chain: bytes | None = b""
        """None if a result since the last checkpoint is unknown."""
        self._own: dict[int, tuple[bytes, int]] = {}
        """By slot: the digest, and when it was complete."""
        self.claims: dict[int, dict[int, bytes]] = {}
        """By peer and slot."""
        self.contradictions = 0

    def restart(self) -> None:
        """Continue after a checkpoint."""
        self._chain = b""

    def forget(self) -> None:
        """Forget the results of a domain that has been replaced."""
        self._chain = None
        self._own.clear()

    def add(self, entry: Entry, digest: bytes) -> bytes:
        """Add the next slot's digest, which is empty if unknown. Return the outcome digest, if one is complete."""
        self._chain = sha256(self._chain + digest).digest() if digest and self._chain is not None else None
        if not entry.delivery.is_checkpoint:
            return b""
        outcome, self._chain = self._chain, b""
        if outcome:
            self._own[entry.slot] = (outcome, self._context.now_ms)
            if len(self._own) > KEPT_MAX:
                del self._own[next(iter(self._own))]
        return outcome or b""

    def on_checkpoint(self, sender: int, vote: Checkpoint) -> None:
        """Note a peer's digest."""
        claims = self.claims.setdefault(sender, {})
        claims[vote.slot] = vote.outcome
        if len(claims) > KEPT_MAX:
            del claims[next(iter(claims))]

    def on_heartbeat(self, feed: Feed) -> None:
        """Judge the serving domain."""
        self._own = {slot: own for slot, own in self._own.items() if not self._judge(feed, slot, *own)}

    def _judge(self, feed: Feed, slot: int, own: bytes, since_ms: int) -> bool:
        """Return whether the comparison at a checkpoint is over."""
        context, weak_count = self._context, self._context.agreement.membership.weak_count
        claims = {server: claims[slot] for server, claims in self.claims.items() if slot in claims}
        counts = Counter(filter(None, [own, *claims.values()]))
        best = max(counts, key=lambda digest: (counts[digest], digest))
        is_complete = len(claims) == len(context.agreement.peers)
        if best != own and counts[best] >= weak_count:
            if not is_complete and context.now_ms - since_ms < context.election_ms:
                return False
            self.contradictions += 1
            servers = sorted(server for server, digest in claims.items() if digest == best)
            context.report("results_contradicted", domain=feed.domain, slot=slot, servers=servers)
            feed.suspicion = f"other servers contradict its results up to slot {slot}"
            return True
        if is_complete and counts[best] < weak_count < counts.total():
            context.report("results_diverged", slot=slot)
        return is_complete or 2 * counts[own] > len(context.agreement.peers) + 1
