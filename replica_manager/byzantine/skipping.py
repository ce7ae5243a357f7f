"""Skips an operation that stops the domains of all servers, without ever taking back an answer.

A client believes `f + 1` equal replies, and `f` of them may come from faulty servers. The result of a single correct
server can therefore be an answer, and the others cannot tell whether a silent server has one. So a quorum does not
suffice for a skip: every server must consent.

A skip cannot be ordered through the log, because the window fills while execution waits. It takes three steps instead:

1. A server whose domain keeps stopping tells the others, and says whether it knows that it has never had a result. A
   server that cannot try the operation joins `f + 1` such claims. A claim binds nobody, and the operation is retried.
2. A server that has this claim from every server promises, on disk, never to execute the operation. Without this step,
   a retry could succeed and be answered while an earlier claim is still on its way.
3. A server skips the operation when every server has promised, or when `f + 1` servers have skipped it.

The first correct server that skips thus has the promise of every correct one. None of them has executed the operation
or ever will, so no reply, update or snapshot that `f + 1` servers vouch for contains its effect. A server that has
promised in vain gets past the operation by a state transfer.

If a server is silent, or has restarted since it delivered the operation, only the operator can have it skipped, by
accepting the loss of any answer that a client may have. That needs no promises. Any other order to skip only lets the
servers promise.

See `docs/internals/rules.md`, B1. The model `tests/models/byzantine_skip.pml` checks this rule.
"""

from collections.abc import Callable

from agreement.storage import DeleteRange, Put
from replica_manager.byzantine.context import Context, Scan
from replica_manager.byzantine.feed import DEATHS_MAX, Feed
from replica_manager.byzantine.messages import Stuck

SKIPPED, PROMISED = b"core/k", b"core/p"
"""The prefixes of the records. The sequence number follows."""
RETRY_FACTOR = 4
"""A held operation is tried again after this many election timeouts, and after twice as many the next time."""
RETRY_DOUBLINGS_MAX = 6
CLAIMS_MAX = 8
"""What is kept of each peer's messages. A correct one speaks of few operations at a time."""


class Skipping:
    """Decides what happens to the operation that the serving domain's feed holds back."""

    def __init__(self, context: Context, scan: Scan) -> None:
        self._context, self._skipped, self._barred = context, context.journal.skipped, context.journal.barred
        for prefix, sequences in ((SKIPPED, self._skipped), (PROMISED, self._barred)):
            sequences.update(int.from_bytes(key[len(prefix) :]) for key, _ in scan(prefix, prefix + b"\xff"))
        self._promised = set(self._barred)
        """The barred operations whose record is durable."""
        self._restart_floor = context.replica.floor_slot
        """An earlier process may have answered the slots up to this one, even with other settings (E4)."""
        self.claims: dict[int, dict[Stuck, int]] = {}
        """Each peer's last messages, and when they came."""
        self.held_ms: int | None = None
        """Since when the operation is held."""
        self._down_ms = 0
        """How long the domain has taken to start again since then."""
        self._allowed = self._forced = 0
        """The operation that the operator lets this server promise, and the one that is skipped without promises."""
        self._skipping = 0
        """The operation whose skip is being written."""

    def on_stuck(self, sender: int, stuck: Stuck) -> None:
        """Note a peer's message. If it is a claim, answer with this server's skip or promise."""
        claims, sequence = self.claims.setdefault(sender, {}), stuck.sequence
        claims.pop(stuck, None)
        claims[stuck] = self._context.now_ms
        if len(claims) > CLAIMS_MAX:
            del claims[next(iter(claims))]
        if not stuck.is_skipped and (sequence in self._skipped or sequence in self._promised):
            self._context.send([sender], Stuck(sequence, True, is_unanswered=sequence not in self._skipped))

    def resolve(self, feed: Feed, sequence: int, *, skip: bool, accepts_loss: bool = False) -> str:
        """See `ByzantineCore.resolve`. A server that has only joined the others' claims must promise too."""
        has_joined = skip and not accepts_loss and self._may_join(sequence)
        if not has_joined and (not feed.deaths or feed.deadly != sequence):
            return f"operation {sequence} does not stop the domain of server {self._context.own}"
        if skip and sequence <= self._context.agreement.history.ledger.copied_sequence:
            return "an update of the primary cannot be skipped; check that both cells run the same image"
        if skip and accepts_loss:
            self._forced = sequence
        elif skip:
            self._allowed = sequence
        elif sequence in self._barred:
            return f"server {self._context.own} has promised never to execute operation {sequence}; use --skip"
        else:
            feed.is_held, self.held_ms = False, None
        return ""

    def may_have_forgotten(self, slot: int) -> bool:
        """Return whether an earlier process of this server may have answered an operation in `slot`."""
        return slot <= self._restart_floor

    def on_heartbeat(self, feed: Feed, executed: int) -> None:
        """Report, skip or retry the held operation. `executed` is the last sequence number with a result."""
        context, journal, sequence = self._context, self._context.journal, feed.deadly
        self._forget_through(journal.base.sequence)
        for known in sorted(self._skipped & self._mentioned):
            if self._claimants(known, lambda stuck: not stuck.is_skipped):  # A server without state must hear of both.
                context.send(context.agreement.peers, Stuck(known, is_skipped=True))
        if not feed.is_held or sequence <= journal.base.sequence:
            self.held_ms = None
            self._join_claims(feed, executed)
            return
        if self.held_ms is None:
            self.held_ms, self._down_ms = context.now_ms, 0
            context.report("request_held", sequence=sequence, domains=[feed.domain])
        if not feed.is_linked:
            self._down_ms = context.now_ms - self.held_ms
        if sequence == self._skipping:
            return
        if journal.entry_of(sequence).updates is None:
            self._claim(sequence, feed, executed)
            if self._may_skip(sequence):
                self._skipping = sequence
                context.write(Put(SKIPPED + sequence.to_bytes(8), b""), lambda: self._skip(feed, sequence))
                return
        if feed.is_linked and sequence not in self._barred and context.now_ms - self.held_ms >= self._pause_ms(feed):
            feed.is_held, self.held_ms = False, None

    def _forget_through(self, last: int) -> None:
        for prefix, sequences in ((SKIPPED, self._skipped), (PROMISED, self._barred)):
            if obsolete := {sequence for sequence in sequences if sequence <= last}:
                sequences -= obsolete
                self._context.write(DeleteRange(prefix, prefix + (max(obsolete) + 1).to_bytes(8)))
        self._promised &= self._barred

    def _pause_ms(self, feed: Feed) -> int:
        """Return how long the operation stays held.

        From a retry until its domain runs again, a server cannot claim that it has no result, and a skip needs that
        claim from all servers at once. If a quorum is stuck, the pause therefore outlasts a retry of each server.
        """
        context = self._context
        pause_ms = RETRY_FACTOR * context.election_ms << min(feed.deaths - DEATHS_MAX, RETRY_DOUBLINGS_MAX)
        if context.agreement.membership.is_quorum(self._claimants(feed.deadly) | {context.own}):
            pause_ms += (len(context.agreement.peers) + 1) * self._down_ms
            if feed.has_hung:
                pause_ms += DEATHS_MAX * context.settings.execution_limit_ms
        return pause_ms

    # -- claims and promises ---------------------------------------------------------------------------------------

    @property
    def _mentioned(self) -> set[int]:
        return {stuck.sequence for claims in self.claims.values() for stuck in claims}

    def _claimants(self, sequence: int, says: Callable[[Stuck], bool] = lambda _: True) -> set[int]:
        """Return the peers that have recently sent such a message about an operation."""
        since_ms = self._context.now_ms - self._context.election_ms
        return {
            server
            for server, claims in self.claims.items()
            if any(one.sequence == sequence and heard_ms >= since_ms and says(one) for one, heard_ms in claims.items())
        }

    def _join_claims(self, feed: Feed, executed: int) -> None:
        """Join `f + 1` servers that are stuck at an operation which this server cannot try.

        It may have no state until the others skip, or it may be passive, and not have the operation.
        """
        context = self._context
        for sequence in sorted(self._mentioned):
            is_unable = sequence > (context.journal.end.sequence if feed.has_state else executed)
            if is_unable and self._may_join(sequence):
                self._claim(sequence, feed, executed)

    def _may_join(self, sequence: int) -> bool:
        stuck = self._claimants(sequence, lambda claim: not claim.is_skipped)
        decided = self._claimants(sequence, lambda claim: claim.is_skipped)
        return bool(stuck) and self._context.agreement.membership.is_weak_certificate(stuck | decided)

    def _claim(self, sequence: int, feed: Feed, executed: int) -> None:
        """Tell the peers that this server is stuck, and promise if all of them are and none has a result."""
        context, peers = self._context, self._context.agreement.peers
        is_unanswered = sequence in self._barred or self._is_unanswered(sequence, feed, executed)
        context.send(peers, Stuck(sequence, is_unanswered=is_unanswered))
        willing = self._claimants(sequence, lambda claim: claim.is_unanswered or claim.is_skipped)
        is_allowed = context.settings.skips_automatically or sequence == self._allowed
        may_promise = is_unanswered and is_allowed and willing.issuperset(peers)
        if may_promise and sequence not in self._barred:
            self._barred.add(sequence)
            context.write(Put(PROMISED + sequence.to_bytes(8), b""), lambda: self._promise(sequence))

    def _promise(self, sequence: int) -> None:
        self._promised.add(sequence)
        self._context.send(self._context.agreement.peers, Stuck(sequence, is_skipped=True, is_unanswered=True))

    def _is_unanswered(self, sequence: int, feed: Feed, executed: int) -> bool:
        """Return whether this server knows that it has never had a result, and that its domain has no effect."""
        context, agreement, journal = self._context, self._context.agreement, self._context.journal
        key = agreement.membership.server_keys.get(context.own)
        if key is None or not agreement.signatures.signer.can_sign(key):
            return False  # Its log may lack slots that it has answered.
        if sequence <= max(executed, journal.base.sequence) or feed.may_have_executed(sequence):
            return False
        if sequence > journal.end.sequence:
            return journal.end.slot >= self._restart_floor
        entry = journal.entry_of(sequence)
        return entry.updates is None and entry.slot > max(agreement.stable_slot, self._restart_floor)

    # -- skipping --------------------------------------------------------------------------------------------------

    def _may_skip(self, sequence: int) -> bool:
        """Return whether `f + 1` servers have skipped it, all have promised, or a quorum is stuck and it is forced."""
        context, agreement = self._context, self._context.agreement
        skipped = self._claimants(sequence, lambda claim: claim.is_skipped and not claim.is_unanswered)
        if agreement.membership.is_weak_certificate(skipped):
            return True
        # Below a stable checkpoint, the operation may belong to an epoch with other servers.
        is_open = context.journal.entry_of(sequence).slot > agreement.stable_slot
        promised = self._claimants(sequence, lambda claim: claim.is_skipped)
        if is_open and sequence in self._promised and promised.issuperset(agreement.peers):
            return True
        return sequence == self._forced and agreement.membership.is_quorum(self._claimants(sequence) | {context.own})

    def _skip(self, feed: Feed, sequence: int) -> None:
        self._skipped.add(sequence)
        feed.is_held, self.held_ms, self._skipping = False, None, 0
        self._context.report("request_skipped", sequence=sequence)
