"""Best-effort determinism, the local half: executes ahead of the settled history, votes, and replies from the log.

`settlement` decides what the log has settled, and has the argument for safety (`docs/internals/rules.md`, X8). The
backlog is the delivered operations that are not settled yet. On one server, an operation passes through these states:

    state        entered when                                  by
    unsettled    its slot is delivered                         `SettledJournal`
    tentative    the domain is sent it                         `TentativeFeed`
    voted        the domain has answered                       `Settler`, which also submits a `Settle` command
    settled      a valid `Settle` command is delivered         `SettledJournal`; `BestEffort` then replies

A server that is passive or behind goes from the first state straight to the last.

Since every correct server reads the same results from the log, clients always get `f + 1` equal ones. A domain whose
results differ is reported, and rewinds. If it was outvoted, `recovery` replaces it in this server's next turn (`X9`).
"""

import itertools
from collections import deque
from collections.abc import Callable, Sequence
from hashlib import sha256
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from agreement.errors import StorageError
from agreement.pbft.context import Context as AgreementContext
from agreement.pbft.membership import client_name_of
from agreement.pbft.messages import AgreementState, Command, Head
from agreement.pbft.state import Accepted, Delivery
from agreement.storage import Put
from exec_wrapper.protocol.wire import (
    CONTINUATION_PREFIX,
    DAEMON_LOST,
    Execute,
    Executed,
    FromWrapper,
    Rewind,
    Rewound,
    SyncBefore,
    ToWrapper,
    WrapperHello,
)
from replica_manager.byzantine.client_messages import Result
from replica_manager.byzantine.context import Context, Scan
from replica_manager.byzantine.execution import Execution, Outcomes
from replica_manager.byzantine.feed import DEATHS_MAX, OWED_BYTES_MAX, Feed
from replica_manager.byzantine.journal import Entry, Journal, Position
from replica_manager.byzantine.messages import Manifest
from replica_manager.byzantine.passive import is_body_sender
from replica_manager.byzantine.replies import LOST, Replies
from replica_manager.byzantine.settings import Application
from replica_manager.byzantine.settlement import (
    EMPTY,
    SETTLE_SESSION,
    VERDICTS_MAX,
    Backlog,
    Decision,
    Effects,
    Operation,
    ResultVote,
    Settle,
    Snapshot,
    Verdict,
    decide,
    is_signed,
    update_bytes_max,
    verdicts_max,
)
from replica_manager.core.execution.errors import FeedMisuse
from replica_manager.core.execution.power import Power
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.reasons import WRONG_ANSWER, WRONG_REWIND
from replica_manager.protocol.requests import Outcome, request_line

KEY = b"core/s"
UNKNOWN = 2**62
"""The journal's sequence number while it has no backlog. No domain reaches it, so the server asks for a transfer."""
RUNNING_MAX = 16
"""Unanswered operations: enough to fill the lanes of a wrapper, few enough to bound the size of their answers."""
ANSWERED_BYTES_MAX = 32 * 1024 * 1024
SESSION = SETTLE_SESSION
_TOO_LARGE = "its update has {size} bytes, and [limits] request_bytes_max leaves room for {limit}"
_DAEMON_LOST = Verdict(EMPTY, sha256(DAEMON_LOST).digest())
_CASES = {Outcome.VOID: "void", Outcome.DISPUTED: "reply_disputed"}


class Input(NamedTuple):
    """What a domain needs to execute an operation. The time is the agreed one."""

    time_us: int
    seed: bytes
    payload: bytes


class SettledJournal(Journal):
    """A journal in which each entry holds the updates that its slot has settled.

    An entry's `sequence` is the last settled sequence number, so it lags behind delivery. Checkpoints, snapshots and
    log truncation all use it, and none of them waits for a later slot. The backlog at a slot is therefore part of the
    state there: the log stores it for its base, and a manifest carries it.
    """

    def __init__(self, agreement: AgreementContext, application: Application, scan: Scan) -> None:
        """Continue from the stored backlog. Raises `StorageError` if that is damaged."""
        base = agreement.history.base
        stored = Snapshot(time_us=base.copied.time_us if base.copied else 0)
        self._agreement, self._application = agreement, application
        self.effects: deque[tuple[Entry, Effects]] = deque()
        """Those that execution has not taken yet."""
        self.inputs: dict[int, Input] = {}
        """By sequence number. An operation has none if the log no longer holds its slot."""
        super().__init__(base)
        for _, value in scan(KEY, KEY + b"\0"):
            try:
                stored = msgspec.msgpack.decode(value, type=Snapshot)
            except (msgspec.DecodeError, UnicodeDecodeError) as error:
                raise StorageError(f"the record of the unsettled operations cannot be decoded: {error}") from error
        if stored.slot >= base.slot:
            self._continue_from(stored)

    def restart_at(self, state: AgreementState) -> None:
        """See `Journal`. Without the skipped slots, nothing is known to be settled until `resume`."""
        super().restart_at(state)
        self.base = self.end = self.base._replace(sequence=UNKNOWN)
        self.backlog: Backlog | None = None
        self._snapshots: dict[int, Snapshot] = {}
        """At every checkpoint above the base."""
        self._marks: dict[int, bytes] = {}
        """For the operations that have a result, and that no entry covers yet."""
        self.effects.clear()
        self.inputs.clear()

    def _continue_from(self, snapshot: Snapshot) -> None:
        self.base = self.end = Position(snapshot.slot, snapshot.settled, snapshot.time_us)
        self._entries = []
        self.backlog = Backlog(snapshot, self._agreement.signatures, self._application.is_well_formed)

    def resume(self, manifest: Manifest) -> None:
        """See `Journal`. The slots that were delivered meanwhile are interpreted now."""
        if self.backlog is None:
            entries = self._entries
            self._continue_from(msgspec.msgpack.decode(manifest.extra, type=Snapshot))
            self._agreement.outbox.write(Put(KEY, manifest.extra))
            for entry in entries:
                self.append(entry.delivery)

    @property
    def extra(self) -> bytes | None:
        return None if self.backlog is None else msgspec.msgpack.encode(self.backlog.snapshot(self.end.time_us))

    def _add(self, entry: Entry) -> Entry:
        delivery, backlog, copied = entry.delivery, self.backlog, entry.updates
        entry.sequence, entry.updates, entry.used_bytes = self.end.sequence, (), None
        if backlog is None:
            return super()._add(entry)
        if delivery.slot <= self.base.slot:
            self._recall_inputs(backlog, delivery)
            return entry
        effects = backlog.deliver(delivery)
        entry.used_bytes = effects.used_bytes
        for operation, accepted in effects.admitted:
            self._keep_input(operation, accepted, delivery.head)
        for operation, decision, _ in effects.decided:
            self._marks[operation.sequence] = bytes([decision.outcome]) + decision.reply
        entry.sequence, lost = backlog.settled, bytes([LOST.outcome]) + LOST.digest
        if delivery.updates is None:
            entry.updates = [(operation.sequence, update) for operation, _, update in effects.decided if update]
            entry.marks = b"".join([self._marks.pop(number, lost) for number in range(entry.first, entry.sequence + 1)])
        else:  # The primary has settled them, and a standby's backlog is empty.
            entry.updates = copied
        if delivery.is_checkpoint:
            self._snapshots[delivery.slot] = backlog.snapshot(entry.time_us)
        self.effects.append((entry, effects))
        return super()._add(entry)

    def _recall_inputs(self, backlog: Backlog, delivery: Delivery) -> None:
        """Keep the inputs of the unsettled operations in a slot that the stored backlog already covers."""
        requests = {accepted.summary.digest: accepted for accepted in delivery.accepted}
        for operation in backlog.unsettled:
            if operation.request in requests:
                self._keep_input(operation, requests[operation.request], delivery.head)

    def _keep_input(self, operation: Operation, accepted: Accepted, head: Head) -> None:
        assert accepted.request is not None
        time_us, payload = accepted.time_us + operation.index, accepted.request.operations[operation.index]
        self.inputs[operation.sequence] = Input(time_us, head.seed(operation.sequence), payload)

    def drop_through(self, slot: int) -> None:
        """See `Journal`. The write goes into the same atomic batch as the truncation of the log."""
        if slot in self._snapshots:
            self._agreement.outbox.write(Put(KEY, msgspec.msgpack.encode(self._snapshots[slot])))
            self._snapshots = {later: snapshot for later, snapshot in self._snapshots.items() if later > slot}
        super().drop_through(slot)

    @property
    def awaited(self) -> set[bytes]:
        untaken = {operation.request for _, effects in self.effects for operation, _, _ in effects.decided}
        return untaken | {operation.request for operation in (self.backlog.unsettled if self.backlog else ())}


class Answer(NamedTuple):
    """The local result of an unsettled operation."""

    verdict: Verdict
    update: bytes
    reply: bytes

    @classmethod
    def of(cls, update: bytes, reply: bytes) -> Answer:
        """Compute the digests."""
        return cls(Verdict(sha256(update).digest(), sha256(reply).digest()), update, reply)


def _dissent(verdict: Verdict, decision: Decision) -> str:
    """Return the case of a result that is not the settled one, or an empty string."""
    if verdict.update != decision.update:
        return "update_dissent"
    return "reply_dissent" if verdict.reply != decision.reply else ""


class Settler:
    """Decides when this server votes, abstains, and submits a settlement.

    It works on one round at a time. A round ends when the oldest unsettled operation or the epoch changes.

    Only liveness depends on its timers. Once every correct server has voted or abstained, either `f + 1` of them hold
    the same update or their votes prove a split, so one of them can submit a valid settlement. All of them try in turn.
    """

    def __init__(
        self,
        context: AgreementContext,
        execution_limit_ms: int,
        send: Callable[[ResultVote], None],
        submit: Callable[[bytes, tuple[bytes, ...]], None],
    ) -> None:
        """`send` passes a vote to all peers, and `submit` has a command ordered with its attachments."""
        self._context, self._execution_limit_ms, self._send, self._submit = context, execution_limit_ms, send, submit
        self._votes: dict[int, ResultVote] = {}
        """The last vote of every server, which may belong to a later round. Signatures are checked before use."""
        self.last_submitter = ""
        """Like the leader, it submits without waiting. A leader without a domain therefore delays only one round."""
        self._begin_round(0)

    def _begin_round(self, first: int) -> None:
        context = self._context
        self._round, self._began_ms = (context.epoch, first), context.now_ms
        self._contested_ms: int | None = None
        """Since when `f + 1` servers have voted, so that a correct one has finished."""
        self._resend_ms = self._resubmit_ms = 0
        self._resubmit_pause_ms = 2 * context.timeout_ms

    def receive(self, sender: int, vote: ResultVote) -> None:
        """Keep a peer's vote."""
        if len(vote.verdicts) <= verdicts_max(self._context.membership):
            self._votes[sender] = vote

    def reported_first(self) -> int:
        """Return the oldest unsettled operation according to `f + 1` peers, or 0. For a server without a backlog."""
        context = self._context
        firsts = [vote.first for server, vote in self._votes.items() if server in context.peers]
        return max((first for first in firsts if firsts.count(first) >= context.membership.weak_count), default=0)

    @property
    def is_overdue(self) -> bool:
        """Whether the round has lasted so long that passive servers should help."""
        return bool(self._round[1]) and self._context.now_ms - self._began_ms >= self._round_timeout_ms

    def is_contested(self, wait_ms: int) -> bool:
        """Return whether `f + 1` servers have voted at least this long ago, and still no `f + 1` agree."""
        if not self._has_waited(wait_ms):
            return False
        cast = [vote.verdicts[0] for vote in self._current_votes().values()]
        return not any(one is not None and cast.count(one) >= self._context.membership.weak_count for one in cast)

    @property
    def _round_timeout_ms(self) -> int:
        """Long enough for every server to have had its turn."""
        return self._context.settings.stall_ms * (len(self._context.membership.servers) + 1)

    def _has_waited(self, wait_ms: int) -> bool:
        return self._contested_ms is not None and self._context.now_ms - self._contested_ms >= wait_ms

    def step(self, first: int, answers: Sequence[Answer | None], unable_count: int) -> None:
        """Vote and submit whatever is due.

        Args:
            first: the oldest unsettled operation; 0 if there is none.
            answers: the local results from there on. None stands for an operation that kills the domain.
            unable_count: how many of the oldest operations cannot be executed, for lack of a domain or the payload.
        """
        context = self._context
        if self._round != (context.epoch, first):
            self._begin_round(first)
        if not first or not context.is_voter:
            return
        self._vote(first, answers, unable_count)
        votes = self._current_votes()
        if self._contested_ms is None and context.membership.is_weak_certificate(votes):
            self._contested_ms = context.now_ms
        if self._has_waited(self._turn_ms) and context.now_ms >= self._resubmit_ms:
            self._maybe_submit(first, votes, {one.verdict.update: one.update for one in answers if one is not None})

    def _current_votes(self) -> dict[int, ResultVote]:
        members, votes = self._context.membership.weights, self._votes.items()
        return {server: vote for server, vote in votes if (vote.epoch, vote.first) == self._round and server in members}

    # -- voting ----------------------------------------------------------------------------------------------------

    def _vote(self, first: int, answers: Sequence[Answer | None], unable_count: int) -> None:
        """Sign once per round, for all results so far. Only a result that replaces an abstention is signed again."""
        context, membership = self._context, self._context.membership
        vote = self._current_votes().get(context.own)
        if vote is None or vote.verdicts[0] is None:
            # Vote for the local results. Without any, abstain if that is due.
            verdicts = self._verdicts(answers) or (None,) * (unable_count if self._is_abstention_due() else 0)
            if verdicts and (vote is None or verdicts[0] is not None):
                vote = ResultVote(context.epoch, first, verdicts[: verdicts_max(membership)])
                signature = context.signatures.sign(membership.server_keys[context.own], vote.statement(membership))
                self._votes[context.own] = vote = replace(vote, signature=signature)
                self._resend_ms = 0
        if vote is not None and context.now_ms >= self._resend_ms:
            self._resend_ms = context.now_ms + context.settings.stall_ms
            self._send(vote)

    def _verdicts(self, answers: Sequence[Answer | None]) -> tuple[Verdict | None, ...]:
        """Return the verdicts for `answers`. They end with an abstention at the first missing or oversized result."""
        verdicts, limit = list[Verdict | None](), update_bytes_max(self._context.membership)
        for answer in answers:
            if answer is None or (answer.update and len(answer.update) > limit):
                return (*verdicts, None)
            verdicts.append(answer.verdict)
        return tuple(verdicts)

    def _is_abstention_due(self) -> bool:
        """An abstention helps a faulty server to void an operation, so it waits until the others seem to need it."""
        is_expired = self._context.now_ms - self._began_ms >= self._execution_limit_ms
        return is_expired or self.is_contested(self._round_timeout_ms)

    # -- submitting ------------------------------------------------------------------------------------------------

    @property
    def _turn_ms(self) -> int:
        """How long this server waits before it submits, counted from when `f + 1` servers have voted."""
        context = self._context
        if context.own == context.leader or client_name_of(context.own) == self.last_submitter:
            return 0
        others = [server for server in context.membership.weights if server != context.leader]
        return context.settings.stall_ms * (others.index(context.own) + 1)

    def _maybe_submit(self, first: int, votes: dict[int, ResultVote], updates: dict[bytes, bytes]) -> None:
        """Submit a settlement for as many operations as the votes decide and the size limit allows."""
        context, membership = self._context, self._context.membership
        count, attached, room = 0, {EMPTY: b""}, update_bytes_max(membership)
        for decision in decide(membership, votes, updates.keys() | {EMPTY}):
            update = updates.get(decision.update, b"")
            room -= len(update)
            if (update and room < 0) or (decision.is_premature and not self._has_waited(self._round_timeout_ms)):
                break
            count, attached[decision.update] = count + 1, update
        if count and self._are_signed(votes):
            # A request from before a restart can supersede this one, so it is submitted again if the round goes on.
            # The pause doubles, because a new request restarts the timer that detects a censoring leader.
            self._resubmit_ms = context.now_ms + self._resubmit_pause_ms
            self._resubmit_pause_ms *= 2
            encode = msgspec.msgpack.encode
            self._submit(encode(Settle(first, count)), (encode(list(votes.items())), *filter(None, attached.values())))

    def _are_signed(self, votes: dict[int, ResultVote]) -> bool:
        context = self._context
        for server, vote in votes.items():
            if not is_signed(context.signatures, context.membership, server, vote):
                del self._votes[server]
                context.blame(server, f"the signature of its vote on operation {vote.first} is invalid")
                return False
        return True


class TentativeFeed(Feed):
    """A feed that also executes unsettled operations.

    `sent` and `confirmed` stay within the settled history. Tentative operations lie beyond them, and begin with the
    oldest unsettled one. If the domain's update is the settled one, both move past the operation. Otherwise the domain
    rewinds, and applies the settled updates like a passive one. Only settled state is synced or sent as a snapshot.
    """

    def __init__(self, context: Context, domain: DomainId, *, is_filled: bool) -> None:
        super().__init__(context, domain, is_filled=is_filled)
        self.answered: deque[tuple[int, Answer]] = deque()
        self.concluded: deque[tuple[int, Verdict]] = deque()
        """The results that have left `answered` because their operations are settled, until `BestEffort` takes them.
        Each was computed on the settled history, so a difference is the domain's own."""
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
        return super().is_owing or bool(self._running) or self._is_rewinding

    @property
    def is_final(self) -> bool:
        return super().is_final and not self.tentative_count and not self._is_rewinding

    def may_have_tried(self, sequence: int) -> bool:
        """Return whether the domain was sent this operation, or a later one, to execute since it last booted."""
        return sequence <= self._last_executed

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
        if self._running and not self.is_streaming and not self.reading_count:
            position, has_hung = self._running[0][0], self.silent_ms > self._context.settings.execution_limit_ms
            deaths = self.deaths + 1 if position == self.deadly else 1
            self.deadly, self.deaths = position, DEATHS_MAX if has_hung else deaths
            self._probe_through = max(self._probe_through, self._running[-1][0])
        elif self._last_executed and not self._owed and not self.reading_count:
            # It may be a late effect, so the domain is not replaced for it.
            self.deadly, self.deaths = self._last_executed, 1
        self.answered.clear()
        self._running.clear()
        self._is_rewinding, self._last_executed = False, 0
        super().on_gone()

    def take(self, frame: FromWrapper) -> bool:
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
        if self.tentative_count and not self._is_rewinding:
            self._is_rewinding = True
            self.answered.clear()
            self.send(Rewind(self.sent + 1))
        return not self._is_rewinding

    def _send_through(self, limit: int) -> None:
        """Keep the tentative work that the log has confirmed, rewind at the first that differs, and go on as `Feed`."""
        while self.answered and self.answered[0][0] <= limit:
            sequence, answer = self.answered[0]
            self.concluded.append((sequence, answer.verdict))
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


class BestEffort(Execution):
    """Counts a slot as executed once its settled updates are in the journal, as a passive server does."""

    _journal: SettledJournal

    def __init__(self, context: Context, replies: Replies, outcomes: Outcomes) -> None:
        super().__init__(context, replies, outcomes)
        self._settler = Settler(context.agreement, context.settings.execution_limit_ms, self._send, self._submit)
        self._answers: deque[Answer] = deque()
        """This server's results for the oldest unsettled operations. They outlast the domain's tentative state, because
        a vote may still win, and its update and reply are then needed."""
        self._author: Feed | None = None
        """The domain that has computed `_answers`. It may have been replaced since."""
        self._unchecked: dict[int, tuple[Decision, Input | None]] = {}
        """By sequence number: the operations that were settled before this server had its domain's result."""
        self._alert_slot = 0
        """A passive server executes up to this slot, because the active ones have disagreed."""

    def _send(self, vote: ResultVote) -> None:
        self._context.send(self._context.agreement.peers, vote)

    def _submit(self, data: bytes, attachments: tuple[bytes, ...]) -> None:
        self._context.submit_command(SESSION, Command(data), attachments)

    def on_vote(self, sender: int, vote: ResultVote) -> None:
        self._settler.receive(sender, vote)

    @property
    def is_alert(self) -> bool:
        return self._settler.is_overdue or self._journal.end.slot < self._alert_slot

    # -- what the log has settled ----------------------------------------------------------------------------------

    def advance(self, feed: Feed) -> None:
        """See `Execution`. Replies need no domain."""
        assert isinstance(feed, TentativeFeed)
        while self._journal.effects:
            self._on_effects(*self._journal.effects.popleft(), feed)
        self._check_late_results(feed)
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

    def _on_effects(self, entry: Entry, effects: Effects, feed: TentativeFeed) -> None:
        """Compare and answer the operations that a slot has settled, and pass the slot on to the passive servers."""
        context, runs = self._context, list[tuple[bytes, int, list[Result]]]()
        is_new = entry.slot > context.restart_slot
        self._settler.last_submitter = effects.submitter or self._settler.last_submitter
        for operation, decision, _ in effects.decided:
            is_refused = decision.outcome in (Outcome.MALFORMED, Outcome.UNAVAILABLE)
            reply = None if is_refused else self._on_settled(operation, decision, feed, is_new=is_new)
            # A run is a request's digest, an index, and the results of consecutive operations from that index on.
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

    def _on_settled(
        self, operation: Operation, decision: Decision, feed: TentativeFeed, *, is_new: bool
    ) -> bytes | None:
        """Compare the local result with the settled one, and return the reply if this server has it."""
        given, answer = self._journal.inputs.pop(operation.sequence, None), None
        case, author = _CASES.get(decision.outcome, ""), None
        if self._answers:
            answer, author = self._answers.popleft(), self._author
            if answer.verdict.update != decision.update:
                self._answers.clear()
            case = case or self._judge(answer.verdict, decision, given, author or feed)
        elif not case and is_new and feed.may_have_tried(operation.sequence):
            self._unchecked[operation.sequence] = (decision, given)
        if case and is_new:
            self._report(operation.sequence, case, given, author or feed, len(answer.update) if answer else 0)
        return answer.reply if answer is not None and answer.verdict.reply == decision.reply else None

    @staticmethod
    def _judge(verdict: Verdict, decision: Decision, given: Input | None, feed: Feed) -> str:
        """Like `_dissent`. But it is no fault to have lost a daemon, or to have kept one that others have lost (Z8)."""
        case = _dissent(verdict, decision)
        if not (case and given and given.payload[: len(CONTINUATION_PREFIX)] == CONTINUATION_PREFIX):
            return case
        if verdict == _DAEMON_LOST:
            feed.daemon_lost_us = given.time_us
        return "" if _DAEMON_LOST in (verdict, Verdict(decision.update, decision.reply)) else case

    def _check_late_results(self, feed: TentativeFeed) -> None:
        """Compare the results that came after their settlement. Otherwise a slow domain could differ unnoticed."""
        while feed.concluded:
            sequence, verdict = feed.concluded.popleft()
            if sequence in self._unchecked:
                decision, given = self._unchecked.pop(sequence)
                if case := self._judge(verdict, decision, given, feed):
                    self._report(sequence, case, given, feed)
        if self._unchecked:
            self._unchecked = {sequence: one for sequence, one in self._unchecked.items() if sequence > feed.sent}

    def _report(self, sequence: int, case: str, given: Input | None, feed: Feed, update_bytes: int = 0) -> None:
        is_dissent = case not in _CASES.values()
        self._outcomes.contradictions += is_dissent
        feed.is_outvoted |= is_dissent
        data = {"request": request_line(given.payload) if given else "", "dissenters": [feed.domain] * is_dissent}
        limit = update_bytes_max(self._context.agreement.membership)
        if update_bytes > limit:
            data["cause"] = _TOO_LARGE.format(size=update_bytes, limit=limit)
        self._context.report("request_disputed", sequence=sequence, case=case, **data)

    # -- what is not settled yet -----------------------------------------------------------------------------------

    def speculate(self, feed: Feed, *, is_paused: bool) -> bool:
        assert isinstance(feed, TentativeFeed)
        context, backlog, answers = self._context, self._journal.backlog, self._answers
        self.advance(feed)
        context.agreement.now_ms = context.now_ms
        if backlog is None:
            self._settler.step(self._settler.reported_first(), (), 1)
            return True
        unsettled = backlog.unsettled
        if feed.is_current:
            if not answers:
                self._author = feed
            answers.extend([answer for _, answer in itertools.islice(feed.answered, len(answers), None)])
            # A domain that has lost answers on which this server has voted waits until these are settled.
            if not is_paused and feed.power is Power.RUNNING and len(feed.answered) == len(answers):
                self._execute(feed, unsettled)
        is_deadly = len(answers) < len(unsettled) and feed.is_deadly(unsettled[len(answers)].sequence)
        # This server cannot execute the oldest operations whose inputs are lost, nor the first without a usable domain.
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
