"""The requests that wait for delivery. There is at most one per session, so none is ever dropped for lack of room."""

from dataclasses import dataclass

from agreement.pbft.context import Context
from agreement.pbft.messages import Forward, Head, Request, SessionId


@dataclass(slots=True)
class _Waiting:
    request: Request
    since_ms: int
    """On the clock of the view timer."""
    is_proposed: bool = False
    is_broadcast: bool = False


class Pending:
    """The pending requests, oldest first."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._waiting: dict[SessionId, _Waiting] = {}

    @property
    def requests(self) -> list[Request]:
        """The pending requests, oldest first."""
        return [waiting.request for waiting in self._waiting.values()]

    @property
    def oldest_ms(self) -> int | None:
        """Since when the oldest request has waited in this view; None if there is none."""
        return next((waiting.since_ms for waiting in self._waiting.values()), None)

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
        self._waiting.pop(session, None)
        self._waiting[session] = waiting = _Waiting(request, context.timer_ms)
        self._forward(waiting, to_all=context.is_passive)
        return ""

    def _forward(self, waiting: _Waiting, *, to_all: bool) -> None:
        context = self._context
        waiting.is_broadcast = to_all
        servers = [server for server in context.peers if to_all or server == context.leader]
        context.outbox.send(servers, Forward(context.epoch, waiting.request))

    def on_timer(self) -> None:
        """Tell all servers of a request that has used half the timeout, so that their timers run too."""
        context = self._context
        for waiting in self._waiting.values():
            if not waiting.is_broadcast and 2 * (context.timer_ms - waiting.since_ms) >= context.timeout_ms:
                self._forward(waiting, to_all=True)

    def on_new_leader(self) -> None:
        """Pass every request to the new leader, and give it the whole timeout."""
        for waiting in self._waiting.values():
            waiting.since_ms, waiting.is_proposed = self._context.timer_ms, False
            self._forward(waiting, to_all=False)

    def on_delivered(self, head: Head) -> None:
        """Drop the requests that this slot contains or supersedes."""
        for summary in head.requests:
            waiting = self._waiting.get((summary.client, summary.session))
            if waiting is not None and waiting.request.number <= summary.number:
                del self._waiting[summary.client, summary.session]

    def drop_obsolete(self) -> None:
        """Drop the requests that skipped slots contain, or that a new membership makes invalid."""
        context = self._context
        self._waiting = {
            session: waiting
            for session, waiting in self._waiting.items()
            if context.history.ledger.is_new(waiting.request)
            and not context.signatures.objection_to(context.membership, waiting.request)
        }

    def take(self) -> tuple[Request, ...]:
        """Return the oldest requests that fit into one batch and have not been proposed in this view."""
        taken, room = [], 2 * self._context.membership.rules.request_bytes_max
        for waiting in self._waiting.values():
            if not waiting.is_proposed and waiting.request.size <= room:
                waiting.is_proposed, room = True, room - waiting.request.size
                taken.append(waiting.request)
        return tuple(taken)
