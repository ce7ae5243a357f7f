"""Voting under best-effort determinism, where requests are decided strictly in sequence order.

Correct domains may differ, so two servers can see `T` equal votes for different results of one request. They may send
different replies, each of which the service can produce. But they must never apply different updates:

1. An update takes effect only through a `Settle` entry, and the first decision in the agreed log wins.
2. A server that has sent a vote without an update never proposes an update for that request, and vice versa. Only a
   server that was live when the request was ordered may propose one. Once each of these servers has sent a vote without
   an update, no update can be proposed, so the request is decided without an entry.
3. A cell restart makes every request that is not settled void, that is, without effect.
4. A server sends a domain's vote only when every earlier request has a result, and the domain's updates equal the
   settled ones. A vote therefore never has to be withdrawn.

See docs/serve/environment.md#when-replicas-differ.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from hashlib import sha256

from replica_manager.core.cell.entries import Settle, Void
from replica_manager.core.cell.state import CellState
from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.execution.tentative_feed import Tentative, TentativeFeed
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.fragmentation import propose
from replica_manager.core.output import CoreOutput
from replica_manager.core.voting.disputes import Disputes, DisputeSettings
from replica_manager.core.voting.image_rule import ImageVote
from replica_manager.core.voting.presence import Presence
from replica_manager.core.voting.split_votes import (
    ABSTAINED,
    DISPUTED_REPLY,
    LOST,
    VOID,
    is_disputed,
    is_write,
    judge_split_votes,
    judge_without_abstainers,
    split_digest,
    update_of,
)
from replica_manager.core.voting.vote_count import Diverged, Exceeded, Stable, VoteOutcome
from replica_manager.core.voting.voter import Contradiction, Verdict, Voter
from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.protocol.peer_messages import FetchResult, Result, Votes
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.roles import Role

PROPOSAL_DELAY_MS = 500
"""One server proposes a decision at once. The others wait this long, because the entry may be many megabytes."""
PROPOSAL_BYTES_PER_MS = 4096
"""A conservative ordering rate, used to extend that delay and the timeout for a large entry."""
FETCH_AGAIN_MS = 200


@dataclass(slots=True)
class _Open:
    """What this server knows about an undecided request, besides its votes."""

    electors: frozenset[int]
    """The servers that were live when the request was ordered."""
    departed: frozenset[int] = frozenset()
    """The electors that have left the cell since."""
    noticed: bytes | None = None
    """A result without an update that a peer has reported."""
    enough_votes_ms: int | None = None
    """When it was first both the oldest open request and had `T` votes."""
    judged_ms: int | None = None
    """When its votes first yielded a result."""
    fetch_due_ms: int = 0
    fetch_count: int = 0
    has_proposed: bool = False
    has_proposed_update: bool = False


class SettlingVoter(Voter):
    """Sends the votes of local domains, and decides the oldest open request."""

    def __init__(
        self,
        server: int,
        settings: DisputeSettings,
        now_ms: int,
        cell: CellState,
        requests: RequestLog,
        buffer: UpdateBuffer,
        on_complete: Callable[[RequestRecord], None],
        on_finding: Callable[[Contradiction | Verdict], None],
        on_lag: Callable[[DomainId, int], None],
        on_value_missing: Callable[[RequestRecord], None],
        on_prefix: Callable[[RequestRecord], None] | None,
    ) -> None:
        super().__init__(cell, requests, buffer, on_complete, on_finding, on_lag, on_value_missing, on_prefix)
        self.now_ms = now_ms
        self._server = server
        self._settings = settings
        self._open: dict[int, _Open] = {}
        self.disputes = Disputes(server, settings, cell)
        self.presence = Presence(cell)

    # -- agreed entries ----------------------------------------------------------------------------------------

    def on_delivered(self, sequence: int) -> None:
        if self._requests.get(sequence) is not None:
            self._open[sequence] = _Open(frozenset(self._cell.live_servers))
        super().on_delivered(sequence)

    def recount(self) -> None:
        """Record departures. A server that rejoins has forgotten its votes, so it may not propose an update
        (rule 2).
        """
        live = frozenset(self._cell.live_servers)
        for sequence in list(self._open):
            if sequence <= self._buffer.prefix:
                del self._open[sequence]  # a learner has skipped it by loading a snapshot
            else:
                self._open[sequence].departed |= self._open[sequence].electors - live

    def on_decided(self, decision: Settle | Void) -> None:
        """Apply a delivered `Settle` or `Void` entry."""
        record = self._requests.get(decision.sequence)
        if record is None:
            return
        if record.stable_digest is not None:
            assert isinstance(decision, Void) or not decision.update, f"L14: {record.sequence} was answered as a read"
        elif isinstance(decision, Void):
            self._finish(record, VOID, (b"", b""), decision.cause)
        else:
            reply_digest = DISPUTED_REPLY if decision.dispute else sha256(decision.reply).digest()
            result = reply_digest + sha256(decision.update).digest()
            self._finish(record, result, (decision.reply, decision.update), decision.dispute)

    def on_restarted(self) -> None:
        """Make every unsettled request void after a cell restart (rule 3)."""
        for record in list(self._requests.records(self._buffer.prefix + 1)):
            if record.stable_digest is None:
                self._finish(record, VOID, (b"", b""), "restart")
        self.advance_prefix()

    # -- peers -------------------------------------------------------------------------------------------------

    def record_vote(self, domain: DomainId, sequence: int, digest: bytes) -> None:
        """Store a domain's first vote on a request; `advance` counts it."""
        record = self._requests.get(sequence)
        if record is None:
            if sequence > self._requests.last:
                self._keep_early(domain, sequence, digest)
        elif domain not in record.votes:
            if record.votes:
                self._note_lag(domain, record)
                if len({digest, *record.votes.values()} - {ABSTAINED}) > 1:  # Abstentions would displace real disputes.
                    self.evidence.keep(record)
            else:
                record.first_vote_ms = self.now_ms
            record.votes[domain] = digest
            if self.presence.is_kept:
                self.presence.on_vote(record, domain, digest, self.now_ms)
            if record.stable_digest is not None:
                self.disputes.on_late_vote(record, domain, self.now_ms)

    def record_notice(self, sequence: int, digest: bytes) -> None:
        """Record a peer's result. One with an update is ignored, because it will be delivered from the agreed log."""
        if sequence in self._open and not is_write(digest):
            self._open[sequence].noticed = digest

    def record_result(self, result: Result) -> None:
        """Store a value from a peer. It is needed to finish a request, to propose it, or to report a difference."""
        record = self._requests.get(result.sequence)
        if record is not None:
            self.record_value(record, split_digest(result.reply, result.update), result.reply, result.update)

    def record_value(self, record: RequestRecord, digest: bytes, reply: bytes, update: bytes) -> None:
        """Store a value, unless the values of its request have already been dropped."""
        if not record.is_complete or record.kept_bytes:
            record.values.setdefault(digest, (reply, update))

    def wanting_value(self, limit: int) -> list[RequestRecord]:
        """Return nothing: in this mode a request is decided only together with its value."""
        return []

    # -- deciding ----------------------------------------------------------------------------------------------

    def advance(self, feeds: Mapping[DomainId, Feed], output: CoreOutput, *, is_serving: bool) -> None:
        """Send votes and decide as many requests as possible. Only a serving server proposes entries."""
        self.advance_prefix()
        while True:
            for feed in feeds.values():
                assert isinstance(feed, TentativeFeed)
                self._reconcile(feed, output)
            record = self._requests.get(self._buffer.prefix + 1)
            if record is None:
                break
            self._judge(record, output, is_serving=is_serving)
            if not record.is_complete:
                break
        self.disputes.advance(self.now_ms, output, is_serving=is_serving)

    def _reconcile(self, feed: TentativeFeed, output: CoreOutput) -> None:
        """Send the vote for a domain's oldest tentative answer; confirm or reject the answers that are decided."""
        while feed.tentative and feed.tentative[0].answer.sequence <= self._buffer.prefix + 1:
            oldest = feed.tentative[0]
            record = self._requests.get(oldest.answer.sequence)
            assert record is not None, "the request of a tentative answer must still be in the request log"
            if not oldest.digest:
                self._vote(feed.domain, record, oldest, output)
            if record.stable_digest is None:
                return
            if update_of(oldest.digest) == update_of(record.stable_digest):
                feed.confirm()
            else:
                feed.reject()

    def _vote(self, domain: DomainId, record: RequestRecord, tentative: Tentative, output: CoreOutput) -> None:
        _, reply, update = tentative.answer
        digest = split_digest(reply, update)
        tentative.digest = digest = ABSTAINED if digest == LOST and not record.is_continuation else digest
        if domain in record.votes or (not is_write(digest) and self._may_have_proposed_update(record)):
            return
        self.record_value(record, digest, reply, update)
        self.record_vote(domain, record.sequence, digest)
        if record.is_contested:
            self.evidence.add(record, digest, reply, update)
        output.broadcasts.append(Votes(domain, [record.sequence], digest))

    def _may_have_proposed_update(self, record: RequestRecord) -> bool:
        """Whether rule 2 forbids this server a vote without an update.

        That stays so after the decision. A peer that has not delivered it yet would count the late vote, find that
        every server has voted without an update, and answer the request as a read. A server that has rejoined does not
        remember its proposals, so every settled update counts as its own.
        """
        if record.stable_digest is not None:
            return is_write(record.stable_digest)
        state = self._open.get(record.sequence)
        return state is not None and state.has_proposed_update

    def _writers(self, record: RequestRecord) -> set[int]:
        """Return the servers that may still propose an update for an open request."""
        state = self._open[record.sequence]
        return set(state.electors - state.departed - _readers(record))

    def _is_closed(self, record: RequestRecord) -> bool:
        """Whether an open request is known to have no update (rule 2).

        A server's departure alone does not show this, because its last proposal may still be delivered.
        """
        state = self._open[record.sequence]
        if state.noticed is not None or record.sequence <= self._cell.settlement.closed_through:
            return True
        return state.electors <= _readers(record)

    def _is_late(self, record: RequestRecord) -> bool:
        """Whether the wait for further votes has timed out. It begins when the oldest open request has `T` votes."""
        since_ms = self._open[record.sequence].enough_votes_ms
        timeout_ms = self._settings.timeout_ms + record.payload_bytes // PROPOSAL_BYTES_PER_MS
        return since_ms is not None and self.now_ms - since_ms >= timeout_ms

    def outcome_of(self, record: RequestRecord) -> VoteOutcome:
        if record.stable_digest is not None:
            return Stable(record.stable_digest, ())
        return self._count_all(record, may_write=bool(self._writers(record)) and not self._is_closed(record))

    def _count_all(self, record: RequestRecord, *, may_write: bool) -> VoteOutcome:
        """Count the votes by domain. If that gives a result and several images have a say, count them by image."""
        outcome = self._count_domains(record, may_write=may_write)
        if isinstance(outcome, Stable) and outcome.digest != VOID and self._may_involve_images(record):
            is_mixed = ImageVote(self._cell, record.votes).is_mixed
            return self._count_images(record, may_write=may_write) if is_mixed else outcome
        return outcome

    def _count_images(self, record: RequestRecord, *, may_write: bool) -> VoteOutcome:
        """Accept a whole result, or else an update, only if it is not the word of one image against another (S11)."""
        counted = self.counted_votes(record)
        cast = {domain: vote for domain, vote in record.votes.items() if vote != ABSTAINED}
        usable = [domain for domain, vote in counted.items() if domain in cast and (may_write or not is_write(vote))]
        updates = {domain: DISPUTED_REPLY + update_of(vote) for domain, vote in cast.items()}
        abstainers = record.votes.keys() - cast.keys()
        for votes in (cast, updates):
            images = ImageVote(self._cell, votes, abstainers=abstainers, keeps_server=self.presence.is_kept)
            waits: list[VoteOutcome] = []
            for digest in sorted({votes[domain] for domain in usable}):
                supporters = [domain for domain in usable if votes[domain] == digest]
                if len(supporters) >= self._cell.threshold:
                    objection = images.objection(supporters, self._coming(counted))
                    if objection is None:
                        return Stable(digest, ())
                    if not isinstance(objection, Exceeded):
                        waits.append(objection)
            if waits and not self._is_late(record):
                return waits[0]
        return Stable(VOID, ())

    def _count_domains(self, record: RequestRecord, *, may_write: bool) -> VoteOutcome:
        counted, cell = self.counted_votes(record), self._cell
        silent = self._silent(Role.ACTIVE, counted), self._silent(Role.PASSIVE, counted)
        votes, limits, is_late = counted.values(), (cell.threshold, cell.f_prime), self._is_late(record)
        if ABSTAINED in votes:
            return judge_without_abstainers(votes, *limits, silent[0], may_write=may_write, is_late=is_late)
        outcome = judge_split_votes(votes, *limits, *silent, may_write=may_write, is_late=is_late)
        is_hopeless = record.is_continuation and isinstance(outcome, Diverged) and len(set(counted.values())) > 1
        return Stable(VOID, ()) if is_hopeless else outcome  # Z8: a passive domain could not decide it.

    def _judge(self, record: RequestRecord, output: CoreOutput, *, is_serving: bool) -> None:
        """Decide the oldest open request here if it can have no update. Otherwise propose its result, if it has one."""
        state = self._open[record.sequence]
        if not (record.votes or record.is_held or self._is_closed(record)):
            return  # the domains are still executing it
        if state.enough_votes_ms is None and len(self.counted_votes(record)) >= self._cell.threshold:
            state.enough_votes_ms = self.now_ms
        outcome = self.outcome_of(record)
        if isinstance(outcome, Stable):
            result, cause = outcome.digest, self._cause_of(record, outcome)
        elif record.is_held:
            result, cause = VOID, "crashes"
        else:
            result, cause = None, ""
            self._note_unfinished(record, outcome)
        if self._is_closed(record):
            self._finish_read(record, result, cause, output)
        elif result is not None and is_serving and not state.has_proposed:
            self._maybe_propose(record, result, cause, output)

    def _cause_of(self, record: RequestRecord, outcome: Stable) -> str:
        """Return why a request is void or disputed; empty if it is neither, or if only a peer knows the cause."""
        if outcome.digest != VOID and not is_disputed(outcome.digest):
            return ""
        if self._is_late(record):
            return "timeout"
        # A peer's decision may have closed the request. That rules out every update, but does not say why.
        may_write = bool(self._writers(record))
        if self._is_closed(record) and outcome != self._count_all(record, may_write=may_write):
            return ""
        has_objected = self._may_involve_images(record) and outcome != self._count_domains(record, may_write=may_write)
        return "images" if has_objected else "disagreement"

    def _note_unfinished(self, record: RequestRecord, outcome: VoteOutcome) -> None:
        if isinstance(outcome, Diverged):
            record.is_contested = len(set(self.counted_votes(record).values())) > 1
            self._on_finding(Verdict(record.sequence, "diverged" if record.is_contested else "short"))
        elif isinstance(outcome, Exceeded):
            self._on_finding(Verdict(record.sequence, "short" if self._has_server_without_domains() else "exceeded"))

    def _finish_read(self, record: RequestRecord, result: bytes | None, cause: str, output: CoreOutput) -> None:
        """Finish a request that has no update with the peer's result or the local one, whichever value is available."""
        wanted = [digest for digest in (self._open[record.sequence].noticed, result) if digest is not None]
        for digest in wanted:
            value = (b"", b"") if digest == VOID or is_disputed(digest) else record.values.get(digest)
            if value is not None:
                self._finish(record, digest, value, cause if digest == result else "")
                return
        self._fetch(record, wanted, output)

    def _maybe_propose(self, record: RequestRecord, result: bytes, cause: str, output: CoreOutput) -> None:
        """Propose `Settle` or `Void` for a result, or fetch the value that this needs.

        The lowest server that may propose and has a matching vote goes first. The others wait for `PROPOSAL_DELAY_MS`.
        """
        state = self._open[record.sequence]
        if state.judged_ms is None:
            state.judged_ms = self.now_ms
        proposers = self._writers(record) if is_write(result) else set(self._cell.live_servers)
        matching = {domain: vote for domain, vote in self.counted_votes(record).items() if _supports(vote, result)}
        holders = proposers & {int(server_of(domain)) for domain in matching}
        value = next((record.values[vote] for vote in matching.values() if vote in record.values), None)
        delay_ms = PROPOSAL_DELAY_MS + max(record.payload_bytes, sum(map(len, value or ()))) // PROPOSAL_BYTES_PER_MS
        # A large entry whose fragments are still being ordered may be a peer's decision.
        has_waited = self.now_ms - state.judged_ms >= delay_ms and not self._cell.partials.is_large
        if self._server != min(holders or proposers) and not has_waited:
            return
        entry: Settle | Void
        if result == VOID:
            entry = Void(record.sequence, cause)
        elif self._server in proposers and value is not None:
            dispute, reply = (cause, b"") if is_disputed(result) else ("", value[0])
            entry = Settle(record.sequence, dispute, reply, value[1])
            state.has_proposed_update = is_write(result)
        elif self._is_late(record):
            entry = Void(record.sequence, "timeout")
        else:
            self._fetch(record, list(matching.values()) if self._server in proposers else [], output)
            return
        state.has_proposed = True
        propose(entry, output)

    def _fetch(self, record: RequestRecord, digests: list[bytes], output: CoreOutput) -> None:
        """Request one of these values. Each attempt goes to another server, since a message may be lost."""
        state = self._open[record.sequence]
        peers = [server for server in self._cell.live_servers if server != self._server]
        sources = [
            (int(server_of(domain)), vote)
            for domain, vote in sorted(record.votes.items())
            if vote in digests and server_of(domain) in peers
        ]
        if state.noticed in digests:
            sources += [(server, state.noticed) for server in peers if state.noticed is not None]
        if sources and self.now_ms >= state.fetch_due_ms:
            server, digest = sources[state.fetch_count % len(sources)]
            state.fetch_due_ms = self.now_ms + (FETCH_AGAIN_MS << min(state.fetch_count // len(sources), 4))
            state.fetch_count += 1
            output.sends.append((server, FetchResult(record.sequence, digest)))

    def _finish(self, record: RequestRecord, result: bytes, value: tuple[bytes, bytes], cause: str = "") -> None:
        assert record.stable_digest is None, "L14: the first decision on a request is final"
        self._open.pop(record.sequence, None)
        record.forget_deaths()
        record.stable_digest = result
        record.values[result] = value
        if result == VOID or is_disputed(result):
            record.failure = Outcome.VOID if result == VOID else Outcome.DISPUTED
        if cause != "restart":
            self.disputes.on_result(record, cause, self.now_ms)
        self._complete(record)


def _readers(record: RequestRecord) -> set[int]:
    """Return the servers that have sent a vote without an update."""
    return {int(server_of(domain)) for domain, vote in record.votes.items() if not is_write(vote)}


def _supports(vote: bytes, result: bytes) -> bool:
    return update_of(vote) == update_of(result) if is_disputed(result) else vote == result
