"""What a proxy reveals about itself: its access log, its Prometheus metrics, and `/healthz`.

`/healthz` is answered in the proxy's event loop, so a proxy that hangs does not pass for a healthy one.
"""

import asyncio
import datetime
import json
import socket
import time
from collections.abc import Callable, Iterator
from http import HTTPStatus
from pathlib import Path
from typing import NamedTuple

from prometheus_client import CollectorRegistry, Counter, Histogram, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from replica_manager.intake.certificate_status import certificate_metrics, read_status
from replica_manager.intake.forwarding import ForwardedHeaders, Origin
from replica_manager.intake.front_door import FrontDoor
from replica_manager.intake.http_listener import HttpListener
from replica_manager.intake.http_replies import status_and_body_bytes
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.requests import Outcome, ReplySink, Submission
from replica_manager.proxy.http.access_log import Access, AccessFormat
from replica_manager.system.clock import monotonic_ms
from replica_manager.system.line_writer import LineWriter

CLIENT_GONE = 499
"""The status for a request whose client has not waited for the reply, as in nginx."""
STATUS_CONNECTIONS_MAX, STATUS_REQUEST_BYTES_MAX = 32, 8 * 1024
_BUCKETS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30)
_CLASSES = ("2xx", "3xx", "4xx", "5xx")


class ProxyState(NamedTuple):
    """A proxy at one moment."""

    problem: str
    """Why it cannot pass requests to the cell; empty if it can."""
    servers_connected: int
    connections: int
    open_requests: int


class AccessLog(NamedTuple):
    """The format and the destination of the access log."""

    format: AccessFormat
    writer: LineWriter


class ProxyMonitor:
    """The `RequestObserver` of a proxy's HTTP listener. No label of a metric contains a client's text."""

    def __init__(
        self,
        access_log: AccessLog | None,
        listening: socket.socket | None,
        certificate_status: Path | None = None,
        drain_s: float = 0,
    ) -> None:
        """`listening` is the bound socket for `/metrics` and `/healthz`; `drain_s` is the option `--drain-s`.

        `certificate_status` is the file that describes the certificate of an HAProxy in front of this proxy.
        """
        self.access_log, self.listening, self._certificate_status = access_log, listening, certificate_status
        self.drain_s, self.last_request_s = drain_s, 0.0
        self.link_expires: datetime.datetime | None = None
        self.read_counts: Callable[[], dict[str, int]] = dict
        """Returns the unordered reads by outcome. Only a voting proxy has any."""
        self.early_count: Callable[[], int] | None = None
        """Returns how many requests early replies have answered. Set only by a voting proxy."""
        self.is_standby: Callable[[], bool] = bool
        """Returns whether the proxy's only cell awaits its promotion."""
        self.registry = own = CollectorRegistry()
        self._requests = Counter(
            "spare_proxy_requests", "Finished HTTP requests, by status and outcome.", ("code", "outcome"), registry=own
        )
        for code in _CLASSES:  # `rate` would miss the first error of a series that begins with it
            self._requests.labels(code, "answered")
        for outcome in ("unavailable", "undecided"):
            self._requests.labels("5xx", outcome)
        self._seconds = Histogram(
            "spare_proxy_request_seconds",
            "Time from a complete request to its reply.",
            buckets=_BUCKETS_S,
            registry=own,
        )
        self._open: dict[int, tuple[float, int | None]] = {}
        """The start and the sequence number of each open request, by the identity of its bytes.

        The listener keeps that object until it calls `on_ended`, and the ports pass it on without copying it.
        """
        self._reported_drops = 0

    def attach(self, door: FrontDoor, state: Callable[[], ProxyState]) -> HttpListener:
        """Begin to watch a proxy. Return the listener for `listening`."""
        self._door, self._state = door, state
        self.registry.register(self)
        port = _StatusPort({b"/metrics": self._metrics, b"/healthz": self._health})
        return HttpListener(port, STATUS_REQUEST_BYTES_MAX, STATUS_CONNECTIONS_MAX, lambda _: None, monotonic_ms)

    # -- requests ----------------------------------------------------------------------------------------------

    def on_begun(self, request: bytes) -> None:
        self._open[id(request)] = time.perf_counter(), None
        self.last_request_s = time.monotonic()

    def on_tagged(self, request: bytes, tagged: bytes) -> None:
        self._open[id(tagged)] = self._open.pop(id(request))

    def on_ordered(self, request: bytes, sequence: int) -> None:
        """Note the sequence number of a request. A gateway's own messages are ignored."""
        if (found := self._open.get(id(request))) is not None:
            self._open[id(request)] = found[0], sequence

    def on_ended(self, origin: Origin, request: bytes | None, reply: bytes | None, outcome: Outcome | None) -> None:
        status, body_bytes = (CLIENT_GONE, 0) if reply is None else status_and_body_bytes(reply)
        name = "abandoned" if reply is None else "refused" if outcome is None else outcome.name.lower()
        self._requests.labels(f"{status // 100}xx", name).inc()
        duration_s, sequence = 0.0, None
        if request is not None:
            began_s, sequence = self._open.pop(id(request))
            self._seconds.observe(duration_s := time.perf_counter() - began_s)
        if self.access_log is not None:
            head = bytes((request or b"")[: self._door.head_limits.head_bytes_max]).partition(b"\r\n\r\n")[0]
            lines = head.split(b"\r\n") if head else []
            client = ForwardedHeaders(origin, self._door.trusted_proxies).client_of(lines[1:])
            now = datetime.datetime.now(datetime.UTC)
            access = Access(now, str(client or ""), lines, status, body_bytes, 1000 * duration_s, name, sequence)
            self.access_log.writer.write(self.access_log.format.line(access))

    def take_dropped_count(self) -> int:
        """Return how many lines of the access log were dropped since the last call."""
        count = self.access_log.writer.dropped_count - self._reported_drops if self.access_log else 0
        self._reported_drops += count
        return count

    # -- /metrics and /healthz ---------------------------------------------------------------------------------

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics that are read at the time of a scrape."""
        state = self._state()
        yield GaugeMetricFamily("spare_proxy_healthy", "Whether /healthz returns 200.", not state.problem)
        yield GaugeMetricFamily("spare_proxy_servers_connected", "Servers with a link.", state.servers_connected)
        yield GaugeMetricFamily("spare_proxy_connections", "Open connections of clients.", state.connections)
        yield GaugeMetricFamily("spare_proxy_open_requests", "Requests that wait for the cell.", state.open_requests)
        text = "With pbft or rebft: attempted unordered reads, by whether they had to be ordered."
        reads = CounterMetricFamily("spare_proxy_reads", text, labels=("outcome",))
        for outcome, count in self.read_counts().items():
            reads.add_metric((outcome,), count)
        yield reads
        if self.early_count is not None:
            text = "With tentative execution: requests that were answered by early replies."
            yield CounterMetricFamily("spare_proxy_early_replies", text, self.early_count())
        if self.access_log is not None:
            dropped = self.access_log.writer.dropped_count
            yield CounterMetricFamily("spare_proxy_access_log_dropped", "Lines that could not be written.", dropped)
        if self._certificate_status is not None:  # it also has the errors of renewals
            yield from certificate_metrics(read_status(self._certificate_status))
        elif self._door.certificate is not None:
            yield from certificate_metrics(self._door.certificate.status())
        if self.link_expires is not None:
            name, expires_s = "spare_proxy_link_certificate_expiry_timestamp_seconds", self.link_expires.timestamp()
            yield GaugeMetricFamily(name, "When the certificate in --link-key, or its authority, expires.", expires_s)

    def _metrics(self) -> bytes:
        return _reply(HTTPStatus.OK, "text/plain; version=0.0.4; charset=utf-8", generate_latest(self.registry))

    def _health(self) -> bytes:
        state = self._state()
        name = "standby" if self.is_standby() else "not_serving" if state.problem else "serving"
        body = json.dumps({"state": name, **state._asdict()}).encode()
        status = HTTPStatus.SERVICE_UNAVAILABLE if state.problem else HTTPStatus.OK
        return _reply(status, "application/json", body + b"\n")


class _StatusPort:
    """An `IntakePort` that answers requests itself."""

    def __init__(self, pages: dict[bytes, Callable[[], bytes]]) -> None:
        self._pages = pages

    def open_client(self, sink: ReplySink, token: int) -> None:
        asyncio.get_running_loop().call_soon(sink.client_opened, token, ClientId(b"any"))

    def submit(self, sink: ReplySink, submission: Submission) -> None:
        method, target, _ = submission.payload.split(b" ", 2)
        if method in (b"GET", b"HEAD") and (page := self._pages.get(target.partition(b"?")[0])):
            reply = page()
        else:
            reply = _reply(HTTPStatus.NOT_FOUND, "text/plain", b"only GET /metrics and GET /healthz are served\n")
        if method == b"HEAD":
            reply = reply[: reply.index(b"\r\n\r\n") + 4]
        asyncio.get_running_loop().call_soon(sink.replied, *submission[:2], Outcome.ANSWERED, reply)

    def forget(self, sink: ReplySink) -> None:
        pass


def _reply(status: HTTPStatus, content_type: str, body: bytes) -> bytes:
    head = f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: {content_type}\r\nContent-Length: {len(body)}\r\n"
    return f"{head}Cache-Control: no-store\r\nConnection: close\r\n\r\n".encode() + body
