"""Quarantines requests that crash domains, and skips or retries requests that the cell cannot answer.

A request that crashed more than `f'` domains is quarantined ("held"): no further domain executes it, so that the
remaining ones keep their state. It stays open until an operator, or `AutoResolver`, retries or skips it.

A skip is safe only if no client has seen the request's effect. Stability is local knowledge, so every live server must
consent. A server that consents freezes the request: neither it nor a later request can become stable there until the
cell has decided. Domains that have executed a skipped request are retired, since their state may reflect it.

See docs/internals/rules.md, L13: quarantine of requests that crash domains.
"""

from collections.abc import Mapping
from itertools import islice

from replica_manager.core.cell.copies import copies
from replica_manager.core.cell.effects import RequestHeld, RequestKilled, RequestResolved
from replica_manager.core.cell.entries import AutoResolve, SkipConsent, encode_entry
from replica_manager.core.cell.state import CellState, is_reviving
from replica_manager.core.execution.feed import Feed
from replica_manager.core.execution.power import Power
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.execution.update_buffer import UpdateBuffer
from replica_manager.core.named_events import NamedEvent
from replica_manager.core.output import CoreOutput
from replica_manager.core.voting.vote_count import Exceeded
from replica_manager.core.voting.voter import Voter
from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.protocol.reasons import NOT_OPEN

TURN_MS = 500
"""Each live server waits this much longer than the previous one, so that usually only the first one proposes."""
SKIP_ATTEMPTS = 2
"""Skips that are proposed before a retry. A refusal may have a temporary cause, such as a joining server."""
RETRY_MS_MIN, RETRY_MS_MAX = 1_000, 60_000
BATCH_MAX = 256
"""Maximum number of requests that are resolved together. A domain never has more requests outstanding."""


def held_data(requests: RequestLog, sequence: int) -> dict[str, int]:
    """Return the event data for a held request: its sequence number, and the last request that may be the cause."""
    through = sequence
    for record in requests.records(sequence):
        if record.votes or not record.deadly_at:
            break
        through = record.sequence
    return {"sequence": sequence, "through": through}


class Resolver:
    """One server's part in quarantining, skipping and retrying requests."""

    def __init__(
        self, server: int, cell: CellState, requests: RequestLog, feeds: Mapping[DomainId, Feed], voter: Voter
    ) -> None:
        """Start with no quarantined request."""
        self._server = server
        self._cell = cell
        self._requests = requests
        self._feeds = feeds
        self._voter = voter
        self._left_at = 0
        """Position of the latest departure. The remaining servers do not know which replies that server had sent."""

    def on_killed(self, effect: RequestKilled | RequestHeld) -> None:
        """Mark the requests that may have crashed a domain. Its replacement waits until another domain survives them.

        The cause may be any request up to `through`, because a wrapper batches its replies and unsent ones are lost.
        Requests that a domain had survived before a cell restart are not marked: there may be no domain left that could
        vote on them. Nothing is marked in a mode without voting, where no vote could clear the mark.
        """
        if not self._cell.mode.is_voting:
            return
        for record in self._requests.records(max(effect.sequence, self._requests.survived_through + 1)):
            if record.sequence > max(effect.sequence, effect.through):
                break
            record.dead_on |= {effect.server}
            if not record.deadly_at:
                # Set only by the first crash, so that a second crash does not release the request to a replacement.
                record.deadly_at, record.crashes_tolerated = self._cell.sequence, self._cell.f_prime

    def objection_to(self, sequence: int, action: str) -> str:
        """Return why an operator's command would have no effect, as far as this server knows; or an empty string."""
        if not self._requests.first <= sequence <= self._requests.last:
            return ""  # already dropped or not yet delivered: the cell decides when it applies the entry
        record = self._requests.get(sequence)
        if record is None or record.stable_digest is not None or (record.is_settled and not record.is_held):
            return NOT_OPEN
        if record.is_settled and action == "skip":
            return "a domain executed it before the cell restarted, so it can be retried but not skipped"
        if action == "skip" and self._is_revealed(record):
            return "the reply to a later request may reflect it, so it can be retried but not skipped"
        return ""

    def is_in_doubt(self, sequence: int) -> bool:
        """Whether a process that has ended since may have answered the request, so that a skip could undo a write."""
        if is_reviving(self._cell):
            return sequence <= self._cell.revival.doubtful_through
        return sequence <= max(self._left_at, self._cell.restarted_at)

    def may_be_answered(self, record: RequestRecord) -> bool:
        """Whether a client may have seen the effect of a request, as far as this server knows."""
        return record.is_settled or record.sequence <= self._cell.revival.doubtful_through or self._is_revealed(record)

    def _is_revealed(self, record: RequestRecord) -> bool:
        """Whether the request is stable here, or a later one, whose reply and update may reflect it."""
        later = self._requests.records(record.sequence)
        return any(one.stable_digest is not None and not one.is_skipped for one in later)

    def held_by_restart(self) -> RequestRecord | None:
        """Return the first held request that domains must replay after a cell restart; None if there is none."""
        for record in self._requests.records(self._cell.durable_all + 1):
            if record.sequence > self._requests.survived_through:
                break
            if record.is_settled and record.is_held:
                return record
        return None

    def on_held(self, effect: RequestHeld, output: CoreOutput) -> None:
        """Quarantine a request at which more than `f'` domains have stopped."""
        self.on_killed(effect)
        record = self._requests.get(effect.sequence)
        if record is not None:
            record.is_held = record.stable_digest is None
        output.events.append(NamedEvent("request_held", held_data(self._requests, effect.sequence)))

    def on_consent_wanted(self, sequence: int, token: int, output: CoreOutput, *, is_automatic: bool = False) -> None:
        """Answer a proposed skip with this server's consent or refusal. Consent freezes the vote on the request."""
        record = self._requests.get(sequence)
        is_open = record is not None and (
            not self.may_be_answered(record) if is_automatic else self._is_surely_open(record)
        )
        if record is not None and is_open:
            assert not self._is_revealed(record), "L13: no consent to a skip if this or a later request is stable"
            self._requests.freeze(record)
        has_fresh = any(feed.holds_the_log and feed.cursor <= sequence for feed in self._feeds.values())
        executed: set[str] = {feed.domain for feed in self._executors(sequence)}
        if record is not None:  # a domain that has stopped since may also have voted on later requests
            executed |= {domain for domain in record.votes if int(server_of(domain)) == self._server}
        output.proposals.append(encode_entry(SkipConsent(sequence, token, is_open, sorted(executed), has_fresh)))

    def on_server_left(self) -> None:
        """Record the position at which a server left the cell."""
        self._left_at = self._cell.sequence

    def _is_surely_open(self, record: RequestRecord) -> bool:
        """Whether an operator may skip the request, because no live server can have revealed its result.

        A request from before the last departure or restart may have been answered by a process that no longer exists.
        The operator may take that risk only if the request blocks the cell: it is held, or its votes cannot yield a
        stable digest.
        """
        if record.stable_digest is not None or self._is_revealed(record):
            return False
        is_hopeless = record.is_held or isinstance(self._voter.outcome_of(record), Exceeded)
        return is_hopeless or record.sequence > max(self._left_at, self._cell.restarted_at)

    def on_resolved(self, effect: RequestResolved, output: CoreOutput) -> None:
        """Apply the cell's decision to skip or retry a request, or its refusal to do so."""
        output.resolved.append(effect)
        output.events.append(NamedEvent("request_resolved", effect._asdict()))
        self._requests.thaw(effect.sequence)
        record = self._requests.get(effect.sequence)
        if record is None:
            return
        if effect.objection:
            self._voter.recount()
        elif effect.action == "retry":
            record.forget_deaths()
        elif record.stable_digest is not None and not record.is_skipped:
            # Only a learner is not asked for consent. Its fresh domains may have applied the update, so it rejoins.
            output.must_rejoin = True
        elif record.stable_digest is None:
            self._voter.set_aside(effect.set_aside)
            self._voter.record_skip(record)
            self._voter.recount()

    def _executors(self, sequence: int) -> list[Feed]:
        """Return the local domains that were sent the request. Their state may contain its effects."""
        feeds = self._feeds.values()
        return [feed for feed in feeds if feed.power is not Power.GONE and feed.is_filled and feed.cursor > sequence]


class AutoResolver:
    """Skips or retries held requests without an operator (docs/internals/decisions.md, 0030).

    A held request is skipped if no client can have seen its effect; every live server confirms this with its consent.
    Otherwise it is retried with backoff. A retry loses no state, because the domains that it crashes can be booted
    again from their disks.
    """

    def __init__(
        self, server: int, cell: CellState, requests: RequestLog, buffer: UpdateBuffer, resolver: Resolver
    ) -> None:
        """Start with no held request."""
        self._server = server
        self._cell = cell
        self._requests = requests
        self._buffer = buffer
        self._resolver = resolver
        self._sequence = 0
        """The held request to which the attempt counters refer."""
        self._skip_count = self._retry_count = 0
        self._since_ms: int | None = None
        self._tokens: dict[int, int] = {}
        """Sequence number → token of the latest skip that this server has proposed for it."""

    def on_timer(self, now_ms: int, failed_restarts: int, output: CoreOutput) -> None:
        """Propose a skip or retry when it is due. `failed_restarts` counts consecutive restarts that did not help."""
        cell = self._cell
        record = self._held() if is_reviving(cell) and not cell.mode.is_best_effort else None
        if record is None or record.is_frozen or len(copies(cell)) < cell.threshold or cell.revival.wanted_at:
            self._since_ms = None
            return
        if record.sequence != self._sequence:
            self._sequence, self._skip_count, self._retry_count, self._since_ms = record.sequence, 0, 0, None
        if self._since_ms is None:
            self._since_ms = now_ms
        is_skip = self._skip_count < SKIP_ATTEMPTS and not self._resolver.may_be_answered(record)
        if now_ms - self._since_ms >= self._delay_ms(failed_restarts, is_skip=is_skip):
            self._since_ms = now_ms
            self._order(record, "skip" if is_skip else "retry", output)

    def _held(self) -> RequestRecord | None:
        lowest = (one for one in self._requests.records(self._buffer.prefix + 1) if one.stable_digest is None)
        record = self._resolver.held_by_restart() or next(lowest, None)
        return record if record is not None and record.is_held else None

    def _delay_ms(self, failed_restarts: int, *, is_skip: bool) -> int:
        turn_ms = TURN_MS * sum(server < self._server for server in self._cell.live_servers)
        if is_skip:
            return turn_ms + self._skip_count * RETRY_MS_MIN
        # A retry that crashes the last domains restarts this process, so the cell state counts those attempts.
        attempts = self._retry_count + failed_restarts
        return turn_ms + min(RETRY_MS_MAX, RETRY_MS_MIN << min(attempts, 16))

    def _order(self, first: RequestRecord, action: str, output: CoreOutput) -> None:
        """Resolve all requests that may be the cause, last one first, so that none executes until all are resolved."""
        through = held_data(self._requests, first.sequence)["through"]
        records = islice(self._requests.records(first.sequence), BATCH_MAX)
        numbers = [record.sequence for record in records if record.sequence <= through and record.stable_digest is None]
        token = self._cell.sequence * self._cell.mode.server_count + self._server
        output.proposals.extend(encode_entry(AutoResolve(number, action, token)) for number in reversed(numbers))
        if action == "skip":
            self._skip_count += 1
            self._tokens = dict.fromkeys(numbers, token)
        else:
            self._skip_count, self._retry_count = 0, self._retry_count + 1

    def on_resolved(self, effect: RequestResolved, output: CoreOutput) -> None:
        """Raise the alarm for a completed skip, if this server proposed it."""
        if effect.action == "skip" and not effect.objection and self._tokens.get(effect.sequence) == effect.token:
            output.events.append(NamedEvent("request_skipped", {"sequence": effect.sequence}))
