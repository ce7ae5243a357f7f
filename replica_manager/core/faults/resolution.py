"""Requests that stay open because more than the bound allows went wrong, until an operator decides.

Source: design "More rounds, and more than f faults" (`L13` of its list of traps).
"""

from collections.abc import Mapping

from replica_manager.core.cell.effects import RequestHeld, RequestKilled, RequestResolved
from replica_manager.core.cell.entries import Consent, SkipConsent, Stopped, encode_entry
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.transitions.faults import FIRST_VERSION_OF_CONSENTS
from replica_manager.core.execution.feed import Feed, Power
from replica_manager.core.execution.request_log import RequestLog, RequestRecord
from replica_manager.core.output import CoreOutput, NamedEvent
from replica_manager.core.voting.vote_count import Exceeded
from replica_manager.core.voting.voter import Voter
from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.protocol.reasons import NOT_OPEN


def held_data(requests: RequestLog, sequence: int) -> dict[str, int]:
    """Return what an operator is told of a number that is held: it, and up to which one the true cause may be."""
    through = sequence
    for record in requests.records(sequence):
        if record.votes or not record.deadly_at:
            break
        through = record.sequence
    return {"sequence": sequence, "through": through}


class Resolving:
    """One server's part in deciding about open requests."""

    def __init__(
        self, server: int, cell: CellState, requests: RequestLog, feeds: Mapping[DomainId, Feed], voter: Voter
    ) -> None:
        """Nothing is held."""
        self._server = server
        self._cell = cell
        self._requests = requests
        self._feeds = feeds
        self._voter = voter
        self._left_at = 0
        """Position at which the last server left: nobody knows what it had told its clients."""

    def on_killed(self, effect: RequestKilled | RequestHeld) -> None:
        """A domain stopped at this number: another one that takes its place waits until somebody lives through it.

        It may as well have died of one behind it, up to `through`: a wrapper collects its answers for a moment, and
        those that had not left it are lost.  Not of what some domain had lived through before the cell restarted:
        perhaps nobody is left who could vote on that.  Where nobody votes nobody could show that it is harmless.
        """
        if not self._cell.mode.is_voting:
            return
        for record in self._requests.records(max(effect.sequence, self._requests.survived_through + 1)):
            if record.sequence > max(effect.sequence, effect.through):
                break
            record.dead_on |= {effect.server}
            if not record.deadly_at:
                # Who took the place of the first one to die must not meet it because a second one died.
                record.deadly_at, record.crashes_tolerated = self._cell.sequence, self._cell.f_prime

    def objection_to(self, sequence: int, action: str) -> str:
        """Return why an operator's order would have no effect, as far as this server knows; or an empty text."""
        if not self._requests.first <= sequence <= self._requests.last:
            return ""  # dropped, or still to come: the cell says so
        record = self._requests.get(sequence)
        if record is None or record.stable_digest is not None or (record.is_settled and not record.is_held):
            return NOT_OPEN
        if record.is_settled and action == "skip":
            return "a domain had executed it before the cell restarted, so it can only be tried again"
        return ""

    def may_be_answered(self, record: RequestRecord) -> bool:
        """Whether a client may have seen the effect of a request, as far as this server knows.

        A later reply counts too: it may show what this request did.
        """
        if record.is_settled or record.sequence <= self._cell.revival.doubtful_through:
            return True
        later = self._requests.records(record.sequence)
        return any(one.stable_digest is not None and not one.is_skipped for one in later)

    def held_by_restart(self) -> RequestRecord | None:
        """Return the first number that domains have yet to execute after a restart, and may not."""
        for record in self._requests.records(self._cell.durable_all + 1):
            if record.sequence > self._requests.survived_through:
                break
            if record.is_settled and record.is_held:
                return record
        return None

    def on_held(self, effect: RequestHeld, output: CoreOutput) -> None:
        """More than `f'` domains stopped at this number: no further one is fed it."""
        self.on_killed(effect)
        record = self._requests.get(effect.sequence)
        if record is not None:
            record.is_held = record.stable_digest is None
        output.events.append(NamedEvent("request_held", held_data(self._requests, effect.sequence)))

    def on_consent_wanted(self, sequence: int, token: int, output: CoreOutput, *, is_automatic: bool = False) -> None:
        """A number is to be skipped: say whether that is possible here, and let no vote end it meanwhile."""
        record = self._requests.get(sequence)
        is_open = record is not None and (
            not self.may_be_answered(record) if is_automatic else self._is_surely_open(record)
        )
        if record is not None and is_open:
            self._requests.freeze(record)
        has_fresh = any(feed.holds_the_log and feed.cursor <= sequence for feed in self._feeds.values())
        if self._cell.version < FIRST_VERSION_OF_CONSENTS:
            output.proposals.append(encode_entry(Consent(sequence, is_open, has_fresh)))
            return
        executed: set[str] = {feed.domain for feed in self._who_executed(sequence)}
        if record is not None:  # who has ended since may have voted on later numbers too
            executed |= {domain for domain in record.votes if int(server_of(domain)) == self._server}
        output.proposals.append(encode_entry(SkipConsent(sequence, token, is_open, sorted(executed), has_fresh)))

    def on_server_left(self) -> None:
        """A server left the cell."""
        self._left_at = self._cell.sequence

    def _is_surely_open(self, record: RequestRecord) -> bool:
        """Whether no client can have been told what came of a number, not even by a server that is gone."""
        if record.stable_digest is not None:
            return False
        is_hopeless = record.is_held or isinstance(self._voter.outcome_of(record), Exceeded)
        return is_hopeless or record.sequence > max(self._left_at, self._cell.restarted_at)

    def on_resolved(self, effect: RequestResolved, output: CoreOutput) -> None:
        """The cell has decided."""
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
            # Only who was to join was not asked: its fresh domains may have been handed the update.
            output.must_rejoin = True
        elif record.stable_digest is None:
            if self._cell.version < FIRST_VERSION_OF_CONSENTS:
                self._give_up_who_executed(effect.sequence, output)
            self._voter.set_aside(effect.set_aside)
            self._voter.record_skip(record)
            self._voter.recount()

    def _give_up_who_executed(self, sequence: int, output: CoreOutput) -> None:
        for feed in self._who_executed(sequence):
            reason = f"it was handed request {sequence}, which was skipped"
            output.proposals.append(encode_entry(Stopped(feed.domain, reason, self._cell.sequence)))

    def _who_executed(self, sequence: int) -> list[Feed]:
        """Return who was handed the number: it may have something of it in its state, which the others have not."""
        feeds = self._feeds.values()
        return [feed for feed in feeds if feed.power is not Power.GONE and feed.is_filled and feed.cursor > sequence]
