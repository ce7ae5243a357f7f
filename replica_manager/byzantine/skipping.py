"""Skips an operation that stops the domains of a quorum. Any client may send one, so it must not stop the cell.

A skip cannot be ordered through the log, because the window fills while execution waits. Instead, a server whose domain
keeps stopping tells the others. It skips when a quorum is stuck at the same operation, or when `f + 1` servers have
skipped it. A server without state counts as stuck once `f + 1` others are.

Faulty servers alone can therefore skip nothing, and neither can a skip reach only some of the servers of a
deterministic service. If the operation stops only some correct domains, the others differ from then on, and are
replaced as after any other nondeterministic request.

A replay can stop every domain too, for example on full disks after a power cut, and its operations may have been
answered. A skip therefore needs the operator's consent, unless `f + 1` servers know that they never had a result.
"""

import math

from agreement.storage import DeleteRange, Put
from replica_manager.byzantine.context import Context, Scan
from replica_manager.byzantine.feed import Feed
from replica_manager.byzantine.messages import Stuck

PREFIX, PREFIX_END = b"core/k", b"core/l"
RETRY_FACTOR = 4
"""A held operation is tried again after this many election timeouts, and after twice as many the next time."""
RETRY_DOUBLINGS_MAX = 6


class Skipping:
    """Decides what happens to the operation that the serving domain's feed holds back."""

    def __init__(self, context: Context, scan: Scan) -> None:
        self._context, self._skipped = context, context.journal.skipped
        self._skipped.update(int.from_bytes(key[len(PREFIX) :]) for key, _ in scan(PREFIX, PREFIX_END))
        self.claims: dict[int, tuple[Stuck, int]] = {}
        """Each peer's last message, and when it came."""
        self.held_ms: int | None = None
        """Since when the operation is held."""
        self._allowed = self._skipping = 0

    def on_stuck(self, sender: int, stuck: Stuck) -> None:
        """Note a peer's claim, and tell the peer if this server has skipped the operation."""
        self.claims[sender] = (stuck, self._context.now_ms)
        if not stuck.is_skipped and stuck.sequence in self._skipped:
            self._context.send([sender], Stuck(stuck.sequence, is_skipped=True))

    def resolve(self, feed: Feed, sequence: int, *, skip: bool) -> str:
        """See `ByzantineCore.resolve`."""
        if not feed.deaths or feed.deadly != sequence:
            return f"operation {sequence} does not stop the domain of server {self._context.own}"
        if skip:
            self._allowed = sequence
        else:
            feed.is_held, self.held_ms = False, None
        return ""

    def on_heartbeat(self, feed: Feed, executed: int) -> None:
        """Report, skip or retry the held operation. `executed` is the last sequence number with a result."""
        context, journal, sequence = self._context, self._context.journal, feed.deadly
        if obsolete := {one for one in self._skipped if one <= journal.base.sequence}:
            self._skipped -= obsolete
            context.write(DeleteRange(PREFIX, PREFIX + (max(obsolete) + 1).to_bytes(8)))
        if not feed.is_held or sequence <= journal.base.sequence:
            self.held_ms = None
            self._second(math.inf if feed.has_state else executed)
            return
        if self.held_ms is None:
            self.held_ms = context.now_ms
            context.report("request_held", sequence=sequence, domains=[feed.domain])
        entry = journal.entry_of(sequence)
        is_unanswered = sequence > executed and entry.slot > max(context.agreement.stable_slot, context.restart_slot)
        if entry.updates is None and sequence != self._skipping:
            context.send(context.agreement.peers, own := Stuck(sequence, is_unanswered=is_unanswered))
            if self._may_skip(own):
                self._skipping = sequence
                context.write(Put(PREFIX + sequence.to_bytes(8), b""), lambda: self._skip(feed, sequence))
                return
        pause_ms = RETRY_FACTOR * context.election_ms << min(feed.deaths - 2, RETRY_DOUBLINGS_MAX)
        if context.now_ms - self.held_ms >= pause_ms and sequence != self._skipping:
            feed.is_held, self.held_ms = False, None

    def _second(self, executed: float) -> None:
        """Join `f + 1` servers that are stuck above `executed`, or tell all that an operation was skipped here.

        The quorum may need a server that gets no state until the others skip. That server must hear of every claim.
        """
        agreement = self._context.agreement
        for sequence in sorted({stuck.sequence for stuck, _ in self.claims.values() if not stuck.is_skipped}):
            claims = self._claims_on(sequence)
            if sequence in self._skipped and not all(one.is_skipped for one in claims.values()):
                self._context.send(agreement.peers, Stuck(sequence, is_skipped=True))
            elif sequence > executed and agreement.membership.is_weak_certificate(claims):
                self._context.send(agreement.peers, Stuck(sequence))

    def _claims_on(self, sequence: int) -> dict[int, Stuck]:
        context = self._context
        return {
            server: stuck
            for server, (stuck, heard_ms) in self.claims.items()
            if stuck.sequence == sequence and context.now_ms - heard_ms <= context.election_ms
        }

    def _may_skip(self, own: Stuck) -> bool:
        context, membership = self._context, self._context.agreement.membership
        claims = self._claims_on(own.sequence) | {context.own: own}
        if membership.is_weak_certificate([server for server, one in claims.items() if one.is_skipped]):
            return True
        # A faulty server may have helped only one peer to skip. That peer must go on counting for the others.
        sure = [server for server, one in claims.items() if one.is_unanswered or one.is_skipped]
        is_automatic = context.settings.skips_automatically and membership.is_weak_certificate(sure)
        is_allowed = is_automatic or own.sequence == self._allowed
        return is_allowed and membership.is_quorum(claims)

    def _skip(self, feed: Feed, sequence: int) -> None:
        self._skipped.add(sequence)
        feed.is_held, self.held_ms, self._skipping = False, None, 0
        self._context.report("request_skipped", sequence=sequence)
