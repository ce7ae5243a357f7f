"""Sends one HTTP request on a new connection and reads the reply. Deadlines are `time.monotonic` values."""

import select
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress

from exec_wrapper.adapters.errors import EndlessReply, RequestFailed, RequestTimeout
from exec_wrapper.adapters.http.client_address import bind_to_peer, is_from_loopback
from exec_wrapper.adapters.http.reply_reader import Body, ReplyReader
from exec_wrapper.adapters.http.streams import StreamWatch
from exec_wrapper.links import connect_unix
from exec_wrapper.protocol.http_messages import HttpReply, HttpRequest

OnWait = Callable[[], None]
"""Called every `WAIT_STEP_S` while the service is silent. It may raise `RequestFailed`."""
WAIT_STEP_S = 0.1
READ_BYTES = 128 * 1024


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
    reader, body = ReplyReader(method), Body(body_bytes_max)
    while not reader.is_complete:
        had_head = reader.head is not None
        data = connection.receive()
        if connection.has_lost_output and not data:
            raise RequestFailed("the service has reset the connection before the end of its reply")
        pieces = reader.feed(data)
        if watch is not None and reader.head is not None:
            if not had_head:
                watch.on_head(reader.head.header_lines)
            for piece in pieces:
                watch.on_piece(piece)
        body.add(pieces)
    assert reader.head is not None
    return reader.head._replace(body=body.pieces)


def await_close(address: str, deadline_s: float, on_wait: OnWait = lambda: None, alarms: Sequence[int] = ()) -> None:
    """Connect, send nothing, and return when the server has closed the connection. Raises as `exchange` does."""
    with closing(Connection(address, [], deadline_s, on_wait, alarms)) as connection:
        connection.end_output()
        while connection.receive():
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
        head = bytes(output[0]) if output else b""
        self._socket = connect(address, head, max(deadline_s - time.monotonic(), 0.001))
        self._output = [memoryview(part) for part in output if len(part)]
        self._deadline_s = deadline_s
        self._on_wait = on_wait
        self._watch = watch
        self.has_lost_output = False
        """Whether the end that `receive` has reported may have come before the end of the reply."""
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
            while self.receive():
                pass
            return True
        return False

    def receive(self) -> bytes:
        """Return the next bytes, or `b""` at their end."""
        while True:
            self._send()
            self._await_socket()
            try:
                return self._socket.recv(READ_BYTES)
            except BlockingIOError:
                continue
            except OSError:
                self.has_lost_output = loses_output_at_reset(self._socket)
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
        except OSError as error:  # Only one call learns of a reset. After an orderly end, the error is another.
            self.has_lost_output |= isinstance(error, ConnectionResetError) and loses_output_at_reset(self._socket)
            self._output.clear()


def loses_output_at_reset(connection: socket.socket) -> bool:
    """A server that closes with unread input causes a reset, and TCP then drops its unsent output.

    Only a reply's framing can then show that nothing is missing. Source: RFC 9112, section 8.
    """
    return connection.family != socket.AF_UNIX


def connect(address: str, head: bytes, timeout_s: float) -> socket.socket:
    """Return a socket that does not block, for the request with this head. Raises `RequestFailed`."""
    try:
        connection = _connect(address, timeout_s, is_remote=bool(head) and not is_from_loopback(head))
    except OSError as error:
        raise RequestFailed(f"cannot connect to {address}: {error}") from error
    connection.setblocking(False)
    return connection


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
