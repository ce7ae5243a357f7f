"""Best-effort determinism: when a server votes, abstains, and submits a settlement.

Only liveness depends on these timers. Once every correct server has voted or abstained, either `f + 1` of them hold the
same update or their votes prove a split, so one of them can submit a valid settlement. All of them try in turn.
"""

from collections.abc import Callable, Sequence
from hashlib import sha256
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from agreement.pbft.context import Context
from agreement.pbft.membership import client_name_of
from replica_manager.byzantine.settlement import (
    EMPTY,
    ResultVote,
    Settle,
    Verdict,
    decide,
    is_signed,
    update_bytes_max,
    verdicts_max,
)


class Answer(NamedTuple):
    """The local result of an unsettled operation."""

    verdict: Verdict
    update: bytes
    reply: bytes

    @classmethod
    def of(cls, update: bytes, reply: bytes) -> "Answer":
        """Compute the digests."""
        return cls(Verdict(sha256(update).digest(), sha256(reply).digest()), update, reply)


class Settler:
    """Works on one round at a time. A round ends when the oldest unsettled operation or the epoch changes."""

    def __init__(
        self,
        context: Context,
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
        return max((one for one in firsts if firsts.count(one) >= context.membership.weak_count), default=0)

    @property
    def is_overdue(self) -> bool:
        """Whether the round has lasted so long that passive servers should help."""
        return bool(self._round[1]) and self._context.now_ms - self._began_ms >= self._patience_ms

    def is_contested(self, wait_ms: int) -> bool:
        """Return whether `f + 1` servers have voted at least this long ago, and still no `f + 1` agree."""
        if not self._has_waited(wait_ms):
            return False
        cast = [vote.verdicts[0] for vote in self._current_votes().values()]
        return not any(one is not None and cast.count(one) >= self._context.membership.weak_count for one in cast)

    @property
    def _patience_ms(self) -> int:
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
        verdicts, limit = list[Verdict | None](), update_bytes_max(self._context.membership)
        for answer in answers:
            if answer is None or (answer.update and len(answer.update) > limit):
                return (*verdicts, None)
            verdicts.append(answer.verdict)
        return tuple(verdicts)

    def _is_abstention_due(self) -> bool:
        """An abstention helps a faulty server to void an operation, so it waits until the others seem to need it."""
        is_expired = self._context.now_ms - self._began_ms >= self._execution_limit_ms
        return is_expired or self.is_contested(self._patience_ms)

    # -- submitting ------------------------------------------------------------------------------------------------

    @property
    def _turn_ms(self) -> int:
        context = self._context
        if context.own == context.leader or client_name_of(context.own) == self.last_submitter:
            return 0
        others = [server for server in context.membership.weights if server != context.leader]
        return context.settings.stall_ms * (others.index(context.own) + 1)

    def _maybe_submit(self, first: int, votes: dict[int, ResultVote], updates: dict[bytes, bytes]) -> None:
        context, membership = self._context, self._context.membership
        count, attached, room = 0, {EMPTY: b""}, update_bytes_max(membership)
        for decision in decide(membership, votes, updates.keys() | {EMPTY}):
            update = updates.get(decision.update, b"")
            room -= len(update)
            if (update and room < 0) or (decision.is_premature and not self._has_waited(self._patience_ms)):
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
