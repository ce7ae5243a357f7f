"""Execution under best-effort determinism: executes ahead of the settled history, votes, and replies from the log.

`settlement` has the rules and the argument for safety. Since every correct server reads the same results from the log,
clients always get `f + 1` equal ones. A domain whose results differ only rewinds. It is never replaced for that,
because any client may be able to cause it.
"""

import itertools
from collections import deque

from agreement.pbft.messages import Command
from replica_manager.byzantine.client_messages import Result
from replica_manager.byzantine.context import Context
from replica_manager.byzantine.execution import Execution
from replica_manager.byzantine.feed import Feed
from replica_manager.byzantine.journal import Entry
from replica_manager.byzantine.outcomes import Outcomes
from replica_manager.byzantine.passive import is_body_sender
from replica_manager.byzantine.replies import Replies
from replica_manager.byzantine.settled_journal import SettledJournal
from replica_manager.byzantine.settlement import (
    SETTLE_SESSION,
    Decision,
    Effects,
    Operation,
    ResultVote,
    update_bytes_max,
)
from replica_manager.byzantine.settler import Answer, Settler
from replica_manager.byzantine.tentative_feed import TentativeFeed
from replica_manager.core.execution.power import Power
from replica_manager.protocol.requests import Outcome, request_line

SESSION = SETTLE_SESSION
_TOO_LARGE = "its update has {size} bytes, and [limits] request_bytes_max leaves room for {limit}"
_CASES = {Outcome.VOID: "void", Outcome.DISPUTED: "reply_disputed"}


class BestEffort(Execution):
    """Counts a slot as executed once its settled updates are in the journal, as a passive server does."""

    _journal: SettledJournal

    def __init__(self, context: Context, replies: Replies, outcomes: Outcomes) -> None:
        super().__init__(context, replies, outcomes)
        self._settler = Settler(context.agreement, context.settings.execution_limit_ms, self._send, self._submit)
        self._answers: deque[Answer] = deque()
        """This server's results for the oldest unsettled operations. They outlast the domain's tentative state, because
        a vote may still win, and its update and reply are then needed."""
        self._alert_slot = 0
        """A passive server executes up to this slot, because the active ones have disagreed."""

    def _send(self, vote: ResultVote) -> None:
        self._context.send(self._context.agreement.peers, vote)

    def _submit(self, data: bytes, attachments: tuple[bytes, ...]) -> None:
        self._context.submit_command(SESSION, Command(data), attachments)

    def on_vote(self, sender: int, vote: ResultVote) -> None:
        """See `Execution`."""
        self._settler.receive(sender, vote)

    @property
    def is_alert(self) -> bool:
        """See `Execution`."""
        return self._settler.is_overdue or self._journal.end.slot < self._alert_slot

    # -- what the log has settled ----------------------------------------------------------------------------------

    def advance(self, feed: Feed) -> None:
        """See `Execution`. Replies need no domain."""
        while self._journal.effects:
            self._on_effects(*self._journal.effects.popleft(), feed)
        if self._journal.backlog is None:
            self._answers.clear()
        elif self.sequence > self._journal.end.sequence:
            self._begin_after(self._journal.base.slot, self._journal.base.sequence)
        super().advance(feed)

    def _adopt(self, entry: Entry, feed: Feed) -> bytes | None:
        """See `Execution`. There is no outcome digest, since all servers have the same results."""
        if self._is_far_behind(entry, feed):
            return None
        self.update_count += len(entry.updates or ())
        return b""

    def _on_effects(self, entry: Entry, effects: Effects, feed: Feed) -> None:
        context, runs = self._context, list[tuple[bytes, int, list[Result]]]()
        is_new = entry.slot > context.restart_slot
        self._settler.last_submitter = effects.submitter or self._settler.last_submitter
        for operation, decision, _ in effects.decided:
            is_refused = decision.outcome in (Outcome.MALFORMED, Outcome.UNAVAILABLE)
            reply = None if is_refused else self._on_settled(operation, decision, feed, is_new=is_new)
            if not runs or (runs[-1][0], runs[-1][1] + len(runs[-1][2])) != (operation.request, operation.index):
                runs.append((operation.request, operation.index, []))
            runs[-1][2].append(Result(decision.outcome, decision.reply, reply))
        for run in runs:
            self._replies.record(*run, entry.slot)
        # A passive server needs the operations in case it must vote, and the proof as no peer vouches for the slot.
        passive = entry.delivery.head.passive
        decided = context.agreement.history.decided(entry.slot) if is_new and passive else None
        if decided is not None and is_body_sender(context, entry):
            context.send([server for server in passive if server != context.own], decided)

    def _on_settled(self, operation: Operation, decision: Decision, feed: Feed, *, is_new: bool) -> bytes | None:
        """Compare the local result with the settled one, and return the reply if this server has it."""
        given, answer = self._journal.inputs.pop(operation.sequence, None), None
        case = _CASES.get(decision.outcome, "")
        if self._answers:
            answer = self._answers.popleft()
            if answer.verdict.update != decision.update:
                self._answers.clear()
                case = case or "update_dissent"
            elif answer.verdict.reply != decision.reply:
                case = case or "reply_dissent"
        if case and is_new:
            is_dissent = decision.outcome is Outcome.ANSWERED
            self._outcomes.contradictions += is_dissent
            data = {"request": request_line(given.payload) if given else "", "dissenters": [feed.domain] * is_dissent}
            limit = update_bytes_max(self._context.agreement.membership)
            if answer is not None and len(answer.update) > limit:
                data["cause"] = _TOO_LARGE.format(size=len(answer.update), limit=limit)
            self._context.report("request_disputed", sequence=operation.sequence, case=case, **data)
        return answer.reply if answer is not None and answer.verdict.reply == decision.reply else None

    # -- what is not settled yet -----------------------------------------------------------------------------------

    def speculate(self, feed: Feed, *, is_paused: bool) -> bool:
        """See `Execution`."""
        assert isinstance(feed, TentativeFeed)
        context, backlog, answers = self._context, self._journal.backlog, self._answers
        self.advance(feed)
        context.agreement.now_ms = context.now_ms
        if backlog is None:
            self._settler.step(self._settler.reported_first(), (), 1)
            return True
        unsettled = backlog.unsettled
        if feed.is_current:
            answers.extend([answer for _, answer in itertools.islice(feed.answered, len(answers), None)])
            # A domain that has lost answers on which this server has voted waits until these are settled.
            if not is_paused and feed.power is Power.RUNNING and len(feed.answered) == len(answers):
                self._execute(feed, unsettled)
        is_deadly = len(answers) < len(unsettled) and feed.is_deadly(unsettled[len(answers)].sequence)
        lost = itertools.takewhile(lambda operation: operation.sequence not in self._journal.inputs, unsettled)
        unable_count = len(list(lost)) or int(not feed.has_state or feed.is_held)
        first = unsettled[0].sequence if unsettled else 0
        self._settler.step(first, [*answers, None] if is_deadly and not feed.is_held else answers, unable_count)
        if self._settler.is_contested(context.settings.agreement.stall_ms):
            self._alert_slot = self._journal.end.slot + context.settings.agreement.calm_slots
        return True

    def _execute(self, feed: TentativeFeed, unsettled: deque[Operation]) -> None:
        for operation in itertools.islice(unsettled, feed.tentative_count, None):
            given = self._journal.inputs.get(operation.sequence)
            if given is None or not feed.try_execute(operation.sequence, given):
                return
