"""Sends one HTTP request on a new connection and reads the reply. Deadlines are `time.monotonic` values."""

import re
import select
import socket
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, suppress

from exec_wrapper.adapters.errors import EndlessReply, RequestFailed, RequestTimeout
from exec_wrapper.adapters.http.client_address import bind_to_peer, is_from_loopback
from exec_wrapper.adapters.http.streams import StreamWatch
from exec_wrapper.links import connect_unix
from exec_wrapper.protocol.http_messages import (
    HEAD_BYTES_MAX,
    HttpReply,
    HttpRequest,
    chunk_size,
    has_body,
    header_value,
)

OnWait = Callable[[], None]
"""Called every `WAIT_STEP_S` while the service is silent. It may raise `RequestFailed`."""
WAIT_STEP_S = 0.1
_READ_BYTES = 128 * 1024
_STATUS_LINE = re.compile(rb"HTTP/1\.[01] ([1-9][0-9]{2}) ?([^\r\n]*)")


def exchange(
    address: str,
    request: HttpRequest,
    deadline_s: float,
    body_bytes_max: int,
    on_wait: OnWait = lambda: None,
    alarms: Sequence[int] = (),
    watch: StreamWatch | None = None,
) -> HttpReply:
    """Send the request and read the whole reply.

    A body larger than `body_bytes_max` is read to its end and dropped. Closing early would interrupt the service at a
    different point on each replica. While a descriptor in `alarms` is readable, `on_wait` is called without delay.

    Raises:
        RequestFailed: the connection failed, or the reply is malformed.
        RequestTimeout: the deadline has passed.
        EndlessReply: `watch` has given up an event stream.
    """
    output: list[bytes | memoryview] = [request.head(), request.body]
    with closing(Connection(address, output, deadline_s, on_wait, alarms, watch)) as connection:
        try:
            return _read_reply(connection, request.method, body_bytes_max, watch)
        except EndlessReply as error:
            error.is_closed = watch is not None and connection.hang_up(watch.stop_s)
            raise


def _read_reply(connection: "Connection", method: bytes, body_bytes_max: int, watch: StreamWatch | None) -> HttpReply:
    status, reason, lines = read_head(connection)
    if watch is not None:
        watch.on_head(lines)
    pieces = read_body(connection, lines) if has_body(status, method) else ()
    return whole_reply(status, reason, lines, pieces, body_bytes_max, watch)


def whole_reply(
    status: int,
    reason: bytes,
    lines: list[bytes],
    pieces: Iterable[bytes],
    body_bytes_max: int,
    watch: StreamWatch | None = None,
) -> HttpReply:
    """Read all pieces of a body. The reply has none if they exceed `body_bytes_max`."""
    body: list[bytes] | None = []
    size = 0
    for piece in pieces:
        if watch is not None:
            watch.on_piece(piece)
        size += len(piece)
        if body is None or size > body_bytes_max:
            body = None
        else:
            body.append(piece)
    return HttpReply(status, reason, lines, body)


def await_close(address: str, deadline_s: float, on_wait: OnWait = lambda: None, alarms: Sequence[int] = ()) -> None:
    """Connect, send nothing, and return when the server has closed the connection. Raises as `exchange` does."""
    with closing(Connection(address, [], deadline_s, on_wait, alarms)) as connection:
        connection.end_output()
        while connection.read(_READ_BYTES):
            pass


def accepts_connections(address: str) -> bool:
    """Return whether a server listens at `address`."""
    try:
        _connect(address, 1.0).close()
    except OSError:
        return False
    return True


class Connection:
    """A connection that sends and reads at once, because a server may reply without reading the whole request."""

    def __init__(
        self,
        address: str,
        output: Sequence[bytes | memoryview],
        deadline_s: float,
        on_wait: OnWait,
        alarms: Sequence[int],
        watch: StreamWatch | None = None,
    ) -> None:
        is_remote = bool(output) and not is_from_loopback(bytes(output[0]))
        try:
            self._socket = _connect(address, max(deadline_s - time.monotonic(), 0.001), is_remote)
        except OSError as error:
            raise RequestFailed(f"cannot connect to {address}: {error}") from error
        self._socket.setblocking(False)
        self._output = [memoryview(part) for part in output if len(part)]
        self._deadline_s = deadline_s
        self._on_wait = on_wait
        self._watch = watch
        self._buffer = b""
        self._poll = select.poll()
        for alarm in alarms:
            self._poll.register(alarm, select.POLLIN)

    def close(self) -> None:
        self._socket.close()

    def end_output(self) -> None:
        try:
            self._socket.shutdown(socket.SHUT_WR)
        except OSError as error:
            raise RequestFailed(f"the connection broke: {error}") from error

    def hang_up(self, limit_s: float) -> bool:
        """Act like a client that has gone. Return whether the server closes the connection within `limit_s`."""
        self._watch, self._output, self._deadline_s = None, [], time.monotonic() + limit_s
        with suppress(RequestFailed):
            self.end_output()
            while self._receive():
                pass
            return True
        return False

    def read(self, bytes_max: int) -> bytes:
        """Return between 1 and `bytes_max` bytes, or `b""` at the end of the stream."""
        data = self._buffer or self._receive()
        self._buffer = data[bytes_max:]
        return data[:bytes_max]

    def read_until(self, separator: bytes) -> bytes:
        while separator not in self._buffer:
            data = self._receive()
            if not data or len(self._buffer) > HEAD_BYTES_MAX:
                raise RequestFailed("the reply is incomplete")
            self._buffer += data
        line, _, self._buffer = self._buffer.partition(separator)
        return line

    def read_exactly(self, size: int) -> Iterator[bytes]:
        while size:
            piece = self.read(size)
            if not piece:
                raise RequestFailed("the reply's body is incomplete")
            size -= len(piece)
            yield piece

    def _receive(self) -> bytes:
        while True:
            self._send()
            self._await_socket()
            try:
                return self._socket.recv(_READ_BYTES)
            except BlockingIOError:
                continue
            except OSError:
                # A server that closes with unread input causes a reset. The reply's framing shows whether data is
                # missing.
                return b""

    def _await_socket(self) -> None:
        """Return when there is something to read, or room for more of the output."""
        self._poll.register(self._socket, select.POLLIN | (select.POLLOUT if self._output else 0))
        while (left_s := self._deadline_s - time.monotonic()) > 0:
            step_s = self._watch.sample() if self._watch is not None and self._watch.is_stream else WAIT_STEP_S
            if self._socket.fileno() in dict(self._poll.poll(min(left_s, step_s) * 1000)):
                return
            self._on_wait()
        raise RequestTimeout("timed out waiting for a complete reply")

    def _send(self) -> None:
        try:
            while self._output:
                rest = self._output[0][self._socket.send(self._output[0]) :]
                self._output[:1] = [rest] if len(rest) else []
        except BlockingIOError:
            pass
        except OSError:
            self._output.clear()


def _connect(address: str, timeout_s: float, is_remote: bool = False) -> socket.socket:
    kind, _, place = address.partition(":")
    if kind != "tcp":
        return connect_unix(place, timeout_s)
    host, _, port = place.rpartition(":")
    if host == "127.0.0.1":
        connection = _connect_loopback(int(port), timeout_s, is_remote)
    else:
        connection = socket.create_connection((host.strip("[]"), int(port)), timeout_s)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def _connect_loopback(port: int, timeout_s: float, is_remote: bool) -> socket.socket:
    """Avoids the cost of resolving the address. A server on `[::]` or `localhost` may accept only IPv6."""
    connection = socket.socket()
    try:
        connection.settimeout(timeout_s)
        if is_remote:
            bind_to_peer(connection)
        connection.connect(("127.0.0.1", port))
    except OSError:
        connection.close()
        with suppress(OSError):
            return socket.create_connection(("::1", port), min(timeout_s, WAIT_STEP_S))
        raise
    return connection


def read_head(connection: Connection) -> tuple[int, bytes, list[bytes]]:
    """Return the status, the reason and the header lines of the final reply."""
    while True:
        first, *lines = connection.read_until(b"\r\n\r\n").split(b"\r\n")
        match = _STATUS_LINE.fullmatch(first)
        if match is None:
            raise RequestFailed("the reply is not HTTP")
        if int(match[1]) >= 200:
            return int(match[1]), match[2], lines


def read_body(connection: Connection, lines: list[bytes]) -> Iterator[bytes]:
    """Yield the pieces of the body that follows these header lines."""
    if b"chunked" in (header_value(lines, b"transfer-encoding") or b"").lower():
        return _read_chunks(connection)
    length = header_value(lines, b"content-length")
    if length is None:
        return iter(lambda: connection.read(_READ_BYTES), b"")
    if not length.isdigit() or len(length) > 18:
        raise RequestFailed("the reply's Content-Length is not a number")
    return connection.read_exactly(int(length))


def _read_chunks(connection: Connection) -> Iterator[bytes]:
    while True:
        size = chunk_size(connection.read_until(b"\r\n"))
        if size is None:
            raise RequestFailed("the reply has a malformed chunk")
        if size == 0:
            return
        yield from connection.read_exactly(size)
        connection.read_until(b"\r\n")
