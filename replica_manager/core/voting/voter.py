"""Collects votes, marks requests as stable, and extends the stable prefix.

A reply becomes stable in `Voter._make_stable`, which is reached in four ways:

1. The votes satisfy the stability rule: `T` equal votes and at most `f'` against. `vote_count` has the argument.
   `image_rule` adds a condition for a cell with several images.
2. A peer sends a `StableNotice`. Replica managers are trusted, so the peer has applied the same rule.
3. The cell has agreed to skip the request, which then has an empty reply and no update.
4. Two images agree on the update, but not on the reply (`ties`).

The reply is released (`on_complete`) once the value with the stable digest is also on this server. Replies may be
released out of order, but updates enter the update buffer strictly in order. The stable prefix is the sequence number
up to which they have done so.

Source: SPARE §4.3.2.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from replica_manager.core.cell.copies import copies
from replica_manager.core.cell.state import CellState, is_reviving
from replica_manager.core.cell.transitions.images import has_image_rule
from replica_manager.core.execution.evidence import Evidence
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.voting.image_rule import ImageVote
from replica_manager.core.voting.split_votes import DISPUTED_REPLY
from replica_manager.core.voting.vote_count import Diverged, Exceeded, Stable, VoteOutcome, count_votes, vote_digest
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.roles import Role

EARLY_VOTES_MAX = 100_000
"""Limit on stored votes for entries that are not delivered here yet. Further ones are dropped; peers resend them."""
UNBLAMED_MAX = 16
"""Limit on the late votes of other images that are reported per tick."""


class Contradiction(NamedTuple):
    """A domain's vote differs from the stable digest, or from its own earlier vote."""

    domain: DomainId
    sequence: int
    kind: str
    """`differs` or `equivocates`."""


class Verdict(NamedTuple):
    """The votes on a request do not yield a stable digest."""

    sequence: int
    kind: str
    """`diverged`: active domains disagree; `short`: too few can vote; `exceeded`: more than `f'` are faulty."""


class Voter:
    """Counts the votes of all domains on every open request and extends the stable prefix."""

    def __init__(
        self,
        cell: CellState,
        requests: RequestLog,
        buffer: UpdateBuffer,
        on_complete: Callable[[RequestRecord], None],
        on_finding: Callable[[Contradiction | Verdict], None],
        on_lag: Callable[[DomainId, int], None],
        on_value_missing: Callable[[RequestRecord], None],
        on_prefix: Callable[[RequestRecord], None] | None,
    ) -> None:
        """Create a voter.

        Args:
            cell: determines whose votes count, `T` and `f'`.
            requests: the records that store the votes.
            buffer: receives the updates of the stable prefix.
            on_complete: called once per request, when it is stable and its value is on this server.
            on_finding: called for contradictions, and for votes that cannot complete.
            on_lag: called with a domain that was active before the request, and its delay after the first vote (ms).
            on_value_missing: called when a request becomes stable and its value is not on this server.
            on_prefix: called once per request, in order, when the stable prefix reaches it and its value is still here.
        """
        self._cell = cell
        self._requests = requests
        self._buffer = buffer
        self._on_complete = on_complete
        self._on_finding = on_finding
        self._on_lag = on_lag
        self.on_value_missing = on_value_missing
        self._on_prefix = on_prefix
        self.now_ms = 0
        """Monotonic time of the input that is being handled; set by the caller."""
        self._early: dict[int, dict[DomainId, bytes]] = {}
        self._early_notices: dict[int, bytes] = {}
        self._early_count = 0
        self.early_votes_dropped = 0
        self._set_aside: set[DomainId] = set()
        self.evidence = Evidence()
        self.ties: set[int] = set()
        """The open requests on which one image stands against another."""
        self.unblamed: list[RequestRecord] = []
        """Requests that one image has decided alone, and on which another has differed since. `Ties` takes them."""

    @property
    def early_vote_count(self) -> int:
        """Number of votes that are waiting for the delivery of their entry."""
        return self._early_count

    def on_delivered(self, sequence: int) -> None:
        """Handle a delivered entry: count votes that arrived early, or move the prefix past a non-request entry."""
        if sequence in self._early:
            for domain, digest in self._early.pop(sequence).items():
                self._early_count -= 1
                self.record_vote(domain, sequence, digest)
        if sequence in self._early_notices:
            self.record_notice(sequence, self._early_notices.pop(sequence))
        if self._requests.get(sequence) is None:
            self.advance_prefix()

    def restart_after(self, sequence: int) -> None:
        """Drop early votes and notices up to `sequence`; those entries will never be delivered here."""
        for early in [early for early in self._early if early <= sequence]:
            self._early_count -= len(self._early.pop(early))
        for noticed in [noticed for noticed in self._early_notices if noticed <= sequence]:
            del self._early_notices[noticed]

    def set_aside(self, domains: Iterable[DomainId]) -> None:
        """Ignore all present and future votes of these domains on open requests: they executed a skipped request.

        Their later results may reflect the skipped request, although the domains are not faulty.
        """
        self._set_aside.update(domains)
        for record in self._requests.records(self._buffer.prefix + 1):
            if record.stable_digest is None:
                for domain in self._set_aside & record.votes.keys():
                    del record.votes[domain]

    def record_value(self, record: RequestRecord, digest: bytes, reply: bytes, update: bytes) -> None:
        """Store a value. The caller must have computed `digest` from it on this server."""
        record.values[digest] = (reply, update)
        if record.stable_digest == digest:
            self._complete(record)

    def record_votes(self, domain: DomainId, sequences: Sequence[int], digests: bytes) -> None:
        """Count a batch of votes from a peer."""
        width = len(digests) // (len(sequences) or 1)
        for index, sequence in enumerate(sequences):
            self.record_vote(domain, sequence, digests[width * index : width * (index + 1)])

    def record_vote(self, domain: DomainId, sequence: int, digest: bytes) -> None:
        """Count one vote. A repeated vote is ignored; a second, different one proves the domain faulty."""
        record = self._requests.get(sequence)
        if record is None:
            if sequence > self._requests.last:
                self._keep_early(domain, sequence, digest)
            return
        votes = record.votes
        if record.is_settled:
            votes[domain] = digest
            return
        if self._set_aside and domain in self._set_aside:
            return
        earlier = votes.get(domain)
        if earlier is not None:
            if earlier != digest:
                record.is_contested = True
                self._on_finding(Contradiction(domain, sequence, "equivocates"))
            return
        if votes:
            self._note_lag(domain, record)
        else:
            record.first_vote_ms = self.now_ms
        votes[domain] = digest
        if record.stable_digest is not None:
            self._maybe_contradict(record, domain, digest)
        elif (
            record.is_contested
            or record.is_frozen
            or sequence > self._requests.frozen_from
            or not self._agree(votes, digest)
        ):
            self._count(record)
        elif len(votes) >= self._cell.threshold:
            if self._cell.table.records.is_mixed or (self._cell.table.origins and self._has_twins(votes)):
                self._count(record)
            else:
                self._make_stable(record, digest, ())

    def _has_twins(self, votes: dict[DomainId, bytes]) -> bool:
        return len(set(map(self._cell.table.source_of, votes))) < len(votes)

    def _note_lag(self, domain: DomainId, record: RequestRecord) -> None:
        # A domain that was activated for this request is late because of the stall. Counting its delay would double the
        # stall timeout with every stall.
        known = self._cell.table.records.get(domain)
        if known is not None and known.role is Role.ACTIVE and known.since < record.sequence:
            self._on_lag(domain, self.now_ms - record.first_vote_ms)

    def _maybe_contradict(self, record: RequestRecord, domain: DomainId, digest: bytes) -> None:
        # A vote on a request that was skipped afterwards is no evidence of a fault.
        stable = record.stable_digest
        if stable is None or record.is_skipped or record.failure is not None:
            return
        if stable != digest:
            self._blame(record, domain, stable)
        elif record.is_contested and self._cell.table.records.is_mixed and has_image_rule(self._cell):
            for other, vote in record.votes.items():  # this vote may be the first from a second image
                if vote != stable:
                    self._blame(record, other, stable)

    def _blame(self, record: RequestRecord, domain: DomainId, stable: bytes) -> None:
        """Report a domain that has voted against the stable digest, unless only one other image speaks against it."""
        record.is_contested = True
        self.evidence.keep(record)
        if ImageVote(self._cell, record.votes).may_blame(domain, stable):
            self._on_finding(Contradiction(domain, record.sequence, "differs"))
        elif [*record.votes.values()].count(stable) >= self._cell.threshold and len(self.unblamed) < UNBLAMED_MAX:
            self.unblamed.append(record)

    def _agree(self, votes: dict[DomainId, bytes], digest: bytes) -> bool:
        """Whether all votes count and are for `digest`. This common case needs no full count: no vote is against."""
        for domain, other in votes.items():  # noqa: SIM110 - runs for every vote, and a generator is slower
            if other != digest or not self._cell.is_counted(domain):
                return False
        return True

    def _keep_early(self, domain: DomainId, sequence: int, digest: bytes) -> None:
        votes = self._early.get(sequence)
        if votes is not None and domain in votes:
            return  # the peer resent its vote
        if self._early_count >= EARLY_VOTES_MAX:
            self.early_votes_dropped += 1
            return
        self._early.setdefault(sequence, {})[domain] = digest
        self._early_count += 1

    def counted_votes(self, record: RequestRecord) -> dict[DomainId, bytes]:
        """Return the votes that count, by domain."""
        return self._cell.counted(record.votes)

    def outcome_of(self, record: RequestRecord) -> VoteOutcome:
        """Apply the stability rule to the current votes on a request, without changing anything."""
        counted = self.counted_votes(record)
        active, passive = self._silent(Role.ACTIVE, counted), self._silent(Role.PASSIVE, counted)
        if self._may_involve_images(record):
            return ImageVote(self._cell, record.votes).count(self._coming(counted), passive)
        return count_votes(counted, self._cell.threshold, self._cell.f_prime, active, passive)

    def _may_involve_images(self, record: RequestRecord) -> bool:
        """Whether the cell runs several images, or the votes differ: a retired voter may have run another image."""
        return self._cell.table.records.is_mixed or len(set(record.votes.values())) > 1

    def _coming(self, votes: dict[DomainId, bytes]) -> list[DomainId]:
        return self._cell.silent(Role.ACTIVE, votes)

    def is_open(self, record: RequestRecord) -> bool:
        """Whether a request is undecided, and may be decided now."""
        is_frozen = record.is_frozen or record.sequence > self._requests.frozen_from
        return record.stable_digest is None and not record.is_settled and not is_frozen

    def _count(self, record: RequestRecord) -> None:
        """Apply the full stability rule to a request. Make it stable, or report why its votes cannot decide it."""
        if len(set(record.votes.values())) > 1:  # includes the votes of domains that no longer count
            self.evidence.keep(record)
        if record.is_frozen or record.sequence > self._requests.frozen_from:
            return
        outcome = self.outcome_of(record)
        record.is_contested = len(set(self.counted_votes(record).values())) > 1
        match outcome:
            case Stable(digest=digest, dissenters=dissenters):
                agreeing = [domain for domain, vote in self.counted_votes(record).items() if vote == digest]
                assert len(agreeing) >= self._cell.threshold, "L10: a stable result has T counted votes"
                if dissenters:
                    images = ImageVote(self._cell, record.votes)
                    faults = images.fault_count(dissenters, agreeing)
                    assert faults <= self._cell.f_prime, "L10: at most f' votes contradict a stable result"
                    assert images.objection(agreeing) is None, "S11: one image alone decides no dispute"
                self._make_stable(record, digest, dissenters)
            case Diverged():
                # After a server has left, the votes may be equal but too few. More voters are needed in either case.
                self._on_finding(Verdict(record.sequence, "diverged" if record.is_contested else "short"))
            case Exceeded(is_tie=True):
                record.is_contested = True
                self.ties.add(record.sequence)
            case Exceeded() if not record.is_contested and self._has_server_without_domains():
                # That server will repair, or leave and so lower `T`. The fault bound is not exceeded.
                self._on_finding(Verdict(record.sequence, "short"))
            case Exceeded():
                record.is_contested = True
                self._on_finding(Verdict(record.sequence, "exceeded"))
            case _:
                pass

    def _has_server_without_domains(self) -> bool:
        cell = self._cell
        return is_reviving(cell) and not {record.server for record in copies(cell)} >= set(cell.live_servers)

    def _silent(self, role: Role, votes: dict[DomainId, bytes]) -> int:
        return len(self._cell.silent(role, votes))

    def _make_stable(self, record: RequestRecord, digest: bytes, dissenters: Sequence[DomainId]) -> None:
        """Mark a request as stable, report the domains that voted otherwise, and release the reply if it is here."""
        assert record.stable_digest is None, "L10: the result of a request never changes"
        assert not record.is_frozen, "L13: a server that has consented to skip a request does not decide it"
        assert record.is_skipped or record.sequence <= self._requests.frozen_from, "L13: nor does it decide a later one"
        record.stable_digest = digest
        for domain in dissenters:
            self._blame(record, domain, digest)
        if digest in record.values:
            self._complete(record)
        else:
            self.on_value_missing(record)

    def record_skip(self, record: RequestRecord) -> None:
        """Make a skipped request stable with an empty reply and no update. Every live server has consented."""
        digest = vote_digest(b"", b"")
        record.is_skipped = True
        record.is_frozen = record.is_held = False
        record.values = {digest: (b"", b"")}
        self._make_stable(record, digest, ())

    def record_disputed(self, record: RequestRecord, update: bytes) -> None:
        """Make a request stable with this update and no reply."""
        record.failure, record.is_contested = Outcome.DISPUTED, True
        record.values[DISPUTED_REPLY] = (b"", update)
        self._make_stable(record, DISPUTED_REPLY, ())

    def record_notice(self, sequence: int, digest: bytes) -> None:
        """Accept a digest that is stable on a peer. No votes are needed, because replica managers are trusted."""
        record = self._requests.get(sequence)
        if digest == DISPUTED_REPLY or (record is not None and record.failure is not None):
            return  # the agreed log ends a tie, although a peer may have received a deciding vote first
        if record is None:
            if sequence > self._requests.last and len(self._early_notices) < EARLY_VOTES_MAX:
                self._early_notices[sequence] = digest
        elif record.is_settled or record.is_frozen or sequence > self._requests.frozen_from:
            return  # a skip is pending or no vote is needed; if the skip is refused, the peer repeats its notice
        elif record.stable_digest is None:
            dissenters = [domain for domain, vote in record.votes.items() if vote != digest]
            self._make_stable(record, digest, dissenters)
        elif record.stable_digest != digest:
            # Two servers have different stable digests, which takes more than f faults. Replies that were sent cannot
            # be taken back, so this can only be reported.
            self._on_finding(Verdict(sequence, "exceeded"))

    def recount(self) -> None:
        """Count the votes on every open request again, after a change of `f'`, `T`, roles or counted domains."""
        for record in list(self._requests.records(self._buffer.prefix + 1)):
            if record.stable_digest is None and record.votes and not record.is_settled:
                self._count(record)

    def _complete(self, record: RequestRecord) -> None:
        if not record.is_complete:
            record.is_complete = True
            self._requests.note_complete(record)
            self._on_complete(record)
            self.advance_prefix()

    def advance_prefix(self) -> None:
        """Move stable updates into the buffer in sequence order, up to the first request that is not complete."""
        sequence = self._buffer.prefix + 1
        while sequence <= self._requests.last:
            record = self._requests.get(sequence)
            if record is None:
                self._buffer.take_in(sequence, b"")
            elif record.is_complete and record.stable_digest is not None:
                self._buffer.take_in(sequence, record.values[record.stable_digest][1])
                if self._on_prefix is not None:
                    self._on_prefix(record)
            else:
                return
            sequence += 1

    def wanting_value(self, limit: int) -> list[RequestRecord]:
        """Return up to `limit` requests, oldest first, that are stable but whose value is not on this server."""
        found: list[RequestRecord] = []
        for record in self._requests.records(self._buffer.prefix + 1):
            if record.stable_digest is not None and not record.is_complete:
                found.append(record)
                if len(found) >= limit:
                    break
        return found
