"""Decides what the adapter does with each ordered request, given the parked requests and the outbox. No I/O.

The adapter passes every request to `Ledger.begin`. It gets either a `Verdict`, or an `Execution` that it runs and then
passes to `finish`, `park` or `fail`, which return the `Verdict`. The ledger only reads the store; the verdict has its
changes. So whatever the ledger decides is part of the request's update, and is voted on and rewound with it.

A request that needs the answer to a call is undone and stored, or *parked*. A gateway *claims* the call, makes it, and
*resumes* the request with the answer. From its first *effect*, a call that may be made only once, a request has the
*hold*: no other request may write. Its *prefix* is the changes so far, which are applied if it is *abandoned*.

The records are `parked.ID` (a `_Parked`) and `history.ID` (a `_History`) for each parked request, `ended.TIME.ID` for
a request that has ended, `hold`, `no-gateway`, and those of `outbox` and `losses`. The rules G1 to G11 are
in docs/internals/rules/outside.md.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from exec_wrapper.adapters.outside import losses
from exec_wrapper.adapters.outside.execution import Execution, Job, Recorded, Request, digest_of
from exec_wrapper.adapters.outside.outbox import Outbox
from exec_wrapper.adapters.outside.records import Records, Writes, new_id
from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol import outside_messages as m
from exec_wrapper.protocol import streams
from exec_wrapper.protocol.description import OutsideRule
from exec_wrapper.protocol.operator_requests import (
    JOB,
    LOSSES,
    OUTBOX,
    PREFIX,
    SCHEDULE,
    SERVER,
    decode_operator_request,
)
from exec_wrapper.protocol.wire import OutboxReport
from exec_wrapper.service_adapter import RequestContext

STALL_US = 30_000_000
"""The part of a deadline that allows for a stall of the cell. It is the default of `[timeouts] stall_max_ms`."""
HEAD_START_US = 1_000_000
"""How long a poll omits a new call, so that the gateway whose client waits for it can claim it first."""
RECLAIM_US = 5_000_000
"""How long after its timeout another gateway may claim a lookup."""
KEPT_US, KEPT_MAX, KEPT_REPLY_BYTES_MAX = 60_000_000, 256, 128 * 1024
"""For how long, and for how many requests, the ledger remembers the end, and up to which size the reply."""
_LAST_COMMAND = "command"
_HOLD = "hold"
"""The id of the request that has the hold."""
_NO_GATEWAY = "no-gateway"
"""The deadline that a parked request has missed, until a gateway has sent a poll after it."""
_READS = (b"GET ", b"HEAD ", PREFIX + SCHEDULE.encode() + b" ", streams.PREFIX)

BUSY = http.error_reply(503, "busy", "Another request is waiting for an outside call. Nothing was changed; try again.")
BUSY.header_lines.append(b"Retry-After: 1")
WAITING = http.error_reply(
    504,
    "needs-gateway",
    "The request waits for an outside call, and may still be executed. Connect through the gateway.",
)
JOB_WAITING = http.HttpReply(202, b"Accepted", [], [b"The request waits for an outside call, and continues later.\n"])
COMMAND_WAITING = http.error_reply(
    504, "waiting", "It waits for an outside call, and continues later. Its output and exit status will not be shown."
)
NOT_EXECUTED = http.error_reply(503, "call-abandoned", "An outside call was not completed. Nothing was changed.")
INTERRUPTED = http.error_reply(
    502, "interrupted", "The request was interrupted. Its outside call may have been made, and earlier changes remain."
)
TOO_MANY_CALLS = http.error_reply(
    508, "too-many-calls", f"The request makes more than {m.CALLS_MAX} outside calls. Nothing was changed."
)
TOO_MANY_PARKED = http.error_reply(
    503, "too-many-waiting", f"{m.PARKED_MAX} requests are waiting for outside calls. Nothing was changed; try again."
)
RECORD_TOO_LARGE = http.error_reply(
    507,
    "call-too-large",
    f"The request, its outside calls and its changes exceed {m.RECORD_BYTES_MAX >> 20} MiB. Nothing was changed.",
)
NOT_SIGNED = http.error_reply(403, "not-signed", "The message is not signed with a gateway key that this image lists.")
NOT_CURRENT = http.error_reply(403, "not-current", "The gateway's clock is more than a minute from the cell's time.")


class Verdict(NamedTuple):
    """What the adapter does, in this order: keep or undo the service's changes, apply `prefix`, write, and reply."""

    reply: http.HttpReply
    writes: Writes
    keeps_changes: bool = False
    """Whether the changes of the execution stay."""
    prefix: bytes = b""
    """Changes that the adapter has passed to `park`. The service's stores are as they were before those changes."""
    abandoned: str = ""
    """`METHOD URL` of an effect that may have been made, but whose request was abandoned. It needs an alarm."""


class _Parked(NamedTuple):
    id: str
    step: int  # The number of the open call, from 0.
    kind: str
    """The kind of the open call."""
    timeout_ms: int
    worker: str
    since_us: int
    deadline_us: int
    claimed_effect: str
    """The description of the latest effect of this request that was claimed."""
    nonce: str = ""  # That of the winning claim; empty before the first.
    claimed_us: int = 0

    @property
    def is_daemon(self) -> bool:
        return self.worker.startswith(m.DAEMON)

    def has_expired(self, now_us: int) -> bool:
        """Whether the deadline has passed. It also has if an operator has set the time back to before the parking."""
        return not self.since_us <= now_us <= self.deadline_us

    def is_open(self, now_us: int) -> bool:
        """Whether a new claim wins (G4)."""
        reclaim_us = self.claimed_us + self.timeout_ms * 1000 + RECLAIM_US
        return not self.nonce or (self.kind == m.LOOKUP and now_us > reclaim_us)


class _History(NamedTuple):
    request: Sequence[Any]
    """The fields of the `Request`."""
    packed_call: bytes
    prefix: bytes
    deferred: Sequence[tuple[str, bytes]]
    """The mail and the deferred calls that belong to the prefix."""


class Ledger:
    """The rules for parked requests. All decisions depend only on the arguments and on the stored records."""

    def __init__(
        self,
        stored: Mapping[str, bytes],
        rules: Sequence[OutsideRule],
        request_timeout_ms: int,
        is_signed: Callable[[bytes, bytes], bool],
        waiting_jobs: Callable[[int], Mapping[str, str]],
        read_prefixes: Sequence[str] = (),
        keeps_server: bool = False,
    ) -> None:
        """`is_signed` takes data and a signature. `waiting_jobs` takes a time and returns a job's token by worker."""
        self._stored, self._keeps_server = stored, keeps_server
        self._rules = rules
        self._safe_starts = (*losses.SAFE_METHODS, *(prefix.encode() for prefix in read_prefixes))
        self._grace_us = request_timeout_ms * 1000 + STALL_US
        self._is_signed = is_signed
        self._waiting_jobs = waiting_jobs
        self._last_poll = m.Message(m.LIST)
        """Used only for `report`."""

    @property
    def is_held(self) -> bool:
        """Whether a request has the hold, so that no other may change the service's stores (G3)."""
        return _HOLD in self._stored

    @property
    def refuses_writes(self) -> bool:
        """Whether an acknowledged write may be lost, and the operator has yet to accept that."""
        return losses.REFUSING in self._stored

    @property
    def allows_groups(self) -> bool:
        """Whether `begin` has every client's request executed, and lets it keep its changes."""
        return not (self.is_held or self.refuses_writes)

    def begin(self, payload: bytes, context: RequestContext) -> Verdict | Execution:
        """Decide whether the service executes a request, and which one."""
        if payload.startswith(m.MESSAGE_START):
            return self._receive(payload, context)
        operator = decode_operator_request(payload) if payload.startswith(PREFIX) else None
        if operator is not None and operator.kind == OUTBOX:
            turn = self._turn(context)
            return turn.verdict(turn.outbox.operate(operator.name, operator.arguments))
        if operator is not None and operator.kind == LOSSES:
            turn = self._turn(context)
            return turn.verdict(losses.operate(turn.records, operator))
        is_held, is_refusing = self.is_held, self.refuses_writes and not payload.startswith(PREFIX)
        if is_held and not payload.startswith(_READS):
            return self._turn(context).busy()
        if is_refusing and not payload.startswith(self._safe_starts):
            return Verdict(losses.REFUSED, {})
        return self._execution(Request(payload, None, context), context, None, is_held or is_refusing)

    def finish(self, execution: Execution, reply: http.HttpReply, has_changes: bool) -> Verdict:
        """The service has replied. `has_changes` matters only if `execution.is_tentative`."""
        assert execution.stopped_at is None, "an execution that has stopped at a call must be parked"
        if execution.is_tentative and (has_changes or execution.deferred):
            return self._turn(execution.ordered).busy() if self.is_held else Verdict(losses.REFUSED, {})
        # It may have left a message for a kept server. Only an update makes that run, or lets a void request be undone.
        mark = self.mark(execution) if self._keeps_server else {}
        if not (execution.deferred or execution.resume or execution.request.job):
            return Verdict(reply, mark, True)
        if execution.has_missed_effect:
            return self.fail(execution, NOT_EXECUTED)
        turn = self._turn(execution.ordered)
        turn.queue(execution.deferred)
        verdict = turn.verdict(turn.end(execution, reply))
        return verdict._replace(writes=verdict.writes | mark, keeps_changes=True)

    def mark(self, execution: Execution) -> Writes:
        """Return writes that only give a request an update."""
        return {_LAST_COMMAND: new_id(execution.ordered, 0).encode()}

    def park(self, execution: Execution, changes: bytes) -> Verdict:
        """The service was stopped at a call. `changes` is what it had changed, which matters if `needs_prefix`."""
        assert execution.stopped_at is not None
        (call, rule), request, turn = execution.stopped_at, execution.request, self._turn(execution.ordered)
        if execution.is_tentative and (self.is_held or self.needs_prefix(execution)):
            return turn.busy() if self.is_held else Verdict(losses.REFUSED, {})
        earlier = turn.parked(execution.resume.id) if execution.resume else None
        is_holding = self.needs_prefix(execution)
        prefix = (changes, execution.deferred) if is_holding else (b"", [])
        context = request.context[:3]  # Without `wants_update`, which may differ between replicas.
        history = m.pack(_History((request.payload, request.job, context, request.recorded), m.pack(call), *prefix))
        if execution.has_missed_effect:
            return self.fail(execution, NOT_EXECUTED)
        if len(request.recorded) >= m.CALLS_MAX:
            return self.fail(execution, TOO_MANY_CALLS)
        if len(history) > m.RECORD_BYTES_MAX:
            return self.fail(execution, RECORD_TOO_LARGE)
        if earlier is None and len(turn.records.select("parked.")) >= m.PARKED_MAX:
            return self.fail(execution, TOO_MANY_PARKED)
        identity, effect = (earlier.id, earlier.claimed_effect) if earlier else (new_id(execution.ordered, 0), "")
        step, worker = len(request.recorded), request.job.worker if request.job else ""
        deadline_us = turn.now_us + rule.timeout_ms * 1000 + self._grace_us
        turn.save(_Parked(identity, step, rule.kind, rule.timeout_ms, worker, turn.now_us, deadline_us, effect))
        turn.records["history." + identity] = history
        if is_holding:
            assert turn.holder in ("", identity), "G3: only one request has the hold"
            turn.records[_HOLD] = identity.encode()
        shown = None if earlier or worker else _waiting_reply(request.payload)
        return turn.verdict(m.Status(m.PARKED, identity, step).reply(shown))

    def end_run(
        self, execution: Execution, reply: http.HttpReply, open_call: tuple[m.Call, OutsideRule] | None, token: str
    ) -> Verdict:
        """A daemon's run has ended, and keeps its changes. Park its open call, whose answer then runs the step `token`.

        The daemon is not executed again, so its call needs neither saved changes nor the hold (Z6).
        """
        turn, job = self._turn(execution.ordered), execution.request.job
        assert job is not None
        turn.queue(execution.deferred)
        reply = turn.end(execution, reply)
        if open_call is not None:
            (call, rule), identity = open_call, new_id(execution.ordered, 0)
            deadline_us = turn.now_us + rule.timeout_ms * 1000 + self._grace_us
            turn.save(_Parked(identity, 0, rule.kind, rule.timeout_ms, job.worker, turn.now_us, deadline_us, ""))
            request = b"", Job(job.worker, token, ""), execution.ordered[:3], ()
            turn.records["history." + identity] = m.pack(_History(request, m.pack(call), b"", []))
            reply = m.Status(m.PARKED, identity).reply()
        return turn.verdict(reply)._replace(keeps_changes=True)

    def is_parked(self, identity: str) -> bool:
        """Return whether this is the id of a kept server's open call."""
        parked = self._turn(RequestContext(0, 0, b"")).parked(identity)
        return parked is not None and parked.worker == SERVER

    def end_server_run(
        self,
        execution: Execution,
        reply: http.HttpReply | None,
        open_call: tuple[m.Call, OutsideRule] | None,
        identity: str,
    ) -> tuple[Verdict, str]:
        """A kept server's run has ended, and keeps its changes. Without a `reply`, its client has the hold (J7).

        `identity` is that of the server's parked call before the run, if any. Returns the one after the run too.
        """
        turn, payload = self._turn(execution.ordered), execution.request.payload
        turn.queue(execution.deferred)
        earlier = turn.parked(identity)
        is_answered = execution.resume is not None
        if reply is not None:
            reply = turn.end(execution, reply)
            earlier, identity = (None, "") if is_answered else (earlier, identity)
        if open_call is not None and (earlier is None or is_answered):
            rule, identity = open_call[1], identity or new_id(execution.ordered, 0)
            step, effect = (earlier.step + 1, earlier.claimed_effect) if earlier else (0, "")
            deadline_us = turn.now_us + rule.timeout_ms * 1000 + self._grace_us
            turn.save(_Parked(identity, step, rule.kind, rule.timeout_ms, SERVER, turn.now_us, deadline_us, effect))
        if open_call is not None and (reply is None or earlier is None):
            request = payload[: len(b"HEAD ")], None, execution.ordered[:3], ()
            turn.records["history." + identity] = m.pack(_History(request, m.pack(open_call[0]), b"", []))
        if reply is None:
            turn.records[_HOLD] = identity.encode()
            reply = turn.status(identity).reply(None if is_answered else _waiting_reply(payload))
        return turn.verdict(reply)._replace(keeps_changes=True), identity if open_call else ""

    @staticmethod
    def needs_prefix(execution: Execution) -> bool:
        """Return whether a stopped execution has reached an effect, so that `park` saves its changes (G2)."""
        is_at_effect = execution.stopped_at is not None and execution.stopped_at[1].kind == m.EFFECT
        return is_at_effect or any(recorded.is_effect for recorded in execution.request.recorded)

    def fail(self, execution: Execution, error: http.HttpReply) -> Verdict:
        """The execution has failed, or its verdict could not be carried out. `error` says that nothing was changed."""
        turn = self._turn(execution.ordered)
        parked = turn.parked(execution.resume.id) if execution.resume else None
        return turn.verdict(turn.abandon(parked, error).reply() if parked else turn.end(execution, error))

    def abandon_all(self, context: RequestContext) -> Verdict:
        """Abandon every parked request. A migration, a dump or an import must do this first."""
        turn = self._turn(context)
        for parked in turn.all_parked():
            turn.abandon(parked, NOT_EXECUTED)
        for key in [_NO_GATEWAY, *turn.records.select("ended.", streams.KEY)]:
            turn.records.delete(key)
        return turn.verdict(m.Status(m.GONE).reply())

    def report(self) -> OutboxReport:
        """Return the state of the outbox, and what this domain has last heard from a gateway."""
        records = Records(self._stored)
        lacks_relay = not self._last_poll.has_relay and bool(records.select(m.MAIL + "."))
        return Outbox(records, 0).report()._replace(gateway_us=self._last_poll.issued_us, lacks_relay=lacks_relay)

    def _receive(self, payload: bytes, context: RequestContext) -> Verdict | Execution:
        """Handle a message of a gateway. Only `work` and `resume` can lead to an execution."""
        message = m.decode_message(payload, self._is_signed)
        if message is None or abs(context.timestamp_us - message.issued_us) > m.VALID_US:  # G9
            return Verdict(m.Status(m.REFUSED).reply(NOT_CURRENT if message else NOT_SIGNED), {})
        turn = self._turn(context, message.issued_us)
        if message.kind == m.LIST:
            self._last_poll = message._replace(issued_us=context.timestamp_us)
            return turn.verdict(turn.poll(self._waiting_jobs).reply())
        if message.kind == m.WORK:
            if any(parked.worker == message.id for parked in turn.all_parked()):
                return turn.verdict(m.Status(m.TAKEN).reply())
            request = Request(b"", Job(message.id, message.nonce, message.failure), context)
            return turn.busy() if turn.holder else self._execution(request, context, None, False)
        parked = turn.parked(message.id)
        is_current = parked is not None and (parked.step, parked.nonce) == (message.step, message.nonce)
        if message.kind == m.RESUME and parked and is_current:
            if turn.holder not in ("", parked.id):
                return turn.busy()
            return self._execution(turn.replay(parked, message.answer), context, message, False)
        if message.kind == m.ABANDON and parked and is_current:
            status = turn.abandon(parked, NOT_EXECUTED)
        elif message.kind in (m.RESUME, m.ABANDON):
            status = turn.status(message.id)
        elif message.kind == m.CLAIM:
            status = turn.claim(parked, message) if parked else turn.ended(message.id) or turn.outbox.claim(message)
        elif message.kind in (m.RENEW, m.DONE, m.FAILED):
            outbox = turn.outbox
            status = {m.RENEW: outbox.renew, m.DONE: outbox.done, m.FAILED: outbox.failed}[message.kind](message)
        else:
            status = m.Status(m.REFUSED, body=b"This image does not know the message; rebuild it.")
        return turn.verdict(status.reply())

    def _execution(
        self, request: Request, context: RequestContext, resume: m.Message | None, is_tentative: bool
    ) -> Execution:
        return Execution(request, context, self._rules, self._has_room, self._has_gateway, resume, is_tentative)

    def _has_room(self, sizes: Sequence[int]) -> bool:
        return Outbox(Records(self._stored), 0).has_room(sizes)

    def _has_gateway(self, now_us: int) -> bool:
        """Whether a gateway seems to run. One that does would have removed an expired request with its poll (G8)."""
        turn = self._turn(RequestContext(0, now_us, b""))
        return _NO_GATEWAY not in self._stored and not any(parked.has_expired(now_us) for parked in turn.all_parked())

    def _turn(self, context: RequestContext, issued_us: int = 0) -> "_Turn":
        return _Turn(Records(self._stored), context, issued_us)


def _waiting_reply(payload: bytes) -> http.HttpReply:
    """Return the reply to a request that has parked. A command gets an error, or a script would assume success."""
    if not payload.startswith(PREFIX):
        return WAITING
    return JOB_WAITING if payload.startswith(PREFIX + JOB.encode() + b" ") else COMMAND_WAITING


class _Turn:
    """The changes that one ordered request makes to the records."""

    def __init__(self, records: Records, context: RequestContext, issued_us: int) -> None:
        """`issued_us` is the time at which a gateway has signed the request, or 0."""
        self.records = records
        self.now_us = context.timestamp_us
        self.outbox = Outbox(records, self.now_us)
        self._context = context
        self._issued_us = issued_us
        self._prefix, self._abandoned = b"", ""

    def verdict(self, reply: http.HttpReply) -> Verdict:
        return Verdict(reply, self.records.writes, False, self._prefix, self._abandoned)

    @property
    def holder(self) -> str:
        return (self.records.get(_HOLD) or b"").decode()

    def parked(self, identity: str) -> _Parked | None:
        packed = self.records.get("parked." + identity)
        return m.unpack(_Parked, packed) if packed else None

    def all_parked(self) -> list[_Parked]:
        return [m.unpack(_Parked, self.records[key]) for key in self.records.select("parked.")]

    def save(self, parked: _Parked) -> None:
        self.records["parked." + parked.id] = m.pack(parked)

    def _history(self, parked: _Parked) -> _History:
        return m.unpack(_History, self.records["history." + parked.id])

    def status(self, identity: str) -> m.Status:
        parked = self.parked(identity)
        if parked is None:
            return self.ended(identity) or m.Status(m.GONE)
        return m.Status(m.PARKED if parked.is_open(self.now_us) else m.TAKEN, identity, parked.step)

    def ended(self, identity: str) -> m.Status | None:
        key = self.records.find(identity, "ended.")
        return m.unpack(m.Status, self.records[key]) if key else None

    def busy(self) -> Verdict:
        """Refuse a request because of the hold, and end the hold if its deadline has passed (G3, G8)."""
        holder = self.parked(self.holder)
        assert holder is not None
        if holder.has_expired(self.now_us):
            self._expire(holder)
        return self.verdict(m.Status(m.BUSY).reply(BUSY))

    def poll(self, waiting_jobs: Callable[[int], Mapping[str, str]]) -> m.Status:
        """Remove what has expired, and list what a gateway can do."""
        for parked in self.all_parked():
            if parked.has_expired(self.now_us):
                self._expire(parked)
        for key in self.records.select("ended."):
            if not 0 <= self.now_us - int(key.split(".")[1]) <= KEPT_US:
                self.records.delete(key)
        missed_us = self.records.get(_NO_GATEWAY)
        if missed_us and not self._issued_us <= int(missed_us) <= self.now_us:
            self.records.delete(_NO_GATEWAY)
        remaining = self.all_parked()
        claimable = [parked for parked in remaining if parked.is_open(self.now_us)]
        calls = [(parked.id, parked.step) for parked in claimable if self._is_listed(parked)]
        workers = {parked.worker for parked in remaining}
        jobs = sorted(job for job in waiting_jobs(self.now_us).items() if job[0] not in workers)
        due = self.outbox.due(m.MAIL), self.outbox.due(m.DEFERRED)
        return m.Status(m.LISTED, body=m.pack(m.Listing(calls, *due, jobs)))

    def _is_listed(self, parked: _Parked) -> bool:
        has_no_client = parked.worker == SERVER and self.holder != parked.id
        return has_no_client or self.now_us >= parked.since_us + HEAD_START_US

    def claim(self, parked: _Parked, message: m.Message) -> m.Status:
        """Decide on a claim (G4). Only a call's first claim moves the deadline, so no repetition prolongs a hold."""
        if parked.has_expired(self.now_us):
            return self._expire(parked)
        if parked.step != message.step or not (parked.nonce == message.nonce or parked.is_open(self.now_us)):
            return self.status(parked.id)
        packed_call = self._history(parked).packed_call
        if not parked.nonce:
            parked = parked._replace(deadline_us=self.now_us + parked.deadline_us - parked.since_us)
        if parked.kind == m.EFFECT:
            parked = parked._replace(claimed_effect=m.unpack(m.Call, packed_call).describe())
        if parked.nonce != message.nonce:
            self.save(parked._replace(nonce=message.nonce, claimed_us=self.now_us))
        claimed = m.Claimed(parked.kind, packed_call, parked.timeout_ms, self.holder == parked.id, parked.is_daemon)
        return m.Status(m.CLAIMED, parked.id, parked.step, m.pack(claimed))

    def replay(self, parked: _Parked, packed_answer: bytes) -> Request:
        """Return the parked request with one more answer (G5, G6)."""
        history = self._history(parked)
        payload, job, context, recorded = history.request[:4]
        latest = digest_of(history.packed_call), parked.kind == m.EFFECT, packed_answer, self.now_us, self._context.seed
        answers = [Recorded(*fields) for fields in [*recorded, latest]]
        return Request(payload, job and Job(*job), RequestContext(*context), answers)

    def queue(self, deferred: Sequence[tuple[str, bytes]]) -> None:
        for number, (kind, packed_item) in enumerate(deferred, 1):
            self.outbox.add(new_id(self._context, number), kind, packed_item)

    def end(self, execution: Execution, reply: http.HttpReply) -> http.HttpReply:
        """Return the reply to the ordered request, given the reply to the executed one."""
        resume, payload = execution.resume, execution.request.payload
        if resume is None and execution.request.job is None:
            return reply
        body = self._encode(reply, payload)
        if resume is not None:
            is_kept = resume.keeps_reply and len(body) <= KEPT_REPLY_BYTES_MAX
            self._close(m.Status(m.ENDED, resume.id, body=body if is_kept else b""))
        return m.Status(m.ENDED, body=body).reply()

    def abandon(self, parked: _Parked, error: http.HttpReply) -> m.Status:
        """End a parked request, and apply its prefix if an effect was claimed (G8). If none was, reply with `error`."""
        history = self._history(parked)
        error = INTERRUPTED if parked.worker == SERVER else error  # Nothing of a kept server's run is undone.
        if parked.claimed_effect:
            is_kept = parked.is_daemon or parked.worker == SERVER
            assert self.holder == parked.id or is_kept, "G3: a request keeps the hold from its first effect on"
            self._prefix, error = history.prefix or self._prefix, INTERRUPTED  # A daemon's call has no prefix.
            self._abandoned = "; ".join(filter(None, (self._abandoned, parked.claimed_effect)))
            self.queue(history.deferred)
        return self._close(m.Status(m.ABANDONED, parked.id, body=self._encode(error, history.request[0])))

    def _expire(self, parked: _Parked) -> m.Status:
        """Abandon a request whose deadline has passed, and note that no gateway runs unless this message shows one."""
        # A message that was signed before the deadline may have leaked, and does not show that a gateway runs.
        if self._issued_us <= parked.deadline_us <= self.now_us:
            self.records[_NO_GATEWAY] = b"%d" % parked.deadline_us
        return self.abandon(parked, NOT_EXECUTED)

    def _close(self, status: m.Status) -> m.Status:
        """Replace a parked request's records with that of its end, and keep only the latest `KEPT_MAX` of those."""
        if self.holder == status.id:
            self.records.delete(_HOLD)
        for key in ["parked." + status.id, "history." + status.id, *self.records.select("ended.")[: 1 - KEPT_MAX]]:
            self.records.delete(key)
        self.records[f"ended.{self.now_us:016d}.{status.id}"] = m.pack(status)
        return status

    def _encode(self, reply: http.HttpReply, payload: bytes) -> bytes:
        return http.canonical_reply(reply, b"HEAD" if payload.startswith(b"HEAD ") else b"GET", self.now_us, 2**31)
