"""One execution of a request: decides what happens to each mail and call of the service. No I/O.

A request that needs the answer to a call is undone and stored, or *parked*. A *replay* executes it again, with the
answers to its earlier calls. Source: docs/internals/rules/outside.md.
"""

import hashlib
from collections.abc import Callable, Sequence
from typing import NamedTuple

from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.protocol.description import OutsideRule
from exec_wrapper.service_adapter import RequestContext

ACCEPTED = m.Answer(200, [("Content-Type", "application/json")], b"{}")
UNLISTED = m.error_answer(403, "unlisted-call", "No [[outside]] rule allows this call. It was not made.")
NO_GATEWAY = m.error_answer(503, "no-gateway", "No gateway is running. The call was not made.")
OUTBOX_FULL = m.error_answer(503, "outbox-full", "The outbox has no room for this call. It was not made.")


class Job(NamedTuple):
    """The content of a `work` message."""

    worker: str
    token: str
    failure: str


class Recorded(NamedTuple):
    """An earlier call of a request, with its answer and the time and seed of the `resume` that brought it."""

    digest: str
    is_effect: bool
    packed_answer: bytes
    timestamp_us: int
    seed: bytes


class Answered(NamedTuple):
    """What the service receives for a call."""

    answer: m.Answer
    context: RequestContext | None = None
    """If set, the service continues with this time and seed (G6)."""


class Request(NamedTuple):
    """Everything that determines an execution, apart from the state of the service."""

    payload: bytes
    """The client's or the operator's request. Empty for a job."""
    job: Job | None
    context: RequestContext
    """The context with which the service starts. In a replay, that of the first execution."""
    recorded: Sequence[Recorded] = ()


class Execution:
    """The adapter runs `request`, asks this object about each mail and call, and then returns it to the ledger.

    It changes no record, so an execution that the adapter repeats just needs a new one from `Ledger.begin`.
    """

    def __init__(
        self,
        request: Request,
        ordered: RequestContext,
        rules: Sequence[OutsideRule],
        has_room: Callable[[Sequence[int]], bool],
        has_gateway: Callable[[int], bool],
        resume: m.Message | None,
        is_tentative: bool,
    ) -> None:
        """Only the ledger creates executions."""
        self.request = request
        self.ordered = ordered
        """The context of the ordered request that causes this execution."""
        self.resume = resume
        """The message that causes a replay."""
        self.is_tentative = is_tentative
        """Another request has the hold, so this one is answered only if it changes nothing (G3)."""
        self.deferred: list[tuple[str, bytes]] = []
        """The kind and the packed content of each item for the outbox."""
        self.stopped_at: tuple[m.Call, OutsideRule] | None = None
        """The call that has no answer yet."""
        self.has_called = False
        """Whether the service has made a lookup or an effect. Its workers must then be replaced (G10)."""
        self._rules = rules
        self._has_room = has_room
        self._has_gateway = has_gateway
        self._unused = list(request.recorded)
        self._time_us = request.context.timestamp_us

    @property
    def has_missed_effect(self) -> bool:
        """Whether the service has not asked for one of the recorded effects (G7)."""
        return any(recorded.is_effect for recorded in self._unused)

    def take_answer(self) -> m.Answer | None:
        """Return the answer that a daemon's run brings, if any. That run repeats no call."""
        return m.unpack(m.Answer, self._unused.pop().packed_answer) if self._unused else None

    def send_mail(self, mail: m.Mail) -> bool:
        """Accept a mail, unless it exceeds `ITEM_BYTES_MAX` or the outbox is full."""
        return len(mail.data) <= m.ITEM_BYTES_MAX and self._defer(m.MAIL, m.pack(mail))

    def call(self, call: m.Call) -> Answered | None:
        """Return the answer to a call. None means that the adapter must stop the service and call `Ledger.park`.

        The adapter reports the answers `UNLISTED` and `OUTBOX_FULL` to the operator.
        """
        if self.stopped_at is not None:
            return None
        rule = m.find_rule(self._rules, call.method, call.url)
        if rule is None:
            return Answered(UNLISTED)
        if rule.kind == m.DEFERRED:
            is_accepted = len(call.body) <= m.ITEM_BYTES_MAX and self._defer(m.DEFERRED, m.pack(call))
            return Answered(ACCEPTED if is_accepted else OUTBOX_FULL)
        self.has_called = True
        recorded = self._match(digest_of(m.pack(call)))
        if recorded is not None:
            self._unused.remove(recorded)
            self._time_us = max(self._time_us, recorded.timestamp_us)  # A replay may ask for lookups in another order.
            context = self.request.context._replace(timestamp_us=self._time_us, seed=recorded.seed)
            return Answered(m.unpack(m.Answer, recorded.packed_answer), context)
        if self.resume is None and not self._has_gateway(self.ordered.timestamp_us):
            return Answered(NO_GATEWAY)
        self.stopped_at = call, rule
        return None

    def _match(self, digest: str) -> Recorded | None:
        """Equal calls get their answers in the recorded order. Among the effects, only the next one matches (G7)."""
        next_effect = next((recorded for recorded in self._unused if recorded.is_effect), None)
        candidates = (recorded for recorded in self._unused if recorded is next_effect or not recorded.is_effect)
        return next((recorded for recorded in candidates if recorded.digest == digest), None)

    def _defer(self, kind: str, packed: bytes) -> bool:
        if not self._has_room([len(packed), *(len(earlier) for _, earlier in self.deferred)]):
            return False
        self.deferred.append((kind, packed))
        return True


def digest_of(packed_call: bytes) -> str:
    """Return what identifies a call in a replay: a hash of its method, URL, headers and body."""
    return hashlib.sha256(packed_call).hexdigest()
