"""Turns what a kept server sends on one connection into the events for its listener."""

from collections.abc import Callable

from exec_wrapper.adapters.daemons.connection import ClientConnection
from exec_wrapper.adapters.http.reply_reader import Body
from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol.streams import CUT, DATA, END, Event, Tag

OnReply = Callable[[bytes, http.HttpReply], None]
"""Takes the request line of a stream, and its reply once that begins."""


class Stream:
    """Its output is the reply as the client gets it. Only `frame` adds to that, once in each run."""

    def __init__(self, tag: Tag, token: str, number: int, connection: ClientConnection, bytes_max: int) -> None:
        """`number` orders the streams in the same way on all replicas."""
        self.tag, self.token, self.number, self.connection = tag, token, number, connection
        self.client_ended_us: int | None = None
        self.has_all_input = False
        self._bytes_max = bytes_max
        self._output = bytearray()
        self._has_head = self._is_chunked = False
        self._last_kind: int | None = None
        """That of its last event, once all output is framed."""

    @property
    def waiting_bytes(self) -> int:
        """The size of what it holds in either direction."""
        body = self.connection.body
        return len(self._output) + (0 if body.pieces is None else body.size) + self.connection.unsent_bytes

    @property
    def is_overrun(self) -> bool:
        """Whether bytes were dropped that the client should have got."""
        return self._has_head and self.connection.body.pieces is None

    @property
    def has_output(self) -> bool:
        return bool(self._output)

    @property
    def is_finished(self) -> bool:
        """Whether `take` has returned its last event."""
        return self._last_kind is not None and not self._output

    def discard(self) -> None:
        """Drop all that the client has not yet got. It will learn that its reply is incomplete."""
        self._output.clear()
        self.connection.body = Body(0)
        self._last_kind = CUT

    def frame(self, now_us: int, is_closed: bool, on_reply: OnReply) -> None:
        """Turn what the server has sent into output. `is_closed` says that nothing will follow."""
        connection = self.connection
        if self._last_kind is not None:
            return
        is_whole = connection.body.pieces is None or (connection.is_over and not connection.has_switched)
        if not self._has_head and connection.is_broken and connection.is_shut:
            self.discard()  # The server has taken its client for gone, which is no error.
            return
        if not self._has_head and is_whole:
            on_reply(connection.request_line, reply := connection.reply())
            self._output += http.canonical_reply(reply, connection.method, now_us, self._bytes_max)
            connection.body, self._last_kind = Body(0), END
            return
        if not self._has_head and connection.can_be_split:
            on_reply(connection.request_line, reply := connection.reply())
            self._begin(reply, now_us)
        if self._has_head:
            self._add(b"".join(connection.body.pieces or ()))
            connection.body = Body(self._bytes_max)
        if connection.reader.is_complete or (is_closed and connection.is_event_stream and connection.reconnects):
            self._output += b"0\r\n\r\n" if self._is_chunked else b""
            self._last_kind = END
        elif is_closed:
            self._last_kind = CUT

    def _begin(self, reply: http.HttpReply, now_us: int) -> None:
        connection = self.connection
        if connection.has_switched:
            framing = b"Connection: Upgrade"
        elif connection.reader.length is not None:
            framing = b"Content-Length: %d" % connection.reader.length
        elif connection.takes_chunks:
            framing, self._is_chunked = b"Transfer-Encoding: chunked", True
        else:
            framing = b"Connection: close"
        self._output += http.canonical_head(reply, now_us, [framing])
        self._has_head = True

    def _add(self, data: bytes) -> None:
        if data:
            self._output += b"%x\r\n%b\r\n" % (len(data), data) if self._is_chunked else data

    def take(self, bytes_max: int) -> bytes:
        """Remove output, and return its events."""
        events = Event(DATA, self.tag.stream, bytes(self._output[:bytes_max])).encode()
        del self._output[:bytes_max]
        if self._last_kind is not None and not self._output:
            events += Event(self._last_kind, self.tag.stream).encode()
        return events
