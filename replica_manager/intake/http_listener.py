"""The listener for HTTP clients. Each connection gets one client id, and its requests are ordered one at a time.

The id is lost with the connection, so the outcome of a request in flight is then unknown. Retries are safe only with
the framed protocol, or through a proxy that uses it.

A new id costs an entry in the agreed log. A server's listener therefore passes the id of a closed connection on to the
next one, which continues its request numbers. No HTTP client ever sees an id.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import Protocol, cast

from exec_wrapper.protocol.streams import token_in
from replica_manager.intake import front_door
from replica_manager.intake.arrival import BYTES_PER_S_MIN
from replica_manager.intake.client_stream import ClientStream, StreamError
from replica_manager.intake.forwarding import Origin
from replica_manager.intake.front_door import ClientListener, Connection, FrontDoor
from replica_manager.intake.http_framing import HttpFramer, HttpRejected, HttpRequest
from replica_manager.intake.http_replies import NOT_EXECUTED, REFUSALS, ends_connection, error_reply
from replica_manager.intake.port import IntakePort
from replica_manager.intake.stream_visits import StreamVisits
from replica_manager.intake.streamed_reply import StreamedReply
from replica_manager.intake.unread_replies import STUCK
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.large_values import is_view
from replica_manager.protocol.requests import Outcome, Submission

PIPELINED_MAX = 16
"""How many pipelined requests may wait on one connection before reading and parsing pause.

One read can hold thousands of requests, and parsing them all at once would delay every other client.
"""
IDLE_MS_MAX = front_door.IDLE_MS_MAX
"""The default of `FrontDoor.idle_timeout_ms`."""
LINGER_MS_MAX = 5_000
"""How long a client may keep sending after its final error reply before the connection is aborted."""
IDLE_CLIENTS_MAX = 1024
"""The limit on ids that are kept for reuse after a burst of connections."""

_LATE = "a request was not completed in time"
_STOPPING = "not executed, because this listener is shutting down; try again"
_NO_WEBSOCKETS = 'a WebSocket needs a wrapped service with server = "kept"'
_CUT = "the service was restarted before it had replied; the request may have been executed"


class RequestObserver(Protocol):
    """Is told of each request of a listener, for an access log and metrics."""

    def on_begun(self, request: bytes) -> None:
        """It is the turn of a complete request. `on_ended` follows, with the same object."""

    def on_tagged(self, request: bytes, tagged: bytes) -> None:
        """Another object takes the place of a request that has begun."""

    def on_ended(self, origin: Origin, request: bytes | None, reply: bytes | None, outcome: Outcome | None) -> None:
        """A request is over, or the first piece of its streamed reply has come.

        `request` is None if it was refused before it was complete, `reply` if the client has gone, and `outcome` if the
        cell has not given one.
        """


class HttpConnection(Connection):
    """One client connection; a `ReplySink` and a `StreamClient`."""

    def __init__(self, listener: HttpListener) -> None:
        super().__init__(listener)
        self._listener = listener
        self._framer = HttpFramer(
            listener.request_bytes_max, listener.door.new_buffer, limits=listener.door.head_limits
        )
        self._waiting: deque[HttpRequest] = deque()
        self._is_paused = False
        """Whether parsing is paused because `PIPELINED_MAX` is exceeded. The framer may hold further requests."""
        self._client: ClientId | None = None
        self._number = 0
        self._is_answered = False
        """Whether nothing is pending under the id."""
        self._current: HttpRequest | None = None
        self._stream_id = ""
        """Set if the current request is tagged."""
        self._streamed: StreamedReply | None = None
        """Set once it has become a stream."""
        self._is_retried = False
        self._rejection: bytes | None = None
        """The error reply, possibly empty, to send after the pending replies. None while requests are accepted."""
        self._has_client_ended = False
        self._is_ending = False
        """Whether the last reply has been written."""
        self._is_lingering = False
        self._active_ms = listener.now_ms()

    # -- asyncio.Protocol --------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Admit the connection, or reply with 503 if the listener is full."""
        # Not isinstance: uvloop's transports do not inherit from asyncio's.
        self._transport = cast(asyncio.Transport, transport)
        self._stream = ClientStream(self._transport, self._listener.door)
        self._writer = self._stream.writer
        if not self._listener.admit(self):
            self._write_rejection(error_reply(503, "too many connections", is_last=True))
            self._transport.close()
            self._transport = None
        elif self._listener.is_finishing:
            self.finish()  # accepted just before the listener began to shut down
        elif not self._stream.is_open:
            self._arrival.note(is_partial=True, is_new=True, now_ms=self._active_ms)

    def connection_lost(self, exc: Exception | None) -> None:
        """Release the connection's buffers and unregister it."""
        self._transport = None
        if self._current is not None and not self._is_replying and self._listener.observer is not None:
            self._listener.observer.on_ended(self._stream.origin, self._current.raw, None, None)
        self._close_stream()
        self._writer.discard()
        self._framer = HttpFramer(0)  # free the buffer: a pending request may keep this object alive
        self._arrival.end()
        self._listener.release(self)
        if self._client is not None and self._is_answered:
            self._listener.idle_clients.append((self._client, self._number))

    def data_received(self, data: bytes) -> None:
        """Parse the received bytes, and submit the next request if none is in flight."""
        if self._rejection is not None or self._transport is None:
            return
        self._active_ms = self._listener.now_ms()
        try:
            data = self._stream.receive(data)
        except StreamError as error:
            self._listener.on_rejected(str(error))
            self._stop_reading(b"")
            self._is_ending = True
            self._transport.close()
            return
        if self._streamed is not None and self._streamed.is_websocket:
            self._pass_input(data)
            if self._stream.has_client_ended and self._streamed is not None:
                self._hang_up()
            return
        if data and self._framer.edit is None:
            self._framer.edit = self._listener.door.editor(self._stream.origin)
        self._take(data)
        if self._is_paused:
            self._transport.pause_reading()
        elif self._stream.has_client_ended:
            self._has_client_ended = True
            self._rejection = self._rejection or b""
        self._maybe_submit()

    def _take(self, data: bytes) -> None:
        """Parse requests until the pipeline is full."""
        try:
            requests: Sequence[HttpRequest] = self._framer.feed(data, PIPELINED_MAX + 1 - len(self._waiting))
        except HttpRejected as rejected:
            requests = rejected.requests
            self._reject(rejected)
        self._waiting.extend(requests)
        if not self._hold() and self._rejection is None:
            self._reject(HttpRejected(503, self._listener.held.excess))
        is_partial = self._framer.pending_bytes > 0 or not self._stream.is_open
        self._arrival.note(is_partial=is_partial, is_new=bool(requests), now_ms=self._active_ms)
        self._is_paused = len(self._waiting) > PIPELINED_MAX

    def _hold(self) -> bool:
        """Count this connection's buffered requests against the listener's limits. Return whether they still fit."""
        held, spooled = self._framer.pending_bytes, self._framer.spooled_bytes
        for request in self._waiting:
            held += len(request.raw)
            spooled += len(request.raw) if is_view(request.raw) else 0
        return self._arrival.hold(held, spooled)

    def _reject(self, rejected: HttpRejected) -> None:
        """Stop reading, and close with an error reply after the earlier requests have been answered."""
        self._listener.on_rejected(rejected.reason)
        self._stop_reading(error_reply(rejected.status, rejected.reason, is_last=True))

    def _stop_reading(self, rejection: bytes) -> None:
        self._rejection = rejection
        # The connection may stay open for a while, so free the partial request, which will never be parsed.
        self._framer = HttpFramer(self._listener.request_bytes_max)
        self._hold()

    def eof_received(self) -> bool:
        """Answer the requests that the client has already sent, then close."""
        self._has_client_ended = True
        if self._is_lingering:
            return False
        if self._streamed is not None and self._streamed.is_endless:
            self._hang_up()
        self._rejection = self._rejection or b""
        self._maybe_submit()
        return True

    # -- one request at a time ---------------------------------------------------------------------------------

    def _maybe_submit(self) -> None:
        if self._current is not None or self._transport is None or self._is_ending:
            return
        if not self._waiting:
            if self._rejection is not None:
                self._end(self._rejection)
            elif self._framer.wants_continue:
                # Not earlier: the client would take it for an interim reply to a request that is still pending.
                self._framer.wants_continue = False
                self._writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
                self._arrival.restart_clock(self._listener.now_ms())
            return
        if self._listener.is_submitting:
            # A port has replied from within `submit`, as one that refuses does. To go on here would nest a call for
            # each pipelined request, and keep the event loop from everything else.
            asyncio.get_running_loop().call_soon(self._maybe_submit)
            return
        self._current = self._waiting.popleft()
        if self._listener.observer is not None:
            self._listener.observer.on_begun(self._current.raw)
        self._hold()
        self._is_retried = False
        if self._is_paused:
            self._resume_reading()
        self._listener.is_submitting = True
        try:
            self._submit_current()
        finally:
            self._listener.is_submitting = False

    def _resume_reading(self) -> None:
        """Parse buffered requests now that the pipeline has space, and resume reading if it still has."""
        assert self._transport is not None
        self._is_paused = False
        if self._rejection is None:
            self._take(b"")
        if not self._is_paused:
            self._transport.resume_reading()
            self._arrival.restart_clock(self._listener.now_ms())

    def _end(self, rejection: bytes) -> None:
        """Send `rejection`, which may be empty, after the last reply, and close the connection."""
        self._is_ending = True
        self._write_rejection(rejection)
        if rejection and not self._has_client_ended:
            # Wait one iteration of the event loop, so that the rejection has been handed to the kernel.
            asyncio.get_running_loop().call_soon(self._linger)
        else:
            self._stream.close()

    def _write_rejection(self, rejection: bytes) -> None:
        if rejection and self._listener.observer is not None:
            self._listener.observer.on_ended(self._stream.origin, None, rejection, None)
        self._writer.write(rejection)

    def _linger(self) -> None:
        """Stop sending, and discard further input until the client closes or `sweep` aborts the connection.

        After a full close, the kernel would answer the rest of an upload with a reset, and most clients would never
        read the error reply. Source: RFC 9112 section 9.6.
        """
        if self._transport is None:
            return
        if self.unread_bytes or self._has_client_ended:
            # Earlier replies are still buffered, so asyncio would shut down the socket later on its own. If the client
            # reset the connection just then, the error could not be caught and would stop the server.
            self._stream.close()
            return
        self._is_lingering = True
        self._stream.write_eof()

    def _submit_current(self) -> None:
        assert self._current is not None
        if self._client is None and self._listener.idle_clients:
            self._client, self._number = self._listener.idle_clients.pop()
            self._is_answered = True
        if self._listener.is_finishing:
            self._refuse(503, _STOPPING, None)
        elif self._client is None:
            self._listener.port.open_client(self, 0)
        elif self._tag() or not self._current.wants_websocket:
            self._number += 1
            self._is_answered = False
            self._listener.port.submit(self, Submission(self._client, self._number, self._current.raw))
        else:
            self._refuse(501, _NO_WEBSOCKETS, None)

    def _tag(self) -> bool:
        """Let the current request become a stream if the cell offers that, and return whether it may."""
        visits, request = self._listener.visits, self._current
        if visits is not None and visits.is_offered and request is not None and not self._stream_id:
            self._stream_id, tagged = visits.begin(self, request.raw)
            self._current = request._replace(raw=tagged)
            if self._listener.observer is not None:
                self._listener.observer.on_tagged(request.raw, tagged)
        return bool(self._stream_id)

    def client_opened(self, token: int, client: ClientId | None) -> None:
        """Submit the current request under the new client id, or refuse it if no id could be issued."""
        if self._transport is None or self._current is None:
            return
        self._client, self._number, self._is_answered = client, 0, True
        if client is None:
            self._refuse(503, "the cell cannot take requests now", Outcome.UNAVAILABLE)
        else:
            self._submit_current()

    def replied(self, client: ClientId, number: int, outcome: Outcome, reply: bytes) -> None:
        """Answer the current request."""
        if self._transport is None or self._current is None or client != self._client or number != self._number:
            return
        match outcome:
            case Outcome.ANSWERED:
                self._is_answered = True
                if self._stream_id and (token := token_in(reply)):
                    self._streamed, self._active_ms = StreamedReply(), self._listener.now_ms()
                    self._visits.opened(self._stream_id, token)
                else:
                    self._answer(reply, outcome)
            case Outcome.UNKNOWN_CLIENT:
                # The client id was evicted while the connection was idle. The request was not executed, so retry.
                self._client = None
                self._listener.idle_clients.clear()  # they may be evicted too, and there is only one retry
                self._maybe_retry()
            case _:
                self._refuse(*REFUSALS.get(outcome, NOT_EXECUTED), outcome)

    def _maybe_retry(self) -> None:
        if self._is_retried:
            self._refuse(*NOT_EXECUTED, Outcome.UNAVAILABLE)
        else:
            self._is_retried = True
            self._submit_current()

    def _refuse(self, status: int, text: str, outcome: Outcome | None) -> None:
        """Answer the current request with an error reply from the listener itself."""
        reply = error_reply(status, text, is_last=False)
        if self._is_head_request:
            # A reply to HEAD has no body (RFC 9110, 9.3.2). The client would read a body as the next reply.
            reply = reply[: reply.index(b"\r\n\r\n") + 4]
        self._answer(reply, outcome)

    @property
    def _is_head_request(self) -> bool:
        return self._current is not None and self._current.raw[:5] == b"HEAD "

    def _answer(self, reply: bytes, outcome: Outcome | None) -> None:
        assert self._current is not None
        if self._listener.observer is not None:
            self._listener.observer.on_ended(self._stream.origin, self._current.raw, reply, outcome)
        self._write(reply)
        self._end_request(self._current.is_last or ends_connection(reply, is_head_request=self._is_head_request))

    def _write(self, data: bytes) -> None:
        self._active_ms = self._listener.now_ms()
        self._writer.write(data)
        self._backlog.look(self.unread_bytes, len(data), self._active_ms)

    def _end_request(self, is_last: bool) -> None:
        self._current = None
        self._close_stream()
        if is_last:
            self._waiting.clear()
            self._stop_reading(b"")
        self._maybe_submit()
        self._listener.unread.note(self)

    # -- a request that has become a stream --------------------------------------------------------------------

    @property
    def _visits(self) -> StreamVisits:
        assert self._listener.visits is not None
        return self._listener.visits

    @property
    def _is_replying(self) -> bool:
        return self._streamed is not None and self._streamed.has_head

    def on_output(self, data: bytes) -> None:
        """See `StreamClient`."""
        assert self._streamed is not None
        assert self._current is not None
        had_head, data = self._streamed.has_head, self._streamed.feed(data)
        if not data:
            return
        if not had_head and self._listener.observer is not None:
            self._listener.observer.on_ended(self._stream.origin, self._current.raw, data, Outcome.ANSWERED)
        self._write(data)
        if not had_head and self._streamed.is_websocket:
            self._arrival.note(is_partial=False, is_new=False, now_ms=self._active_ms)
            self._pass_input(self._framer.take_rest())
            self._hold()
        if self._is_leaving:
            self._hang_up()
        self._listener.unread.note(self)

    @property
    def _is_leaving(self) -> bool:
        """Whether an endless stream must end, since the listener is shutting down or reads no more of a WebSocket."""
        if self._streamed is None or not self._streamed.is_endless:
            return False
        return self._listener.is_finishing or (self._streamed.is_websocket and self._rejection is not None)

    def on_end(self, is_complete: bool) -> None:
        """See `StreamClient`."""
        assert self._streamed is not None
        assert self._current is not None
        if not self._streamed.has_head:
            self._refuse(502, _CUT, Outcome.UNDECIDED)
        elif is_complete:
            self._end_request(self._current.is_last)
        else:
            self._hang_up()

    def on_input_taken(self) -> None:
        """See `StreamClient`."""
        if self._transport is not None:
            self._transport.resume_reading()

    def _pass_input(self, data: bytes) -> None:
        if data and self._transport is not None and not self._visits.send(self._stream_id, data):
            self._transport.pause_reading()

    def _hang_up(self) -> None:
        """Close the connection amid its streamed reply."""
        assert self._streamed is not None
        self._write(self._streamed.farewell())
        self.on_input_taken()
        self._end_request(is_last=True)

    def _close_stream(self) -> None:
        if self._stream_id:
            self._visits.close(self._stream_id)
        self._stream_id, self._streamed = "", None

    # -- time --------------------------------------------------------------------------------------------------

    def sweep(self, now_ms: float) -> None:
        """Close the connection if its client has been idle, sent too slowly or left replies unread for too long."""
        if self._transport is None:
            return
        door = self._listener.door
        queued_bytes = self._stream.queued_bytes if self.unread_bytes else 0
        if self._backlog.look(self.unread_bytes, 0, now_ms, queued_bytes):
            self._active_ms = now_ms
        if self._backlog.is_stuck(now_ms):
            self.reject(STUCK)
        elif self._streamed is not None and self._has_client_ended and now_ms - self._active_ms > LINGER_MS_MAX:
            self._transport.abort()  # It has probably gone, and not just ended its requests.
        elif self._current is not None:
            return  # the client is waiting for the cell
        elif self._rejection is None and self._is_late(now_ms):
            self._time_out(now_ms)
        elif now_ms - self._active_ms > (LINGER_MS_MAX if self._is_lingering else door.idle_timeout_ms):
            self._transport.abort()

    def _is_late(self, now_ms: float) -> bool:
        """Return whether the request has timed out. By default a body only must not stall, as in nginx."""
        door = self._listener.door
        bytes_per_s_min = door.body_bytes_per_s_min if self._framer.is_in_body else BYTES_PER_S_MIN
        return self._arrival.is_late(now_ms, door.client_timeout_ms, bytes_per_s_min)

    def _time_out(self, now_ms: float) -> None:
        if not self._stream.is_open:
            self.reject(_LATE)
            return
        self._active_ms = now_ms
        self._reject(HttpRejected(408, _LATE))
        self._maybe_submit()

    def finish(self) -> None:
        """Stop submitting requests, and close the connection after the reply to the request in flight, if any."""
        if self._transport is None or self._is_ending:
            return
        if self._streamed is not None and self._streamed.is_endless:
            self._hang_up()
        elif self._waiting or self._framer.pending_bytes:
            self._waiting.clear()
            self._is_paused = False
            self._transport.resume_reading()
            self._reject(HttpRejected(503, _STOPPING))
        elif self._rejection is None:
            self._rejection = b""
        else:
            return  # already closing
        self._maybe_submit()


class HttpListener(ClientListener[HttpConnection]):
    """The factory for HTTP connections. `request_bytes_max` includes the head; surplus connections get a 503 reply."""

    is_finishing = False
    """Whether the listener is shutting down and accepts no more requests."""

    def __init__(
        self,
        port: IntakePort,
        request_bytes_max: int,
        connections_max: int,
        on_rejected: Callable[[str], None],
        now_ms: Callable[[], float],
        door: FrontDoor | None = None,
        *,
        reuses_clients: bool = False,
    ) -> None:
        """See `ClientListener`. `reuses_clients` is for a port that does not tie an id to its connection."""
        super().__init__(port, request_bytes_max, connections_max, on_rejected, now_ms, door)
        self.observer: RequestObserver | None = None
        self.visits: StreamVisits | None = None
        """Without them, no request becomes a stream."""
        self.is_submitting = False
        """Whether a connection is within a call to the port, which may reply to any connection."""
        self.idle_clients: deque[tuple[ClientId, int]] = deque(maxlen=IDLE_CLIENTS_MAX if reuses_clients else 0)
        """Unused ids with their last request numbers. The newest is taken first, because the cell evicts it last."""

    def connection(self) -> HttpConnection:
        """Return a protocol for a new connection: the factory for `loop.create_server`."""
        return HttpConnection(self)

    def sweep(self) -> None:
        """Close the connections that have timed out. Call this every few seconds."""
        now_ms = self.now_ms()
        for connection in list(self.connections):
            connection.sweep(now_ms)

    def close(self) -> None:
        """Abort all connections."""
        super().close()
        if self.visits is not None:
            self.visits.stop()

    def finish(self) -> None:
        """Start a graceful shutdown. `connections` becomes empty once all pending replies have been sent.

        The service's replies are never modified, so they do not get `Connection: close`. Clients just see the close.
        """
        self.is_finishing = True
        for connection in list(self.connections):
            connection.finish()
