"""The socket of an HTTP client: reads its requests, writes their replies in order, and decides when to close."""

import asyncio
from collections import deque
from collections.abc import Sequence
from typing import Any, cast

from replica_manager.intake.arrival import BYTES_PER_S_MIN
from replica_manager.intake.client_stream import ClientStream, StreamError
from replica_manager.intake.front_door import Connection
from replica_manager.intake.http_framing import HttpFramer, HttpRejected, HttpRequest
from replica_manager.intake.http_replies import STOPPING, ends_connection, error_reply
from replica_manager.intake.http_shared import HttpShared
from replica_manager.intake.unread_replies import STUCK
from replica_manager.protocol.large_values import is_view
from replica_manager.protocol.requests import Outcome

PIPELINED_MAX = 16
"""How many pipelined requests may wait on one connection before reading and parsing pause.

One read can hold thousands of requests, and parsing them all at once would delay every other client.
"""
LINGER_MS_MAX = 5_000
"""How long a client may keep sending after the last reply before the connection is aborted."""

_LATE = "a request was not completed in time"


class HttpConnection(Connection):
    """One client connection. A subclass gets its requests one at a time, and answers them."""

    def __init__(self, listener: HttpShared[Any]) -> None:
        super().__init__(listener)
        self._listener = listener
        self._framer = HttpFramer(
            listener.request_bytes_max, listener.door.new_buffer, limits=listener.door.head_limits
        )
        self._waiting: deque[HttpRequest] = deque()
        self._is_paused = False
        """Whether parsing is paused because `PIPELINED_MAX` is exceeded. The framer may hold further requests."""
        self._current: HttpRequest | None = None
        self._is_observed = False
        """Whether the observer has yet to learn how the current request has ended."""
        self._rejection: bytes | None = None
        """The error reply, possibly empty, to send after the pending replies. None while requests are accepted."""
        self._has_client_ended = False
        self._is_ending = False
        """Whether the last reply has been written."""
        self._may_be_sending = False
        """Whether the client may still be sending after the last reply, even if that is no rejection."""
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
        self._observe_end(None, None)
        self._writer.discard()
        self._framer = HttpFramer(0)  # free the buffer: a pending request may keep this object alive
        self._arrival.end()
        self._listener.release(self)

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
        self._on_plaintext(data)

    def _on_plaintext(self, data: bytes) -> None:
        assert self._transport is not None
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
            self._is_observed = True
        self._hold()
        if self._is_paused:
            self._resume_reading()
        self._listener.is_submitting = True
        try:
            self._begin_request()
        finally:
            self._listener.is_submitting = False

    def _begin_request(self) -> None:
        """Have the current request executed. `_answer`, `_refuse` or `_end_request` must follow."""
        raise NotImplementedError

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
        if (rejection or self._may_be_sending) and not self._has_client_ended:
            # Wait one iteration of the event loop, so that the last bytes have been handed to the kernel.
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
        read the last reply. Source: RFC 9112 section 9.6.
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

    # -- replies -----------------------------------------------------------------------------------------------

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
        self._observe_end(reply, outcome)
        self._write(reply)
        self._end_request(self._current.is_last or ends_connection(reply, is_head_request=self._is_head_request))

    def _observe_end(self, reply: bytes | None, outcome: Outcome | None) -> None:
        if self._is_observed and self._current is not None and self._listener.observer is not None:
            self._is_observed = False
            self._listener.observer.on_ended(self._stream.origin, self._current.raw, reply, outcome)

    def _write(self, data: bytes) -> None:
        self._active_ms = self._listener.now_ms()
        self._writer.write(data)
        self._backlog.look(self.unread_bytes, len(data), self._active_ms)

    def _end_request(self, is_last: bool) -> None:
        self._current = None
        if is_last:
            self._waiting.clear()
            self._stop_reading(b"")
        self._maybe_submit()
        self._listener.unread.note(self)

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
        if self._waiting or self._framer.pending_bytes:
            self._waiting.clear()
            self._is_paused = False
            self._transport.resume_reading()
            self._reject(HttpRejected(503, STOPPING))
        elif self._rejection is None:
            self._rejection = b""
        else:
            return  # already closing
        self._maybe_submit()
