"""Admits the visits of the listeners that own their clients' streams, and passes the domains' rings on to them."""

from collections.abc import Callable

from exec_wrapper.protocol import streams
from replica_manager.intake.port import IntakePort
from replica_manager.intake.stream_visits import StreamVisits
from replica_manager.protocol.framed_messages import TAKES_STREAMS
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.requests import Outcome, ReplySink, Submission


class StreamListeners:
    """The server's own HTTP listener, and the proxies that have sent `TAKES_STREAMS`."""

    def __init__(self) -> None:
        self._is_offered = False
        self._own: list[StreamVisits] = []
        self._proxies: set[ReplySink] = set()

    def offer(self, is_offered: bool) -> None:
        """Note whether the service has a kept server."""
        if is_offered != self._is_offered:
            self._is_offered = is_offered
            self.ring("")

    def ring(self, text: str) -> None:
        """Pass on a domain's ring, together with the offer."""
        for visits in self._own:
            visits.on_news(self._is_offered, text)
        for proxy in self._proxies:
            self._tell(proxy, text)

    def add_own(self, visits: StreamVisits) -> None:
        self._own.append(visits)
        visits.on_news(self._is_offered, "")

    def add_proxy(self, proxy: ReplySink) -> None:
        self._proxies.add(proxy)
        self._tell(proxy, "")

    def remove_proxy(self, proxy: ReplySink) -> None:
        self._proxies.discard(proxy)

    def _tell(self, proxy: ReplySink, text: str) -> None:
        outcome = Outcome.ANSWERED if self._is_offered else Outcome.MALFORMED
        proxy.replied(ClientId(TAKES_STREAMS.client), 0, outcome, text.encode())


class VisitPort:
    """The `IntakePort` for proxies with a key. It leaves all but their visits to `others`."""

    def __init__(self, port: IntakePort, others: IntakePort, listeners: StreamListeners) -> None:
        self._port, self._others, self._listeners = port, others, listeners
        self.open_client: Callable[[ReplySink, int], None] = others.open_client

    def submit(self, sink: ReplySink, submission: Submission) -> None:
        if submission.payload[: len(streams.PREFIX)] != streams.PREFIX:
            self._others.submit(sink, submission)
        elif submission.client == TAKES_STREAMS.client:
            self._listeners.add_proxy(sink)
        else:
            self._port.submit(sink, submission)

    def forget(self, sink: ReplySink) -> None:
        self._listeners.remove_proxy(sink)
        self._others.forget(sink)
