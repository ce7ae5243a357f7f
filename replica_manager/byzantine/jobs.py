"""Runs the periodic jobs of a wrapped service, at most once per interval (`docs/internals/rules.md`, K6).

A job is due whenever the wall clock passes a multiple of its interval. Every server derives the same request from
that time, and sends the others its signature. With `f + 1` signatures, the request is valid in the operator's name. So
faulty servers can neither run a job early nor withhold it. The request's number is the time at which it was due, and a
session never delivers a number twice.

The servers sign four other requests in the same way. These share one session, and each adds its own offset to the time
from which its number is derived:

- Offset 0 asks the service for the schedule of its jobs.
- Offset 1 is the report that ends the clients' writes after a loss. A server signs it if its own domain has reported
  one, so its `f + 1` signatures stand for `f + 1` domains.
- Offset 2 restarts the daemons gracefully, for a server whose domain has not kept them (Z8).
- Offset 3 is the same restart, repeated each second for a server that replaces its domain. That *holds* the daemons:
  they stop, and do not start again (X6).
"""

import contextlib
import re
from collections import deque
from collections.abc import Callable
from hashlib import sha256
from typing import Annotated

import msgspec

from agreement.pbft.certificates import joint_request
from agreement.pbft.membership import OPERATOR
from agreement.pbft.messages import JOINT_KIND, JOINT_SESSIONS, OPERATIONS_MAX, Request, Summary
from agreement.pbft.state import Delivery
from exec_wrapper.protocol.http_messages import HttpReply, canonical_reply
from exec_wrapper.protocol.operator_requests import (
    EXIT_STATUS_HEADER,
    JOB,
    LOSSES,
    REPORT,
    RESTART_JOB,
    SCHEDULE,
    OperatorRequest,
    decode_operator_request,
)
from exec_wrapper.protocol.wire import CONTINUATION_PREFIX
from replica_manager.byzantine.client_messages import Result
from replica_manager.byzantine.context import Context
from replica_manager.byzantine.feed import Feed
from replica_manager.byzantine.messages import Cosigned
from replica_manager.byzantine.replies import Replies
from replica_manager.protocol.requests import Outcome
from replica_manager.protocol.restart_job import STOPPED, restart_status

SCHEDULE_SESSION, JOB_SESSION = JOINT_SESSIONS
ASK_INTERVAL_US = 10_000_000
"""The schedule is requested at most once in this time. One server's wish suffices, and it may be faulty."""
SIGNATURES_KEPT = 8
"""Per peer. A peer whose clock is ahead has moved on to a later request when this server signs one."""
STOP_US = 15_000_000
"""For this long after a planned restart, a daemon may still be stopping."""
RESTARTS_SUSPICIOUS = 3
"""A domain that has needed this many restarts counts as outvoted."""
HELD_INTERVALS_MAX = 30
"""Peers can have the daemons held in at most this many of the last 60 intervals of `ASK_INTERVAL_US`."""
STOPPED_MS = 2000
"""For this long after a reply has said that no daemon runs, none starts."""
_SECOND_US = 1_000_000
_HOLD = 3
"""The number of a request that holds the daemons is this far after a full second."""
_ASK = (OperatorRequest(SCHEDULE).encode(),)
_REPORT = (OperatorRequest(LOSSES, REPORT, ["1", "servers"]).encode(),)
_RESTART = (OperatorRequest(JOB, RESTART_JOB).encode(),)
_EXIT_STATUS = re.compile(rb"(?im)^%b: *(-?[1-9][0-9]{0,5})" % EXIT_STATUS_HEADER)
_ERROR_STATUS = re.compile(rb"HTTP/1\.[01] ([45][0-9]{2})")
_decode_schedule = msgspec.json.Decoder(dict[str, Annotated[int, msgspec.Meta(ge=1)]]).decode


class Jobs:
    """Signs the requests that are due, and submits those that have enough signatures."""

    def __init__(self, context: Context, replies: Replies, is_wrapped: Callable[[], bool]) -> None:
        self._context, self._replies, self._is_newest_domain_wrapped = context, replies, is_wrapped
        self._is_wrapped = False
        """Whether the service runs under the generic adapter, which alone has jobs."""
        self._image = ""
        self.reports_loss = False
        """Whether the local domain has reported a lost write that should end the writes, and has not yet done so."""
        self._schedule: dict[str, int] | None = None
        self._after_us = 0
        """No job is due up to this time. It stands in for the session's number while the session is empty."""
        self._restarts_us: list[int] = []
        """The times of the last planned restarts of the daemons."""
        self._has_daemons = False
        """Whether this process has seen a run of a daemon in the log."""
        self._held_us: deque[int] = deque([0], HELD_INTERVALS_MAX)
        """The last request that has held the daemons, in each of the last intervals that have one."""
        self._stopped_until_ms = 0
        self._signatures: dict[int, deque[Cosigned]] = {}
        self._running: dict[int, tuple[Summary, tuple[bytes, ...], int]] = {}
        """By session, the delivered request whose last result is still due, its operations if known, and its time."""

    def on_domain_linked(self) -> None:
        """Note whether the newest domain runs a wrapped service. A roll-out can change that."""
        self._is_wrapped = self._is_newest_domain_wrapped()

    # -- signing ---------------------------------------------------------------------------------------------------

    def on_cosigned(self, sender: int, message: Cosigned) -> None:
        """Keep a peer's signature. It is verified when it is needed."""
        kept = self._signatures.setdefault(sender, deque(maxlen=SIGNATURES_KEPT))
        if message not in kept:
            kept.append(message)

    def on_heartbeat(self, serving: Feed, *, wants_hold: bool = False) -> None:
        """Look at the results of what was delivered, and sign what is due. `wants_hold` is this server's wish."""
        agreement = self._context.agreement
        if serving.hello is not None and serving.hello.image != self._image:
            self._image, self._schedule = serving.hello.image, None
        for session, (summary, operations, time_us) in list(self._running.items()):
            if (results := self._replies.results_of(summary)) is not None:
                del self._running[session]
                if session == SCHEDULE_SESSION and summary.number % _SECOND_US == _HOLD:
                    self._on_held(summary.number, results, time_us)
                    continue
                if operations == _RESTART:
                    self._on_restarted(serving)
                    continue
                for operation, result in zip(operations, results, strict=False):
                    self._on_result(operation, result)
        key = agreement.membership.server_keys.get(agreement.own)
        may_sign = agreement.membership.is_serving and key is not None and agreement.signatures.signer.can_sign(key)
        if self._is_wrapped and serving.has_state and may_sign:
            shared = (self._schedule_request(), self._loss_request(), self._restart_request(serving))
            for request in filter(None, (*shared, self._hold_request(is_wanted=wants_hold), self._job_request())):
                self._sign(request)

    def _last_us(self, session: int) -> int:
        """Return the number, which is a time, of the last request that the session has delivered; 0 if it has none."""
        return self._context.agreement.history.ledger.sessions.get((OPERATOR, session), (0, b""))[0]

    def _schedule_request(self) -> Request | None:
        agreement = self._context.agreement
        number = agreement.wall_us() // ASK_INTERVAL_US * ASK_INTERVAL_US
        if number <= self._last_us(SCHEDULE_SESSION) or SCHEDULE_SESSION in self._running:
            return None
        request = Request(OPERATOR, SCHEDULE_SESSION, number, 0, _ASK)
        is_wanted = self._schedule is None and not agreement.is_passive  # A passive server gets no whole replies.
        return request if is_wanted or self._signers(request) else None

    def _loss_request(self) -> Request | None:
        """Return the report of a lost write if it is due. It is signed only on this server's own evidence."""
        number = self._context.agreement.wall_us() // ASK_INTERVAL_US * ASK_INTERVAL_US + 1
        is_due = self.reports_loss and number > self._last_us(SCHEDULE_SESSION)
        return Request(OPERATOR, SCHEDULE_SESSION, number, 0, _REPORT) if is_due else None

    def _restart_request(self, serving: Feed) -> Request | None:
        """Return the restart of the daemons if this server needs it, or if a peer has signed it.

        A peer may lie, so all peers together get only as many restarts per `dissent_interval_ms` as there are servers.
        """
        agreement = self._context.agreement
        number = agreement.wall_us() // ASK_INTERVAL_US * ASK_INTERVAL_US + 2
        if number <= self._last_us(SCHEDULE_SESSION) or SCHEDULE_SESSION in self._running:
            return None
        request = Request(OPERATOR, SCHEDULE_SESSION, number, 0, _RESTART)
        since_us = number - 1000 * self._context.settings.dissent_interval_ms
        is_allowed = sum(time_us > since_us for time_us in self._restarts_us) < len(agreement.membership.servers)
        return request if self._wants_restart(serving) or (is_allowed and self._signers(request)) else None

    def _wants_restart(self, serving: Feed) -> bool:
        """Return whether the domain has lost a daemon, too long after the last restart or hold to be due to that."""
        return serving.daemon_lost_us > max([self._held_us[-1], *self._restarts_us]) + STOP_US

    def _on_restarted(self, serving: Feed) -> None:
        agreement = self._context.agreement
        serving.forced_restart_count += self._wants_restart(serving)
        serving.is_outvoted |= serving.forced_restart_count >= RESTARTS_SUSPICIOUS
        self._restarts_us = [*self._restarts_us[-len(agreement.membership.servers) :], agreement.wall_us()]

    @property
    def may_daemons_run(self) -> bool:
        """Whether a snapshot or a new domain could cost a daemon its memory."""
        context = self._context
        return (
            self._has_daemons and context.agreement.membership.is_serving and context.now_ms >= self._stopped_until_ms
        )

    def _hold_request(self, *, is_wanted: bool) -> Request | None:
        """Return the hold if this server wants it, or if a peer has signed it. Peers get at most half of the time."""
        number = self._context.agreement.wall_us() // _SECOND_US * _SECOND_US + _HOLD
        if not self._has_daemons or number <= self._last_us(SCHEDULE_SESSION) or SCHEDULE_SESSION in self._running:
            return None
        request = Request(OPERATOR, SCHEDULE_SESSION, number, 0, _RESTART)
        is_allowed = self._held_us[0] < number - 2 * HELD_INTERVALS_MAX * ASK_INTERVAL_US
        return request if is_wanted or (is_allowed and self._signers(request)) else None

    def _on_held(self, number: int, results: list[Result], time_us: int) -> None:
        if number // ASK_INTERVAL_US == self._held_us[-1] // ASK_INTERVAL_US:
            self._held_us.pop()
        self._held_us.append(number)
        is_stopped = any(_says_stopped(result, time_us + self._context.clock_offset_us) for result in results)
        self._stopped_until_ms = self._context.now_ms + STOPPED_MS * is_stopped

    def _job_request(self) -> Request | None:
        """Return the request for the jobs that have been due for longest, if any.

        Only the latest due time of each job counts, so missed runs merge. The earliest of these times goes first, or a
        frequent job would move the session's number past a rarer one.
        """
        agreement = self._context.agreement
        now_us = agreement.wall_us()
        after_us = self._last_us(JOB_SESSION) or self._after_us or now_us
        self._after_us = min(after_us, now_us + 1000 * agreement.membership.rules.max_clock_skew_ms)
        intervals = {name: interval_s * _SECOND_US for name, interval_s in (self._schedule or {}).items()}
        due = [time_us for every_us in intervals.values() if (time_us := now_us // every_us * every_us) > after_us]
        if not due or JOB_SESSION in self._running:
            return None
        names = sorted(name for name, interval_us in intervals.items() if min(due) % interval_us == 0)
        operations = tuple(OperatorRequest(JOB, name).encode() for name in names[:OPERATIONS_MAX])
        return Request(OPERATOR, JOB_SESSION, min(due), 0, operations)

    def _signers(self, request: Request) -> dict[int, bytes]:
        """Return the valid signatures of the peers. Only the first of each is tried."""
        agreement, digest = self._context.agreement, request.digest
        first = {
            peer: next((one.signature for one in kept if (one.epoch, one.digest) == (agreement.epoch, digest)), b"")
            for peer, kept in self._signatures.items()
        }
        return {
            peer: one for peer, one in first.items() if one and agreement.is_signed(peer, JOINT_KIND, 0, 0, digest, one)
        }

    def _sign(self, request: Request) -> None:
        context, agreement = self._context, self._context.agreement
        own = agreement.sign(JOINT_KIND, 0, 0, request.digest)
        context.send(agreement.peers, Cosigned(agreement.epoch, request.digest, own))
        signatures = self._signers(request) | {context.own: own}
        if agreement.membership.is_weak_certificate(signatures):
            context.replica.submit(joint_request(request, signatures), context.now_ms)

    # -- results ---------------------------------------------------------------------------------------------------

    def on_delivered(self, delivery: Delivery) -> None:
        """Wait for the results of a slot's jobs. Until then no further job is signed, so slow ones do not pile up."""
        for summary, request, _, time_us, _ in delivery.accepted if self._is_wrapped else ():
            if request is not None and not self._has_daemons:
                self._has_daemons = CONTINUATION_PREFIX in (
                    operation[: len(CONTINUATION_PREFIX)] for operation in request.operations
                )
            is_joint = summary.client == OPERATOR and summary.session in JOINT_SESSIONS and summary.command is None
            if is_joint and summary.operation_count:
                self._running[summary.session] = (summary, () if request is None else request.operations, time_us)

    def _on_result(self, operation: bytes, result: Result) -> None:
        head, _, body = bytes(result.reply or b"").partition(b"\r\n\r\n")
        if (operation,) == _ASK:
            with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError):  # It is requested again.
                self._schedule = _decode_schedule(body)
        elif (
            (request := decode_operator_request(operation))
            and request.kind == JOB
            and (reason := _failure(result.outcome, head))
        ):
            self._context.report("periodic_job_failed", job=request.name, reason=reason)


def _says_stopped(result: Result, time_us: int) -> bool:
    """Return whether the reply to `RESTART_JOB` says that no daemon runs. A passive server has only its digest."""
    if result.reply is not None:
        return restart_status(result.outcome, bytes(result.reply)) in STOPPED
    replies = (canonical_reply(HttpReply(one, one.phrase.encode(), [], []), b"", time_us, 2**31) for one in STOPPED)
    return any(result.digest == sha256(one).digest() for one in replies)


def _failure(outcome: Outcome, head: bytes) -> str:
    """Return why a job has failed, given the head of its reply; an empty string if it has not, or nothing is known."""
    if outcome not in (Outcome.ANSWERED, Outcome.REPLY_LOST):
        return f"its outcome is {outcome.name.lower()}"
    if found := _EXIT_STATUS.search(head):
        return f"exit status {found[1].decode()}"
    return f"HTTP status {found[1].decode()}" if (found := _ERROR_STATUS.match(head)) else ""
