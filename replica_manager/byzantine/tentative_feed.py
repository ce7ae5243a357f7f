"""The feed of a domain under best-effort determinism.

`sent` and `confirmed` stay within the settled history. Tentative operations lie beyond them, and begin with the oldest
unsettled one. If the domain's update is the settled one, both move past the operation. Otherwise the domain rewinds,
and applies the settled updates like a passive one. Only settled state is synced or sent as a snapshot.
"""

from collections import deque

from exec_wrapper.protocol.wire import (
    Execute,
    Executed,
    FromWrapper,
    Rewind,
    Rewound,
    SyncBefore,
    ToWrapper,
    WrapperHello,
)
from replica_manager.byzantine.context import Context
from replica_manager.byzantine.feed import DEATHS_MAX, OWED_BYTES_MAX, Feed
from replica_manager.byzantine.settled_journal import UNKNOWN, Input
from replica_manager.byzantine.settlement import VERDICTS_MAX
from replica_manager.byzantine.settler import Answer
from replica_manager.core.execution.errors import FeedMisuse
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.reasons import WRONG_ANSWER, WRONG_REWIND

RUNNING_MAX = 16
"""Unanswered operations: enough to fill the lanes of a wrapper, few enough to bound the size of their answers."""
ANSWERED_BYTES_MAX = 32 * 1024 * 1024


class TentativeFeed(Feed):
    """A feed that also executes unsettled operations."""

    def __init__(self, context: Context, domain: DomainId, *, is_filled: bool) -> None:
        super().__init__(context, domain, is_filled=is_filled)
        self.answered: deque[tuple[int, Answer]] = deque()
        self._running: deque[tuple[int, int]] = deque()
        """The tentative operations after the answered ones, each with its size."""
        self._is_rewinding = False
        self._last_executed = 0
        self._depth = VERDICTS_MAX
        """The limit of tentative operations. It drops after a rewind, so that a run of them wastes little work."""

    @property
    def tentative_count(self) -> int:
        """The number of operations that the domain was sent beyond `sent`."""
        return len(self.answered) + len(self._running)

    @property
    def is_current(self) -> bool:
        """Whether the tentative operations, if any, were executed on exactly the settled history."""
        is_at_end = self.sent == self.confirmed == self._journal.end.sequence
        return self.has_state and is_at_end and not self._is_rewinding

    @property
    def is_owing(self) -> bool:
        """See `Feed`."""
        return super().is_owing or bool(self._running) or self._is_rewinding

    def is_deadly(self, sequence: int) -> bool:
        """Return whether this operation keeps stopping the domain, which is then not sent it again."""
        return self.deadly == sequence and self.deaths >= DEATHS_MAX

    # -- from the domain -------------------------------------------------------------------------------------------

    def on_linked(self, hello: WrapperHello) -> None:
        """See `Feed`. The first frame is a sync, so that a wrapper that cannot rewind fails before it executes."""
        super().on_linked(hello)
        if self.is_filled:
            self.sync_wanted = self.confirmed

    def on_gone(self) -> None:
        """See `Feed`. An operation that has used up the execution limit gets no second attempt."""
        if self._running and not self.is_streaming:
            position, has_hung = self._running[0][0], self.silent_ms > self._context.settings.execution_limit_ms
            deaths = self.deaths + 1 if position == self.deadly else 1
            self.deadly, self.deaths = position, DEATHS_MAX if has_hung else deaths
            self._probe_through = max(self._probe_through, self._running[-1][0])
        elif self._last_executed and not self._owed:  # It may be a late effect, so the domain is not replaced for it.
            self.deadly, self.deaths = self._last_executed, 1
        self.answered.clear()
        self._running.clear()
        self._is_rewinding, self._last_executed = False, 0
        super().on_gone()

    def take(self, frame: FromWrapper) -> bool:
        """See `Feed`."""
        if type(frame) is Executed:
            expected = self._running[0][0] if self._running else "nothing"
            if frame.sequence != expected:
                raise FeedMisuse(WRONG_ANSWER.format(sequence=frame.sequence, expected=expected))
            self._running.popleft()
            if not self._is_rewinding:
                self.answered.append((frame.sequence, Answer.of(frame.update, frame.reply)))
        elif type(frame) is Rewound:
            if not self._is_rewinding or self._running or frame.cursor != self.sent + 1:
                raise FeedMisuse(WRONG_REWIND.format(cursor=frame.cursor))
            self._is_rewinding = False
            self._context.report("domain_rewound", domain=self.domain, cursor=frame.cursor)
        else:
            return super().take(frame)
        return True

    # -- to the domain ---------------------------------------------------------------------------------------------

    def try_execute(self, sequence: int, given: Input) -> bool:
        """Send the next unsettled operation, unless the domain has enough to do. Requires `is_current`."""
        running, answered = self._running, self.answered
        is_probing = bool(running) and sequence <= self._probe_through
        if is_probing or self.is_deadly(sequence) or len(running) >= RUNNING_MAX or self.tentative_count >= self._depth:
            return False
        held_bytes = sum([len(answer.update) + len(answer.reply) for _, answer in answered])
        if held_bytes >= ANSWERED_BYTES_MAX or sum([size for _, size in running]) >= OWED_BYTES_MAX:
            return False
        previous = running[-1][0] if running else answered[-1][0] if answered else self.sent
        self.send(Execute(previous, sequence, given.time_us + self._context.clock_offset_us, given.seed, given.payload))
        running.append((sequence, len(given.payload)))
        self._last_executed = sequence
        return True

    def drop_tentative(self) -> bool:
        """See `Feed`."""
        if self.tentative_count and not self._is_rewinding:
            self._is_rewinding = True
            self.answered.clear()
            self.send(Rewind(self.sent + 1))
        return not self._is_rewinding

    def _send_through(self, limit: int) -> None:
        while self.answered and self.answered[0][0] <= limit:
            sequence, answer = self.answered[0]
            if answer.update != dict(self._journal.entry_of(sequence).updates or ()).get(sequence, b""):
                self._depth = 1
                self.drop_tentative()
                break
            self.answered.popleft()
            self.sent = self.confirmed = sequence
            self._depth = min(2 * self._depth, VERDICTS_MAX)
        if self.tentative_count and not self._is_rewinding:  # Pass over the operations that were refused.
            self.sent = self.confirmed = max(self.sent, min(limit, (self.answered or self._running)[0][0] - 1))
        if self.confirmed >= self.deadly:
            self.deaths = 0
        if self.sync_wanted == UNKNOWN:
            self.sync_wanted = self.confirmed
        super()._send_through(limit)

    def _room(self) -> int:
        return 0 if self.tentative_count or self._is_rewinding else super()._room()

    def _sync_frame(self) -> ToWrapper:
        return SyncBefore(self.confirmed + 1)
