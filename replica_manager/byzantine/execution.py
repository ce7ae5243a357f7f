"""Strict execution: turns the serving domain's answers into replies, updates and checkpoints, slot by slot."""

from functools import partial
from hashlib import sha256

import msgspec

from exec_wrapper.protocol.wire import Executed
from replica_manager.byzantine.client_messages import Result
from replica_manager.byzantine.context import Context
from replica_manager.byzantine.feed import Feed
from replica_manager.byzantine.journal import Entry
from replica_manager.byzantine.messages import BODY_BYTES_MAX, Body
from replica_manager.byzantine.outcomes import Outcomes
from replica_manager.byzantine.passive import NOTHING_FOLDED, body_digest, send_update
from replica_manager.byzantine.replies import LOST, MARK_BYTES, NO_REPLY, Replies
from replica_manager.byzantine.settlement import ResultVote
from replica_manager.protocol.requests import Outcome

_encode = msgspec.msgpack.Encoder().encode
_ANSWERED = Outcome.ANSWERED
_LOST_MARK = bytes([LOST.outcome]) + LOST.digest


class Execution:
    """The position up to which this server has the service state, and the results of the slot after it.

    A slot counts as executed once the domain has confirmed its operations, or once its verified updates are in the
    journal. Either way, the domain's disk and the log suffice to rebuild the state, as a checkpoint promises. If the
    domain passes an operation without an answer, in a reboot or a state transfer, only the result is lost.
    """

    def __init__(self, context: Context, replies: Replies, outcomes: Outcomes) -> None:
        self._context, self._journal, self._replies, self._outcomes = context, context.journal, replies, outcomes
        self.update_count = 0
        """The non-empty updates since this process started."""
        self._first_base = context.journal.base.sequence
        self._begin_after(context.journal.base.slot, context.journal.base.sequence)

    def needs_sync(self, feed: Feed) -> bool:
        """Return whether the log has passed the domain's disk, so that a power cut could lose the state.

        That happens if a server is left behind, or skips slots, and its domain still reaches the new base of the log.
        """
        return feed.has_state and max(feed.durable, self._first_base) < self._journal.base.sequence

    def _begin_after(self, slot: int, sequence: int) -> None:
        self.slot, self.sequence = slot, sequence
        """The last complete slot, and the last sequence number with a result."""
        self._marks, self._updates, self._size = bytearray(), list[tuple[int, bytes]](), 0
        self._folded, self._is_known = NOTHING_FOLDED, True

    def advance(self, feed: Feed) -> None:
        """Use the serving domain's answers, and tell agreement how far the state reaches."""
        context, journal = self._context, self._journal
        if self.slot < journal.base.slot:
            self._begin_after(journal.base.slot, journal.base.sequence)
            self._outcomes.restart()
        if not feed.has_state:
            if feed.is_linked or feed.sent < journal.base.sequence:
                context.replica.on_executed(0)
            return
        is_safe = not self.needs_sync(feed)
        while self.slot < journal.end.slot:
            entry = journal[self.slot + 1]
            digest = self._collect(entry, feed) if entry.updates is None else self._adopt(entry, feed)
            if digest is None:
                break
            self._begin_after(entry.slot, entry.sequence)
            if (outcome := self._outcomes.add(entry, digest)) and is_safe:
                context.replica.on_executed(entry.slot, outcome)
        if (slot := self.slot if is_safe else 0) != context.agreement.executed_slot:
            context.replica.on_executed(slot)
        if feed.confirmed <= self.sequence:
            feed.answers.clear()

    def _collect(self, entry: Entry, feed: Feed) -> bytes | None:
        """Return the digest of the entry's results; an empty one if some are lost, and None if some are still due."""
        first, last = self.sequence + 1, min(entry.sequence, feed.confirmed)
        if first <= last:
            results = self._results(range(first, last + 1), feed.answers)
            for summary, _, sequence, _, _ in entry.requests:
                start, end = max(first, sequence), min(last + 1, sequence + summary.operation_count)
                if start < end:
                    self._replies.record(
                        summary.digest, start - sequence, results[start - first : end - first], entry.slot
                    )
            self.sequence = last
        if self.sequence < entry.sequence:
            return None
        entry.marks = bytes(self._marks)
        if not self._is_known:
            return b""
        body = _encode(Body(entry.marks, tuple(self._updates)))
        digest = body_digest(entry.delivery.head, body, self._folded)
        if entry.delivery.head.passive and entry.slot > self._context.restart_slot:
            # No result leaves before its slot is in the log, or a restarted server could promise a skip (rule B1).
            send = partial(send_update, self._context, entry, digest, body if self._folded == NOTHING_FOLDED else b"")
            self._context.agreement.outbox.when_durable(send)
        return digest

    def _results(self, sequences: range, answers: dict[int, Executed | Outcome]) -> list[Result]:
        marks, results = self._marks, []
        if not answers:
            self._is_known = False
            marks += _LOST_MARK * len(sequences)
            return [LOST] * len(sequences)
        for sequence in sequences:
            answer = answers.pop(sequence, None)
            if isinstance(answer, Executed):
                result = Result(_ANSWERED, sha256(answer.reply).digest(), answer.reply)
                if answer.update:
                    self._keep(sequence, answer.update)
            elif answer is None:
                result, self._is_known = LOST, False
            else:
                result = Result(answer, NO_REPLY, b"")
            marks.append(result.outcome)
            marks += result.digest
            results.append(result)
        return results

    def _keep(self, sequence: int, update: bytes) -> None:
        self._updates.append((sequence, update))
        self._size, self.update_count = self._size + len(update), self.update_count + 1
        if self._size > BODY_BYTES_MAX:  # No body will be sent, so only the digest needs these updates.
            self._folded, self._updates, self._size = sha256(self._folded + _encode(self._updates)).digest(), [], 0

    def _adopt(self, entry: Entry, feed: Feed) -> bytes | None:
        """Return the digest of the entry's verified results; None while the domain is too far behind to count them."""
        assert entry.delivery.body is not None
        if self._is_far_behind(entry, feed):
            return None
        for summary, _, sequence, _, _ in entry.requests:
            start = (sequence - entry.first) * MARK_BYTES
            self._replies.record_marks(
                summary.digest, entry.marks[start : start + summary.operation_count * MARK_BYTES]
            )
        self.update_count += len(entry.updates or ())
        return body_digest(entry.delivery.head, entry.delivery.body)

    def _is_far_behind(self, entry: Entry, feed: Feed) -> bool:
        confirmed = max(feed.confirmed, self._journal.base.sequence)  # The log may pass answers that are owed.
        if confirmed >= entry.first - 1:
            return False
        lacking = entry.updates_before[1] - self._journal.entry_of(confirmed + 1).updates_before[1]
        return feed.is_held or lacking > self._context.settings.buffer_bytes_max

    # -- what only `BestEffort` needs ------------------------------------------------------------------------------

    def on_vote(self, sender: int, vote: ResultVote) -> None:
        """Note a peer's vote on unsettled operations."""

    @property
    def is_alert(self) -> bool:
        """Whether the domain must execute although this server is passive."""
        return False

    def speculate(self, feed: Feed, *, is_paused: bool) -> bool:
        """Execute unsettled operations unless `is_paused`, and vote. Return whether agreement may have new work."""
        return False
