"""A client's request to a kept server, which runs only while that client waits for it."""

import select
import socket
import time
from contextlib import suppress

from exec_wrapper.adapters.daemons.steps import Steps
from exec_wrapper.adapters.errors import RequestFailed
from exec_wrapper.adapters.http.exchange import Connection, read_body, read_head, whole_reply
from exec_wrapper.adapters.http.framings import rewrite_reply
from exec_wrapper.adapters.http.service import address_for
from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol.description import Description

NO_REPLY = http.error_reply(502, "no-reply", "The service has sent no complete reply. Its changes were kept.")
LATE_REPLY = http.error_reply(
    504, "late-reply", "The service has not finished its reply in time. Its changes were kept."
)
STREAM = http.error_reply(501, "endless-reply", "A cell cannot pass an event stream on. Its changes were kept.")
_CONNECT_S = 10.0
_REMEMBERED_BYTES_MAX = 1 << 20
_PIECE_BYTES = 30_000
"""This is one packet, so a blocked reader cannot wake amid it. How TCP would split more depends on real time."""


class _Late(Exception):
    """Raised when the server's time for a reply is up."""


class _Failure(Exception):
    """Carries a failure of the server past the handler for failures of the connection."""


class ClientConnection(Connection):
    """Bytes move only while the server is frozen, so it sees them at the same point on all replicas."""

    def __init__(self, description: Description, request: http.HttpRequest) -> None:
        """Raises `RequestFailed` if the server does not listen."""
        output: list[bytes | memoryview] = [request.head(), request.body]
        super().__init__(address_for(request, description), output, time.monotonic() + _CONNECT_S, lambda: None, ())
        if self._socket.family != socket.AF_UNIX:  # As in the supervisor's `stop_pacing`.
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
        self._description, self._method = description, request.method
        self._received = bytearray()
        """The beginning of the reply. A later run parses it again."""
        self._steps: Steps
        for _ in output:
            self._send_piece()

    def read_reply(self, steps: Steps, body_bytes_max: int) -> http.HttpReply:
        """Let the server work until its reply is complete. Whatever it replies or fails to reply, it lives on.

        Raises:
            Suspended: call this again in a later run.
            RequestFailed: a step of the server has failed.
        """
        self._steps, self._buffer = steps, bytes(self._received)
        try:
            status, reason, lines = read_head(self)
            has_body = http.has_body(status, self._method)
            if has_body and _is_endless(lines):
                return STREAM
            reply = whole_reply(status, reason, lines, read_body(self, lines) if has_body else (), body_bytes_max)
        except _Late:
            return LATE_REPLY
        except _Failure as failure:
            raise failure.args[0] from None
        except RequestFailed:
            return NO_REPLY
        return rewrite_reply(reply, self._description.dropped_headers, self._description.framings)

    def _receive(self) -> bytes:
        data = super()._receive()
        if len(self._received) <= _REMEMBERED_BYTES_MAX:
            self._received += data
        return data

    def _send(self) -> None:
        """Only `_send_piece` sends."""

    def _send_piece(self) -> bool:
        """Return whether it has sent something."""
        if not self._output:
            return False
        try:
            rest = self._output[0][self._socket.send(self._output[0][:_PIECE_BYTES]) :]
        except BlockingIOError:
            return False
        except OSError:
            self._output.clear()
            return False
        self._output[:1] = [rest] if len(rest) else []
        return True

    def _await_socket(self) -> None:
        steps, may_suspend = self._steps, len(self._received) <= _REMEMBERED_BYTES_MAX
        try:
            while not self._has_input():
                if not steps.work() or self._has_input() or self._send_piece():
                    continue
                if not steps.wait(self._is_ready, may_suspend):
                    raise _Late
        except RequestFailed as error:
            raise _Failure(error) from error

    def _has_input(self) -> bool:
        with suppress(OSError):  # The server's kernel may hold bytes back until it has this acknowledgement.
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
        return any(select.select([self._socket], [], [], 0))

    def _is_ready(self, timeout_s: float) -> bool:
        return any(select.select([self._socket], [self._socket] if self._output else [], [], timeout_s))


def _is_endless(lines: list[bytes]) -> bool:
    is_stream = b"text/event-stream" in (http.header_value(lines, b"content-type") or b"").lower()
    return is_stream and http.header_value(lines, b"content-length") is None
