"""Performs the I/O for `GatewayCore`, as an `IntakePort` between the proxy's listeners and its port to the cell."""

import asyncio
import re
import secrets
import time
from collections.abc import Callable
from dataclasses import dataclass

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol import outside_messages as m
from images.services.gateway import GatewaySettings
from replica_manager.intake.port import IntakePort
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.requests import Outcome, ReplySink, Submission
from replica_manager.proxy.gateway.cell_clock import CellClock
from replica_manager.proxy.gateway.core import DOWN, UP, Failure, GatewayCore, Noted, Order, Reply, Send
from replica_manager.proxy.gateway.metrics import GatewayMetrics
from replica_manager.proxy.gateway.sender import Result, Sender
from replica_manager.proxy.http.port import OnDecided
from replica_manager.system.clock import monotonic_ms

_ANY_CLIENT = ClientId(b"any")
_RESERVED = re.compile(rb"([A-Z_-]+) %b[ /?]" % re.escape(m.PATH.encode()))
_FORBIDDEN = http.error_reply(403, "reserved-path", "This path is reserved for the gateway.")


class _Session:
    """A `ReplySink` that sends one request at a time under one client id, which it takes from the port's pool.

    All requests of a connection use one session, so an undecided request is never executed after the next one.
    """

    def __init__(self, port: IntakePort) -> None:
        self._port = port
        self._client: ClientId | None = None
        self._request: tuple[bytes, OnDecided] | None = None
        self._is_retried = self._is_closed = False

    def order(self, payload: bytes, on_decided: OnDecided) -> None:
        assert self._request is None, "a session has one request at a time"
        self._request, self._is_retried = (payload, on_decided), False
        if self._client is None:
            self._port.open_client(self, 0)
        else:
            self._port.submit(self, Submission(self._client, 0, payload))

    def close(self) -> None:
        """Return the id to the pool as soon as no request is open."""
        self._is_closed = True
        if self._request is None:
            self._port.forget(self)

    def client_opened(self, token: int, client: ClientId | None) -> None:
        assert self._request is not None
        self._client = client
        if client is None:
            self._finish(Outcome.UNAVAILABLE, b"")
        else:
            self._port.submit(self, Submission(client, 0, self._request[0]))

    def replied(self, client: ClientId, number: int, outcome: Outcome, reply: bytes) -> None:
        if outcome is not Outcome.UNKNOWN_CLIENT:
            self._finish(outcome, reply)
        elif self._is_retried:
            self._client = None
            self._finish(Outcome.UNAVAILABLE, b"")
        else:  # The cell has evicted the id, and has not executed the request.
            self._is_retried = True
            self._port.open_client(self, 0)

    def _finish(self, outcome: Outcome, reply: bytes) -> None:
        assert self._request is not None
        (_, on_decided), self._request = self._request, None
        if self._is_closed:
            self._port.forget(self)
        on_decided(outcome, reply)


@dataclass(slots=True, eq=False)
class _Client:
    """A connection, or one request of a framed client. It is the core's token."""

    session: _Session
    on_decided: OnDecided | None = None
    """Set while a request is open."""
    ticket: int = 0


class Gateway:
    """One gateway. Create it in the event loop of its proxy; it starts to poll at once. Implements `IntakePort`."""

    def __init__(
        self,
        settings: GatewaySettings,
        sender: Sender,
        metrics: GatewayMetrics,
        port: IntakePort,
        log: Callable[[str, str], None],
        *,
        has_own_clock: bool = False,
    ) -> None:
        """`port` must number the requests itself. `log` takes a kind, by which it limits the rate, and a line.

        `has_own_clock` says whether the cell sets `clock_start_us`.
        """
        self._clock = CellClock(is_own=has_own_clock)
        self._sender, self._metrics, self._port, self._log = sender, metrics, port, log
        self._loop = asyncio.get_running_loop()
        sign = Ed25519PrivateKey.from_private_bytes(settings.signing_key).sign
        self._core = GatewayCore(
            lambda message: m.encode_message(message, self._clock.now_us(time.time_ns() // 1000), sign),
            lambda: secrets.token_hex(16),
            settings.mail is not None and settings.mail.relay is not None,
            any(rule.kind != m.DEFERRED for rule in settings.outside),
            monotonic_ms(),
            settings.calls_any_host,
        )
        self._connections: dict[ReplySink, _Client] = {}
        self._sessions: dict[int, _Session] = {}
        """The session of each connection's open request, by ticket. Any other order gets a session of its own."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_ms = 0
        self._is_closed = False
        self.counts = dict.fromkeys(Outcome, 0)
        """The number of finished requests of clients, by outcome."""
        metrics.waiting.set_function(lambda: self._core.waiting_count)
        self._loop.call_soon(self._pump)

    @property
    def open_count(self) -> int:
        """The number of unfinished requests, calls, deliveries and jobs."""
        return self._core.open_count

    def stop(self) -> None:
        """Finish what has begun, but take no further work from the cell."""
        self._core.stop()

    def close(self) -> None:
        """Order and send nothing more."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()

    # -- clients -----------------------------------------------------------------------------------------------

    def open_client(self, sink: ReplySink, token: int) -> None:
        self._loop.call_soon(sink.client_opened, token, _ANY_CLIENT)

    def submit(self, sink: ReplySink, submission: Submission) -> None:
        client = self._connections.get(sink) or self._connections.setdefault(sink, _Client(_Session(self._port)))
        name, number, payload = submission
        self._serve(client, payload, lambda outcome, reply: sink.replied(name, number, outcome, reply))

    def send(self, payload: bytes, on_decided: OnDecided) -> None:
        """Serve a request that belongs to no connection."""

        def finish(outcome: Outcome, reply: bytes) -> None:
            client.session.close()
            on_decided(outcome, reply)

        self._serve(client := _Client(_Session(self._port)), payload, finish)

    def forget(self, sink: ReplySink) -> None:
        if (client := self._connections.pop(sink, None)) is not None:
            self._core.forget(client)
            self._sessions.pop(client.ticket, None)
            client.session.close()

    def _serve(self, client: _Client, payload: bytes, on_decided: OnDecided) -> None:
        if reserved := _RESERVED.match(bytes(payload[:64])):
            refusal = http.canonical_reply(_FORBIDDEN, reserved[1], time.time_ns() // 1000, 0)
            self._loop.call_soon(on_decided, Outcome.ANSWERED, refusal)
            return
        client.on_decided, client.ticket = on_decided, self._core.submit(client, payload, monotonic_ms())
        self._sessions[client.ticket] = client.session
        self._pump()

    # -- executing the core's actions --------------------------------------------------------------------------

    def _pump(self) -> None:
        """Carry out the core's output. This is reentrant: a reply may make its connection submit the next request."""
        if self._is_closed:
            return
        for action in self._core.take_output():
            match action:
                case Order():
                    self._order(action)
                case Reply(_Client(on_decided=on_decided) as client, outcome, reply) if on_decided is not None:
                    self._sessions.pop(client.ticket, None)
                    self.counts[outcome] += 1
                    client.on_decided = None
                    on_decided(outcome, reply)
                case Send():
                    self._send(action)
                case Noted():
                    self._note(action)
        # A timer that is set too early merely fires in vain, which is cheaper than moving it for every request.
        due_ms = self._core.next_timer_ms
        if due_ms is not None and (self._timer is None or due_ms < self._timer_ms):
            if self._timer is not None:
                self._timer.cancel()
            self._timer_ms = due_ms
            self._timer = self._loop.call_later(max(1, due_ms - monotonic_ms()) / 1000, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._core.on_timer(monotonic_ms())
        self._pump()

    def _order(self, order: Order) -> None:
        def on_decided(outcome: Outcome, reply: bytes) -> None:
            self._clock.on_reply(reply, time.time_ns() // 1000)
            self._core.on_decided(order.ticket, outcome, reply, monotonic_ms())
            self._pump()

        own = self._sessions.get(order.ticket)
        session = own or _Session(self._port)
        session.order(order.payload, on_decided)
        if own is None:
            session.close()

    def _send(self, send: Send) -> None:
        def on_sent(sending: asyncio.Future[Result]) -> None:
            if sending.cancelled():
                return
            if isinstance(result := sending.result(), Failure) and send.kind != m.PROBE:
                # Not the path or the query, which may contain a token.
                origin = m.split_url(send.item.url) if isinstance(send.item, m.Call) else None
                name = f"{send.kind} {send.key}" + (f" to {origin[0]}" if origin else "")
                state = "may have been sent" if result.may_be_sent else "has failed"
                self._log(f"failed_{send.kind}", f"gateway: {name} {state}: {result.reason}")
            self._core.on_sent(send.ticket, result, monotonic_ms())
            self._pump()

        asyncio.wrap_future(self._sender.send(send)).add_done_callback(on_sent)

    def _note(self, note: Noted) -> None:
        text = note.text
        if note.kind in (UP, DOWN):
            self._metrics.up.set(note.kind == UP)
            text = f"the cell has not accepted a poll: {text}" if text else "the cell accepts this gateway's messages"
        self._log(note.kind, f"gateway: {text}")
