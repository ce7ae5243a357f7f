"""The gateway's decisions: which message to order next, what to send outside, and what to tell each client. No I/O.

Each client request, parked call, delivery and job is a *task*: a generator that yields one action at a time, and
receives its result. The gateway stores nothing, and any number of gateways may serve one cell, because the ledger
decides who may send what. The rules G1 to G13 are in docs/internals/rules.md. They use these terms:

- The *ledger* is the part of the service's adapter that records calls and mail. The gateway orders *messages* to it.
- A request *parks* when it needs the answer to a call. The gateway *claims* the call with a random *nonce*, makes it
  if that claim has won, and *resumes* the request with the answer.
- An *effect* is a call that is made at most once. From its first effect on, a request has the *hold*: other writes get
  the reply `busy`, and wait in the gateway's `Line`.
- Mail and *deferred* calls wait in the *outbox*. A claim on such an item is a *lease*, which must be renewed.
- A host that stays silent during a hold is *shunned*: it gets no such call until a *probe* ends in time.
"""

import json
from collections import deque
from collections.abc import Callable, Generator, Hashable, Sequence
from typing import Any, NamedTuple

from exec_wrapper.protocol import outside_messages as m
from replica_manager.protocol.requests import Outcome
from replica_manager.proxy.gateway.line import Line

POLL_MS, POLL_MS_MAX = 1000, 10_000
"""The pause between polls, and its limit while the cell answers them with errors."""
RETRY_MS, RETRY_MS_MAX = 50, 2000
PATIENCE_MS = 120_000
"""How long a message is repeated while the cell gives no answer."""
RESUMES_MAX, FAILURES_MAX = 3, 10
"""How often a `resume`, and any other message, may be ordered and fail."""
DELIVERIES_MAX = 4
"""The mails, and separately the deferred calls, that are delivered at the same time."""
ANY_HOST_DELIVERIES_MAX = 32
"""The limit for deferred calls if they may go to any host, since some of those hosts will be slow."""
RENEW_MS = m.LEASE_MS // 4
"""The pause between two renewals of a lease. Two in a row may be lost."""
REMEMBERED_MAX = 256
"""The mails for which a gateway remembers the result of a slow attempt, and the silent remote sides."""
SHUN_MS, SHUN_MS_MAX = 30_000, 240_000
"""The pause before the first probe of a silent remote side, and its limit while probes succeed but calls do not."""
PROBE_MS = 5000
"""The pause between two probes."""
_FAILED_IN_CELL = (Outcome.ANSWERED, Outcome.VOID, Outcome.SKIPPED, Outcome.TOO_LARGE, Outcome.MALFORMED)
"""The outcomes of a message without a status that are not caused by overload or a lost connection."""

UP, DOWN, ABANDONED, LATE_ANSWER, SHUNNED, RESTORED = "up", "down", "abandoned", "late_answer", "shunned", "restored"
"""The kinds of `Noted`. `UP` and `DOWN` report changes in whether the cell accepts the polls."""


class Order(NamedTuple):
    """Submit `payload` to the cell, under a client id that has no other open request. Then call `on_decided`."""

    ticket: int
    payload: bytes


class Send(NamedTuple):
    """Send a mail or make a call, at most once. Then call `on_sent`."""

    ticket: int
    kind: str
    """`MAIL`, `DEFERRED`, `LOOKUP` or `EFFECT`. With `PROBE`, the call only selects the remote side."""
    key: str
    """For `Message-ID` and `Idempotency-Key`: equal in all repetitions, and different for everything else."""
    item: m.Item


class Reply(NamedTuple):
    """Give a client its outcome."""

    token: Hashable
    outcome: Outcome
    reply: bytes


class Noted(NamedTuple):
    """Something for the log and the metrics."""

    kind: str
    text: str


class Failure(NamedTuple):
    """The result of a `Send` that has not succeeded. `reason` reaches the service and the operator."""

    reason: str
    is_permanent: bool = False
    """An item of the outbox is not tried again."""
    may_be_sent: bool = False
    """The remote side may have received the call. The service then sees a closed connection instead of status 503."""
    recipients: Sequence[str] = ()
    """Those who have not received a mail, if others have."""


class _Sleep(NamedTuple):
    duration_ms: int


class _Queue(NamedTuple):
    """Wait in the line. The result is False if the line is full, or the wait was too long."""

    size: int


Output = Order | Send | Reply | Noted
type _Task[Result] = Generator[Order | Send | _Sleep | _Queue, Any, Result]


class _Decided(NamedTuple):
    outcome: Outcome
    reply: bytes
    status: m.Status | None

    @property
    def has_failed(self) -> bool:
        return self.outcome in _FAILED_IN_CELL and (self.status is None or self.status.state == m.REFUSED)

    def describe(self) -> str:
        if self.outcome != Outcome.ANSWERED:
            return "the outcome was " + self.outcome.name.lower()
        head, _, body = bytes(self.reply[:4096]).decode(errors="replace").partition("\r\n\r\n")
        is_ours = self.status is not None or "\r\nX-Spare-Error: " in head
        return (body.strip() if is_ours else "the reply was " + head.partition("\r\n")[0])[: m.TEXT_CHARACTERS_MAX]


class GatewayCore:
    """The state machine of one gateway. All times are from a monotonic clock."""

    def __init__(
        self,
        seal: Callable[[m.Message], bytes],
        new_nonce: Callable[[], str],
        has_relay: bool,
        may_park: bool,
        now_ms: int,
        calls_any_host: bool = False,
    ) -> None:
        """`seal` is `outside_messages.encode_message` with the wall clock and the key. No nonce may ever be used twice.

        `may_park` says whether the service has rules for lookups or effects.
        """
        self._seal = seal
        self._new_nonce = new_nonce
        self._has_relay = has_relay
        self._may_park = may_park
        self._deliveries_max = {
            m.MAIL: DELIVERIES_MAX,
            m.DEFERRED: ANY_HOST_DELIVERIES_MAX if calls_any_host else DELIVERIES_MAX,
        }
        self._now_ms = now_ms
        self._output: list[Output] = []
        self._tasks: dict[int, _Task[object]] = {}
        self._last_ticket = 0
        self._ticket = 0
        """The ticket of the running task. A task keeps its ticket, which is also its place in the line."""
        self._runnable: deque[tuple[int, object]] = deque()
        self._sleeping: dict[int, int] = {}
        self._line = Line()
        self._clients: dict[Hashable, int] = {}
        self._active: set[tuple[str, str]] = set()
        """The kind and the id of each call, item and worker that a task is working on."""
        self._due: dict[str, deque[tuple[str, int]]] = {m.MAIL: deque(), m.DEFERRED: deque()}
        self._sending: set[str] = set()
        """The nonces of the claims whose items are being sent."""
        self._lacking: dict[str, Sequence[str]] = {}
        """Who still lacked each mail after a slow attempt. The cell ignores that report if the lease was lost."""
        self._shunned: set[str] = set()
        """The remote sides that get no call during a hold. Each has a task that probes it."""
        self._shun_ms: dict[str, int] = {}
        """The next pause for each remote side that was shunned, and has answered no call during a hold since."""
        self._is_stopped = False
        self._poller = self._start(self._poll())
        self._run(now_ms)

    # -- inputs ------------------------------------------------------------------------------------------------

    def submit(self, token: Hashable, payload: bytes, now_ms: int) -> int:
        """Serve a client's request, and return its ticket. It gets one `Reply`, unless it is forgotten first."""
        self._clients[token] = ticket = self._start(self._serve(token, payload))
        self._run(now_ms)
        return ticket

    def forget(self, token: Hashable) -> None:
        """The client has gone. Its request is dropped if it waits in the line; if it has parked, it is completed."""
        self._clients.pop(token, None)

    def on_decided(self, ticket: int, outcome: Outcome, reply: bytes, now_ms: int) -> None:
        """Take the result of an `Order`."""
        status = m.read_status(reply) if outcome == Outcome.ANSWERED else None
        self._runnable.append((ticket, _Decided(outcome, reply, status)))
        self._run(now_ms)

    def on_sent(self, ticket: int, result: m.Answer | Failure, now_ms: int) -> None:
        """Take the result of a `Send`. For an item of the outbox, any `Answer` means that it was delivered."""
        self._runnable.append((ticket, result))
        self._run(now_ms)

    def on_timer(self, now_ms: int) -> None:
        """Call this at `next_timer_ms`."""
        for ticket in [ticket for ticket, until_ms in self._sleeping.items() if until_ms <= now_ms]:
            del self._sleeping[ticket]
            self._runnable.append((ticket, None))
        self._runnable.extend((ticket, False) for ticket in self._line.expire(now_ms))
        self._run(now_ms)

    def stop(self) -> None:
        """Begin no further poll, delivery or job. What has begun is completed, and daemons are stopped (Z5).

        See `open_count`.
        """
        self._is_stopped = True

    # -- outputs -----------------------------------------------------------------------------------------------

    def take_output(self) -> list[Output]:
        """Return the work that has collected, once."""
        output, self._output = self._output, []
        return output

    @property
    def next_timer_ms(self) -> int | None:
        """When `on_timer` is due. Any input may change it."""
        return min([*self._sleeping.values(), *self._line.timers_ms], default=None)

    @property
    def open_count(self) -> int:
        """The client requests, calls, deliveries and jobs that are not finished."""
        return len(self._tasks) - (self._poller in self._tasks) - len(self._shunned)

    @property
    def waiting_count(self) -> int:
        """The requests that wait for the end of a hold."""
        return len(self._line)

    # -- running tasks -----------------------------------------------------------------------------------------

    def _start(self, task: _Task[object]) -> int:
        self._last_ticket += 1
        self._tasks[self._last_ticket] = task
        self._runnable.append((self._last_ticket, None))
        return self._last_ticket

    def _start_once(self, name: tuple[str, str], task: _Task[object]) -> None:
        """Start a task that removes `name` from `_active` when it is finished."""
        if name not in self._active:
            self._active.add(name)
            self._start(task)

    def _run(self, now_ms: int) -> None:
        """Advance tasks until none is runnable. Each then waits for a result, a timer or its turn in the line."""
        self._now_ms = now_ms
        while True:
            self._runnable.extend((ticket, True) for ticket in self._line.release(now_ms))
            if not self._runnable:
                return
            self._ticket, result = self._runnable.popleft()
            try:
                action = self._tasks[self._ticket].send(result)
            except StopIteration:
                del self._tasks[self._ticket]
                continue
            if isinstance(action, _Sleep):
                self._sleeping[self._ticket] = now_ms + action.duration_ms
            elif not isinstance(action, _Queue):
                self._output.append(action)
            elif not self._line.join(self._ticket, action.size, now_ms):
                self._runnable.append((self._ticket, False))

    # -- ordering ----------------------------------------------------------------------------------------------

    def _order(
        self, request: bytes | m.Message, may_overtake: bool = True, is_wanted: Callable[[], bool] = lambda: True
    ) -> _Task[_Decided]:
        """Order a request, and again after each `busy`. No other outcome proves that it was not executed (G3).

        Unless it `may_overtake`, it first waits behind the requests that are already in the line.
        """
        size = len(request.answer if isinstance(request, m.Message) else request)
        must_wait = not may_overtake and len(self._line) > 0
        while True:
            if must_wait and not ((yield _Queue(size)) and is_wanted()):
                self._line.leave(self._ticket)
                return _Decided(Outcome.UNAVAILABLE, b"", None)
            payload = self._seal(request) if isinstance(request, m.Message) else request
            decided: _Decided = yield Order(self._ticket, payload)
            must_wait = decided.status is not None and decided.status.state == m.BUSY
            if not must_wait:
                self._line.leave(self._ticket)
                return decided

    def _tell(self, message: m.Message, failures_max: int = FAILURES_MAX) -> _Task[m.Status | None]:
        """Repeat a message until the cell answers with a status, or give up with None. Repeating is safe (G9)."""
        give_up_ms, pause_ms, failures = self._now_ms + PATIENCE_MS, RETRY_MS, 0
        while True:
            decided = yield from self._order(message)
            if decided.status is not None and not decided.has_failed:
                return decided.status
            failures += decided.has_failed
            if failures >= failures_max or self._now_ms >= give_up_ms:
                return None
            if message.kind == m.RESUME and failures == failures_max - 1:
                message = message._replace(keeps_reply=False)  # The replicas may disagree only on the reply.
            yield _Sleep(pause_ms)
            pause_ms = min(2 * pause_ms, RETRY_MS_MAX)

    # -- requests and their calls ------------------------------------------------------------------------------

    def _serve(self, token: Hashable, payload: bytes) -> _Task[None]:
        """Order a client's request, make its calls if it parks, and reply unless the client has gone."""
        ticket = self._ticket
        start = bytes(payload[: len(m.MESSAGE_START)])

        def is_wanted() -> bool:
            return self._clients.get(token) == ticket

        outcome, reply = Outcome.MALFORMED, b""
        if start != m.MESSAGE_START:  # Its status would be mistaken for that of the client's own request.
            is_read = start.startswith((b"GET ", b"HEAD "))
            outcome, reply, status = yield from self._order(payload, is_read, is_wanted)
            if status is not None:
                outcome, reply = _outcome_of((yield from self._complete(status, is_wanted)))
            elif self._may_park and (outcome == Outcome.REPLY_LOST or (outcome == Outcome.DISPUTED and not is_read)):
                outcome = Outcome.UNDECIDED  # Both mean "executed", but the reply may have been `busy` or `parked`.
        if is_wanted():
            del self._clients[token]
            self._output.append(Reply(token, outcome, reply))

    def _complete(self, status: m.Status | None, is_wanted: Callable[[], bool]) -> _Task[m.Status | None]:
        """Claim and make the calls of a parked request, and return its last status.

        If another gateway has won a call, keep asking for the request's status as long as the result `is_wanted`.
        """
        name = (m.PARKED, status.id if status else "")
        pause_ms = RETRY_MS
        self._active.add(name)
        while status is not None and (status.state == m.PARKED or (status.state == m.TAKEN and is_wanted())):
            if status.state == m.TAKEN:
                yield _Sleep(pause_ms)
                pause_ms = min(2 * pause_ms, POLL_MS)
            claim = m.Message(m.CLAIM, status.id, status.step, self._new_nonce())
            status = yield from self._tell(claim)
            if status is not None and status.state == m.CLAIMED:
                status = yield from self._make_call(claim, m.unpack(m.Claimed, status.body))
        self._active.discard(name)
        self._line.reopen()
        return status

    def _make_call(self, claim: m.Message, claimed: m.Claimed) -> _Task[m.Status | None]:
        """The only place that makes a call. It runs once for a nonce, after the voted reply to that claim (G4)."""
        call = m.unpack(m.Call, claimed.packed_item)
        key = f"{claim.id}-{claim.step}"
        send = Send(self._ticket, claimed.kind, key, call)
        result = (yield from self._send_in_hold(send, call, claimed.timeout_ms)) if claimed.is_holding else (yield send)
        answer = _answer_of(result)
        resume = claim._replace(kind=m.RESUME, answer=m.pack(answer), continues=claimed.continues)
        status = yield from self._tell(resume, 1 if claimed.continues else RESUMES_MAX)  # A failure ends a daemon (Z6).
        if status is None:
            status = yield from self._tell(claim._replace(kind=m.ABANDON))
        if claimed.kind == m.EFFECT and (status is None or status.state in (m.ABANDONED, m.GONE)):
            got = f"status {answer.status}" if answer.status else "no answer"
            text = f"{call.describe()} with the key {key} got {got}"
            if status is not None and status.state == m.ABANDONED:
                self._note(ABANDONED, text + ", but its request was abandoned")
            else:
                self._note(LATE_ANSWER, text + ", which the service may not have received")
        return status

    # -- silent remote sides (G8) ------------------------------------------------------------------------------

    def _send_in_hold(self, send: Send, call: m.Call, timeout_ms: int) -> _Task[m.Answer | Failure]:
        """Make a call for which other writes wait. Fail at once if its host is shunned, and shun a silent one."""
        origin = (m.split_url(call.url) or ("", ""))[0]
        sent_ms = self._now_ms
        if origin in self._shunned:
            return Failure(f"{origin} has recently not answered in time")
        result: m.Answer | Failure = yield send
        if isinstance(result, m.Answer):
            self._shun_ms.pop(origin, None)
        elif self._was_silent(result, sent_ms, timeout_ms) and origin not in self._shunned:
            self._shunned.add(origin)
            self._start(self._shun(origin, m.Call(call.method, call.url), timeout_ms))
        return result

    def _shun(self, origin: str, call: m.Call, timeout_ms: int) -> _Task[None]:
        """Wait until a probe, for which no write waits, does not time out.

        A load balancer may answer probes for a server that is still silent, so the first pause doubles each time.
        """
        pause_ms = self._shun_ms.get(origin, SHUN_MS)
        is_silent = True
        self._shun_ms[origin] = min(2 * pause_ms, SHUN_MS_MAX)
        if len(self._shun_ms) > REMEMBERED_MAX:
            del self._shun_ms[next(iter(self._shun_ms))]
        self._note(SHUNNED, f"{origin} did not answer, and gets no effects for at least {pause_ms // 1000} s")
        while is_silent:
            yield _Sleep(pause_ms)
            pause_ms, sent_ms = PROBE_MS, self._now_ms
            is_silent = self._was_silent((yield Send(self._ticket, m.PROBE, "", call)), sent_ms, timeout_ms)
        self._shunned.remove(origin)
        self._note(RESTORED, f"{origin} gets effects again")

    def _was_silent(self, result: m.Answer | Failure, sent_ms: int, timeout_ms: int) -> bool:
        """Return whether a call has failed after half its timeout or more. A quick failure delays no write."""
        return isinstance(result, Failure) and self._now_ms - sent_ms >= timeout_ms / 2

    # -- polling, the outbox and jobs --------------------------------------------------------------------------

    def _poll(self) -> _Task[None]:
        """Keep asking the ledger for due work, and note each change in whether the cell accepts that."""
        problem: str | None = None
        pause_ms = POLL_MS
        while not self._is_stopped:
            decided = yield from self._order(m.Message(m.LIST, has_relay=self._has_relay))
            listed = decided.status if decided.status is not None and decided.status.state == m.LISTED else None
            previous, problem = problem, "" if listed else decided.describe()
            if problem != previous:
                self._note(DOWN if problem else UP, problem)
            if listed and not self._is_stopped:
                self._take_up(m.unpack(m.Listing, listed.body))
            is_refused = decided.outcome == Outcome.ANSWERED and not listed
            pause_ms = min(2 * pause_ms, POLL_MS_MAX) if is_refused else POLL_MS
            yield _Sleep(pause_ms)

    def _take_up(self, listing: m.Listing) -> None:
        """Start tasks for the listed calls and jobs that have none, and enough tasks to deliver the due items."""
        for identity, step in listing.calls:
            self._start_once((m.PARKED, identity), self._complete(m.Status(m.PARKED, identity, step), lambda: False))
        for worker, job in listing.jobs:
            self._start_once((m.WORK, worker), self._work(worker, job))
        for kind, due in ((m.MAIL, listing.mail if self._has_relay else ()), (m.DEFERRED, listing.deferred)):
            self._due[kind] = deque(due)
            for number in range(self._deliveries_max[kind] if due else 0):
                self._start_once((kind, str(number)), self._deliver_due(kind, str(number)))

    def _deliver_due(self, kind: str, number: str) -> _Task[None]:
        while self._due[kind] and not self._is_stopped:
            identity, step = self._due[kind].popleft()
            if (m.CLAIM, identity) not in self._active:
                self._active.add((m.CLAIM, identity))
                yield from self._deliver(m.Message(m.CLAIM, identity, step, self._new_nonce()))
                self._active.discard((m.CLAIM, identity))
        self._active.discard((kind, number))

    def _deliver(self, claim: m.Message) -> _Task[None]:
        """Claim an item, send it and report the result (G1). Without that report, it is sent again after the lease."""
        status = yield from self._tell(claim)
        if status is None or status.state != m.CLAIMED:
            return
        result = yield from self._send_leased(claim, m.unpack(m.Claimed, status.body))
        report = claim._replace(kind=m.DONE)
        if isinstance(result, Failure):
            report = claim._replace(kind=m.FAILED, failure=result.reason[: m.TEXT_CHARACTERS_MAX])
            report = report._replace(is_permanent=result.is_permanent, recipients=result.recipients)
        yield from self._tell(report)

    def _send_leased(self, claim: m.Message, claimed: m.Claimed) -> _Task[m.Answer | Failure]:
        """Send an item, and renew its lease meanwhile.

        If the renewals are lost, two gateways take a slow mail from each other, so that no report of a failure
        counts. Without `_lacking`, they would send copies to the good recipients for as long as that lasts.
        """
        item = claimed.item
        began_ms = self._now_ms
        lacking = self._lacking.pop(claim.id, None)
        if isinstance(item, m.Mail) and lacking is not None:
            item = item._replace(recipients=[recipient for recipient in item.recipients if recipient in lacking])
        self._sending.add(claim.nonce)
        renewer = self._start(self._renew(claim))
        result: m.Answer | Failure = yield Send(self._ticket, claimed.kind, claim.id, item)
        self._sending.remove(claim.nonce)
        if self._sleeping.pop(renewer, None) is not None:
            del self._tasks[renewer]
        if isinstance(item, m.Mail) and isinstance(result, Failure) and (lacking or self._now_ms > began_ms + RENEW_MS):
            self._lacking[claim.id] = result.recipients or item.recipients
            if len(self._lacking) > REMEMBERED_MAX:
                del self._lacking[next(iter(self._lacking))]
        return result

    def _renew(self, claim: m.Message) -> _Task[None]:
        while claim.nonce in self._sending:
            yield _Sleep(RENEW_MS)
            yield from self._order(claim._replace(kind=m.RENEW))

    def _work(self, worker: str, job: str, failure: str = "") -> _Task[None]:
        """Run a job, or report its `failure`. The next job is a new task, with a new place in the line."""
        message = m.work_message(worker, job, failure)
        if message.continues and self._is_stopped:
            message = message._replace(nonce=job.replace(m.RUN, m.STOP))
        decided = yield from self._order(message, may_overtake=False)
        following = None
        if decided.status is not None:
            is_parked = decided.status.state == m.PARKED
            status = (yield from self._complete(decided.status, lambda: True)) if is_parked else decided.status
            decided = _Decided(*_outcome_of(status), None)
            if decided.reply.startswith(b"HTTP/1.1 200 "):
                result = json.loads(decided.reply.partition(b"\r\n\r\n")[2])
                following = result["next"]
                if following and result.get("wait_ms") and not self._is_stopped:
                    yield _Sleep(result["wait_ms"])
        if following and (not self._is_stopped or m.work_message(worker, following).continues):
            self._start(self._work(worker, following))
        elif following is None and decided.has_failed and not failure:
            self._start(self._work(worker, job, decided.describe() or "the job has failed"))
        else:
            self._active.discard((m.WORK, worker))

    def _note(self, kind: str, text: str) -> None:
        self._output.append(Noted(kind, text))


def _outcome_of(status: m.Status | None) -> tuple[Outcome, bytes]:
    """Only the ledger knows whether an effect was claimed, so the gateway never says "not executed" after parking."""
    if status is None or status.state not in (m.ENDED, m.ABANDONED):
        return Outcome.UNDECIDED, b""
    return (Outcome.ANSWERED, status.body) if status.body else (Outcome.REPLY_LOST, b"")


def _answer_of(result: m.Answer | Failure) -> m.Answer:
    if isinstance(result, Failure):
        text = f"The call was not made: {result.reason[: m.TEXT_CHARACTERS_MAX]}."
        return m.NO_ANSWER if result.may_be_sent else m.error_answer(503, "call-not-made", text)
    if len(result.body) > m.ANSWER_BYTES_MAX:
        text = f"The call was made, but its answer exceeds {m.ANSWER_BYTES_MAX // 1024} KiB."
        return m.error_answer(502, "answer-too-large", text)
    return result
