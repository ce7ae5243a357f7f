"""Lets a request of an HTTP connection become a stream, and passes its bytes on in both directions."""

from typing import Any

from exec_wrapper.protocol.streams import token_in
from replica_manager.intake.http_ordering import OrderingConnection
from replica_manager.intake.http_shared import HttpShared
from replica_manager.intake.stream_visits import StreamVisits
from replica_manager.intake.streamed_reply import StreamedReply
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.requests import Outcome

_NO_WEBSOCKETS = 'a WebSocket needs a wrapped service with server = "kept"'
_CUT = "the service was restarted before it had replied; the request may have been executed"


class StreamingConnection(OrderingConnection):
    """A connection that is a `StreamClient`."""

    def __init__(self, listener: HttpShared[Any]) -> None:
        super().__init__(listener)
        self._stream_id = ""
        """Set if the current request is tagged."""
        self._streamed: StreamedReply | None = None
        """Set once it has become a stream."""

    @property
    def _visits(self) -> StreamVisits:
        assert self._listener.visits is not None
        return self._listener.visits

    # -- the request -------------------------------------------------------------------------------------------

    def _submit(self, client: ClientId) -> None:
        assert self._current is not None
        if self._tag() or not self._current.wants_websocket:
            super()._submit(client)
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

    def _answer(self, reply: bytes, outcome: Outcome | None) -> None:
        if self._stream_id and (token := token_in(reply)):
            self._streamed, self._active_ms = StreamedReply(), self._listener.now_ms()
            self._visits.opened(self._stream_id, token)
            self._pass_end_of_input()
        else:
            super()._answer(reply, outcome)

    # -- from the client ---------------------------------------------------------------------------------------

    def _on_plaintext(self, data: bytes) -> None:
        if self._streamed is not None and self._streamed.is_websocket:
            self._has_client_ended |= self._stream.has_client_ended
            self._pass_input(data)
        else:
            super()._on_plaintext(data)
        self._pass_end_of_input()

    def eof_received(self) -> bool:
        """Also tell the server."""
        stays_open = super().eof_received()
        if self._streamed is not None:
            self._active_ms = self._listener.now_ms()
        self._pass_end_of_input()
        return stays_open

    def _pass_end_of_input(self) -> None:
        """A client that has gone looks like one that only sends no more. The server decides, as it would alone."""
        has_more = self._waiting or self._framer.pending_bytes
        if self._streamed is not None and self._has_client_ended and not has_more:
            self._visits.shut(self._stream_id)

    def _pass_input(self, data: bytes) -> None:
        if data and self._transport is not None and not self._visits.send(self._stream_id, data):
            self._transport.pause_reading()

    def on_input_taken(self) -> None:
        """See `StreamClient`."""
        if self._transport is not None:
            self._transport.resume_reading()

    # -- from the server ---------------------------------------------------------------------------------------

    def on_output(self, data: bytes) -> None:
        """See `StreamClient`."""
        assert self._streamed is not None
        had_head, data = self._streamed.has_head, self._streamed.feed(data)
        if not data:
            return
        self._observe_end(data, Outcome.ANSWERED)
        if self._streamed.ends_with_connection:
            self._stream.reset_unless_closed()
        self._write(data)
        if not had_head and self._streamed.is_websocket:
            self._arrival.note(is_partial=False, is_new=False, now_ms=self._active_ms)
            self._pass_input(self._framer.take_rest())
            self._hold()
            self._pass_end_of_input()
        if self._is_leaving:
            self._hang_up()
        self._listener.unread.note(self)

    @property
    def _is_leaving(self) -> bool:
        """Whether an endless stream must end, since the listener is shutting down or reads no more of a WebSocket."""
        if self._streamed is None or not self._streamed.is_endless:
            return False
        return self._listener.is_finishing or (self._streamed.is_websocket and bool(self._rejection))

    def on_end(self, is_complete: bool) -> None:
        """See `StreamClient`."""
        assert self._streamed is not None
        assert self._current is not None
        if is_complete:
            self._end_request(self._current.is_last)
        elif not self._streamed.has_head and (self._waiting or not self._has_client_ended):
            self._refuse(502, _CUT, Outcome.UNDECIDED)
        else:
            self._hang_up()

    # -- the end -----------------------------------------------------------------------------------------------

    def _hang_up(self) -> None:
        """Close the connection amid its streamed reply."""
        assert self._streamed is not None
        self._observe_end(None, None)
        if self._streamed.ends_with_connection:
            self._close_stream()
            self.close()
        else:
            self._write(self._streamed.farewell())
            self._end_request(is_last=True)

    def _end_request(self, is_last: bool) -> None:
        if self._streamed is not None and self._streamed.is_websocket:
            self._may_be_sending = not self._listener.is_finishing
            self.on_input_taken()
        self._close_stream()
        super()._end_request(is_last)

    def connection_lost(self, exc: Exception | None) -> None:
        """Also tell the server."""
        super().connection_lost(exc)
        self._close_stream()

    def _close_stream(self) -> None:
        if self._stream_id:
            self._visits.close(self._stream_id)
        self._stream_id, self._streamed = "", None

    def sweep(self, now_ms: float) -> None:
        """Also close a silent stream whose client has stopped sending."""
        super().sweep(now_ms)
        is_silent = now_ms - self._active_ms > self._listener.door.client_timeout_ms
        if self._streamed is not None and self._has_client_ended and is_silent:
            self.close()  # It has probably gone, and the server does not look.

    def finish(self) -> None:
        """Do not wait for the end of an endless stream."""
        if self._streamed is not None and self._streamed.is_endless:
            self._hang_up()
        else:
            super().finish()
