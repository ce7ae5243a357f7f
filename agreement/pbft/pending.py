"""The requests that wait for delivery. There is at most one per session, so none is ever dropped for lack of room.

A large request takes time to send and to sync, and delays those behind it. So the leader gets extra time for the large
requests that are under way while a request waits. Each session counts once, because a correct leader serves the
sessions in turn. That also bounds the time for which a faulty one can censor.
"""

from dataclasses import dataclass

from agreement.pbft.context import Context
from agreement.pbft.messages import Forward, Head, Request, SessionId

PAUSE_FACTOR_MAX = 4
"""The longest pause between two broadcasts of a request, in view timeouts."""
SMALL_FRACTION = 64
"""A request below `timely_bytes` divided by this earns no extra time."""


@dataclass(slots=True)
class _Waiting:
    request: Request
    since_ms: int
    """On the clock of the view timer."""
    broadcast_ms: int
    """When the request is next sent to all servers, on the clock of `Pending._clock_ms`."""
    pause_ms: int
    ahead: dict[SessionId, int]
    """Every session's highest value in `Pending._large_ms` since `since_ms`."""
    first_number: int
    """The session has waited since `since_ms` for this number or a higher one."""
    is_proposed: bool = False


class Pending:
    """The pending requests, oldest first."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._waiting: dict[SessionId, _Waiting] = {}
        self._large_ms: dict[SessionId, int] = {}
        """The extra time for each large request that is pending or accepted, and not delivered yet."""

    @property
    def requests(self) -> list[Request]:
        """The pending requests, oldest first."""
        return [waiting.request for waiting in self._waiting.values()]

    @property
    def oldest_ms(self) -> int | None:
        """Since when the oldest request has waited in this view, beyond its extra time; None if there is none."""
        return min((one.since_ms + sum(one.ahead.values()) for one in self._waiting.values()), default=None)

    @property
    def extra_ms(self) -> int:
        """The extra time for the large requests that are under way."""
        return sum(self._large_ms.values())

    def note_size(self, request: Request) -> None:
        """Allow for a valid request that is under way, if it is large."""
        settings, session = self._context.settings, (request.client, request.session)
        if request.size * SMALL_FRACTION >= settings.timely_bytes:
            extra_ms = request.size * settings.election_ms // settings.timely_bytes
            for times in (self._large_ms, *(waiting.ahead for waiting in self._waiting.values())):
                times[session] = max(times.get(session, 0), extra_ms)

    def add(self, request: Request) -> str:
        """Make a new request pending, and pass it on. Return why it is invalid, or an empty string.

        A request that is not numbered above the session's last or pending one is ignored without being verified.
        """
        context, session = self._context, (request.client, request.session)
        earlier = self._waiting.get(session)
        if not context.history.ledger.is_new(request) or (earlier and earlier.request.number >= request.number):
            return ""
        if objection := context.signatures.objection_to(context.membership, request):
            return objection
        # A session keeps its turn. Otherwise, a client that keeps replacing its request at the leader would never be
        # served, and the backups would blame the leader.
        if earlier is not None and earlier.is_proposed:
            del self._waiting[session]
        waiting = self._wait(request, to_all=context.is_passive)
        # The wait goes on. Otherwise a client that gives up before the view timeout would keep a dead leader in place.
        if earlier is not None:
            waiting.since_ms, waiting.first_number = earlier.since_ms, earlier.first_number
            waiting.ahead |= {one: max(ms, waiting.ahead.get(one, 0)) for one, ms in earlier.ahead.items()}
        return ""

    def _wait(self, request: Request, *, to_all: bool) -> _Waiting:
        context, pause_ms = self._context, self._context.timeout_ms // 2
        self.note_size(request)
        broadcast_ms = self._clock_ms(request) + pause_ms
        waiting = _Waiting(request, context.timer_ms, broadcast_ms, pause_ms, {**self._large_ms}, request.number)
        self._waiting[request.client, request.session] = waiting
        servers = [server for server in context.peers if to_all or server == context.leader]
        context.outbox.send(servers, Forward(context.epoch, request))
        return waiting

    def _clock_ms(self, request: Request) -> int:
        # A command must reach all servers even while the view timer stands still: it may be what moves the window.
        return self._context.timer_ms if request.command is None else self._context.now_ms

    def on_timer(self) -> None:
        """Tell all servers of a request that has used half the timeout, so that their timers run too. Repeat that."""
        context = self._context
        for waiting in self._waiting.values():
            if (clock_ms := self._clock_ms(waiting.request)) >= waiting.broadcast_ms + sum(waiting.ahead.values()) // 2:
                waiting.pause_ms = min(2 * waiting.pause_ms, PAUSE_FACTOR_MAX * context.timeout_ms)
                waiting.broadcast_ms = clock_ms + waiting.pause_ms
                context.outbox.send(context.peers, Forward(context.epoch, waiting.request))

    def on_new_leader(self) -> None:
        """Pass every request to the new leader, and give it the whole timeout."""
        self._large_ms.clear()
        for request in self.requests:
            self._wait(request, to_all=False)

    def on_delivered(self, head: Head) -> None:
        """Drop the requests that this slot contains or supersedes."""
        for summary in head.requests:
            waiting = self._waiting.get(session := (summary.client, summary.session))
            if waiting is None or waiting.request.number <= summary.number:
                self._waiting.pop(session, None)
                self._large_ms.pop(session, None)
            elif waiting.first_number <= summary.number:  # The leader has served the session, so its wait restarts.
                waiting.since_ms, waiting.ahead = self._context.timer_ms, {**self._large_ms}
                waiting.first_number = waiting.request.number

    def drop_obsolete(self) -> None:
        """Drop the requests that skipped slots contain, or that a new membership makes invalid."""
        context = self._context
        self._waiting = {
            session: waiting
            for session, waiting in self._waiting.items()
            if context.history.ledger.is_new(waiting.request)
            and not context.signatures.objection_to(context.membership, waiting.request)
        }
        self._large_ms = {session: ms for session, ms in self._large_ms.items() if session in self._waiting}

    def take(self) -> tuple[Request, ...]:
        """Return the oldest requests that fit into one batch and have not been proposed in this view."""
        taken, room = [], 2 * self._context.membership.rules.request_bytes_max
        for waiting in self._waiting.values():
            if not waiting.is_proposed and waiting.request.size <= room:
                waiting.is_proposed, room = True, room - waiting.request.size
                taken.append(waiting.request)
        return tuple(taken)
