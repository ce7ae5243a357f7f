"""One client's connection to a kept server.

Bytes move only while the server is frozen, so it sees them at the same point on all replicas.
"""

import select
import socket
from collections import deque
from contextlib import suppress
from http import HTTPStatus

from exec_wrapper.adapters.errors import RequestFailed
from exec_wrapper.adapters.http.exchange import READ_BYTES, connect, loses_output_at_reset
from exec_wrapper.adapters.http.framings import has_framing, rewrite_reply
from exec_wrapper.adapters.http.reply_reader import Body, ReplyReader
from exec_wrapper.adapters.http.service import address_for
from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol.description import Description

NO_REPLY = http.error_reply(502, "no-reply", "The service has sent no complete reply. Its changes were kept.")
_CONNECT_S = 10.0
_PIECE_BYTES = 30_000
"""This is one packet, so a blocked reader cannot wake amid it. How TCP would split more depends on real time."""


class ClientConnection:
    """Sends one request, and collects the reply. No method waits for the server."""

    def __init__(
        self, description: Description, request: http.HttpRequest, body_bytes_max: int, may_switch: bool = False
    ) -> None:
        """Raises `RequestFailed` if the server does not listen."""
        head = request.head(b"Upgrade" if may_switch else b"close")
        self.socket = connect(address_for(request, description), head, _CONNECT_S)
        if self.socket.family != socket.AF_UNIX:  # As in the supervisor's `stop_pacing`.
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
        self.method, self.takes_chunks = request.method, request.lines[0].endswith(b"1.1")
        self.request_line = request.lines[0]
        self.reconnects = request.method == b"GET" and request.wants_events
        """Whether the client takes the end of its reply for an interruption, as an EventSource does."""
        self.reader, self.body = ReplyReader(request.method, may_switch), Body(body_bytes_max)
        self.is_broken = False
        """Whether the reply is malformed, or has ended too early."""
        self._description = description
        self._unsent: deque[memoryview] = deque()
        self.unsent_bytes = 0
        self._was_reset = False
        self.is_shut = False
        """Whether the server has been told that no input follows."""
        self.queue(head)
        self.queue(request.body)
        for _ in range(len(self._unsent)):
            self.send_piece()

    def close(self) -> None:
        self.socket.close()
        self._drop_unsent()

    # ── to the server ──

    def queue(self, data: bytes | memoryview) -> None:
        """Have `send_piece` send more."""
        if len(data):
            self._unsent.append(memoryview(data))
            self.unsent_bytes += len(data)

    def send_piece(self) -> bool:
        """Return whether it has sent something."""
        if not self._unsent:
            return False
        try:
            size = self.socket.send(self._unsent[0][:_PIECE_BYTES])
        except BlockingIOError:
            return False
        except OSError as error:  # Only one call learns of a reset. After an orderly end, the error is another.
            self._was_reset |= isinstance(error, ConnectionResetError)
            self._drop_unsent()
            return False
        self.unsent_bytes -= size
        if len(rest := self._unsent.popleft()[size:]):
            self._unsent.appendleft(rest)
        return True

    def shut(self) -> None:
        """Let the server read the end of its input. It can still send."""
        self.is_shut = True
        with suppress(OSError):  # The server has closed first.
            self.socket.shutdown(socket.SHUT_WR)

    def _drop_unsent(self) -> None:
        self._unsent.clear()
        self.unsent_bytes = 0

    def is_ready(self, timeout_s: float) -> bool:
        """Wait until `receive` or `send_piece` can do something, and return whether one can."""
        poll = select.poll()
        poll.register(self.socket, select.POLLIN | (select.POLLOUT if self._unsent else 0))
        return bool(poll.poll(timeout_s * 1000))

    # ── from the server ──

    @property
    def is_over(self) -> bool:
        """Whether the server has nothing more to say."""
        return self.reader.is_complete or self.is_broken

    def receive(self) -> bool:
        """Read all that the server has sent, and return whether that was anything."""
        has_read = False
        while not self.is_over and (data := self._read()) is not None:
            has_read = True
            if not data and self._was_reset and loses_output_at_reset(self.socket) and not self.has_switched:
                self.is_broken = True
                break
            try:
                self.body.add(self.reader.feed(data))
            except RequestFailed:
                self.is_broken = True
        return has_read

    def _read(self) -> bytes | None:
        with suppress(OSError):  # The server's kernel may hold bytes back until it has this acknowledgement.
            self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
        try:
            return self.socket.recv(READ_BYTES)
        except BlockingIOError:
            return None
        except OSError:
            self._was_reset = True
            return b""

    @property
    def has_switched(self) -> bool:
        """Whether it has become a WebSocket."""
        return self.reader.head is not None and self.reader.head.status == HTTPStatus.SWITCHING_PROTOCOLS

    @property
    def is_event_stream(self) -> bool:
        head = self.reader.head
        if head is None or self.reader.length is not None or not http.has_body(head.status, self.method):
            return False
        return b"text/event-stream" in (http.header_value(head.header_lines, b"content-type") or b"").lower()

    @property
    def is_endless(self) -> bool:
        return self.has_switched or self.is_event_stream

    @property
    def can_be_split(self) -> bool:
        """Whether the client can get a part of the reply."""
        return self.reader.head is not None and not has_framing(self.reader.head, self._description.framings)

    def reply(self) -> http.HttpReply:
        """Return the reply with its body so far."""
        if self.reader.head is None or self.is_broken:
            return NO_REPLY
        reply = self.reader.head._replace(body=self.body.pieces)
        return rewrite_reply(reply, self._description.dropped_headers, self._description.framings)
