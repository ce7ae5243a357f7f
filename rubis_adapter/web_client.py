"""The adapter's HTTP client for the web server. It also reads from the update manager while it waits.

Both connections must be read in one loop. Otherwise an update larger than the socket buffer would block the
application, which would then never send the reply that the adapter is waiting for.
"""

import re
import selectors
import socket
import time
from pathlib import Path
from typing import Final

from rubis_adapter.canonical_reply import WebReply
from rubis_adapter.errors import ServiceFailed
from rubis_adapter.update_manager.channel import UpdateReceiver

HEAD_BYTES_MAX: Final = 32 * 1024
BODY_BYTES_MAX: Final = 8 * 1024 * 1024
"""The size limit for a reply. A frame of the wrapper protocol holds 16 MiB."""
IDLE_SECONDS_MAX: Final = 1000
"""A connection idle for longer is replaced, because the web server might close it without reading the next request."""
_READ_BYTES: Final = 262144
_STATUS_LINE: Final = re.compile(rb"HTTP/1\.1 ([1-5][0-9]{2})( .*)?")
_LENGTH: Final = re.compile(r"[0-9]{1,9}")


class WebClient:
    """A persistent connection to this replica's web server."""

    def __init__(
        self, path: Path, selector: selectors.BaseSelector, receiver: UpdateReceiver | None, timeout_seconds: float
    ) -> None:
        """Create the client. It connects when the first request is sent.

        Args:
          path: the web server's Unix socket.
          selector: a selector on which the sockets of `receiver` are already registered.
          receiver: receives the data from the update manager; None for a connection that carries only reads.
          timeout_seconds: the timeout for a reply, and for an update. A slower tier is considered hung.
        """
        self._path = path
        self._selector = selector
        self._receiver = receiver
        self._timeout_seconds = timeout_seconds
        self._connection: socket.socket | None = None
        self._buffer = b""
        self._used_at = time.monotonic()

    def exchange(self, request: bytes) -> WebReply:
        """Send one request and return its complete reply.

        Raises:
          ServiceFailed: the connection failed, or the reply was invalid or late. The request may have been executed.
        """
        deadline = time.monotonic() + self._timeout_seconds
        try:
            connection = self._connected()
            connection.sendall(request)
            while (reply := self._read_reply()) is None:
                self._wait(deadline, "a reply from the web server")
        except OSError as error:
            self.close()
            raise ServiceFailed(f"the connection to the web server at {self._path} failed: {error}") from error
        except ServiceFailed:
            self.close()
            raise
        return reply

    def await_update(self, sequence: int) -> bytes:
        """Wait for the update that the application has announced for a request. Raises `ServiceFailed`."""
        assert self._receiver is not None, "a read has no update"
        deadline = time.monotonic() + self._timeout_seconds
        while (update := self._receiver.take(sequence)) is None:
            self._wait(deadline, f"the update of request {sequence}")
        return update

    def close(self) -> None:
        """Close the connection. The next request opens a new one."""
        if self._connection is not None:
            self._selector.unregister(self._connection)
            self._connection.close()
            self._connection = None
        self._buffer = b""

    def _connected(self) -> socket.socket:
        """Return an open connection. An idle one that the server has closed, or may soon close, is replaced."""
        self._handle(self._selector.select(timeout=0))
        if time.monotonic() - self._used_at > IDLE_SECONDS_MAX:
            self.close()
        self._used_at = time.monotonic()
        if self._connection is None:
            self._connection = socket.socket(socket.AF_UNIX)
            self._selector.register(self._connection, selectors.EVENT_READ)
            self._connection.connect(str(self._path))
        return self._connection

    def _wait(self, deadline: float, what: str) -> None:
        ready = self._selector.select(timeout=max(0.0, deadline - time.monotonic()))
        if not ready or time.monotonic() > deadline:
            raise ServiceFailed(f"timed out after {self._timeout_seconds:.0f} s waiting for {what}")
        had_connection = self._connection is not None
        self._handle(ready)
        if had_connection and self._connection is None and what.startswith("a reply"):
            raise ServiceFailed("the web server closed the connection in the middle of a request")

    def _handle(self, ready: list[tuple[selectors.SelectorKey, int]]) -> None:
        for key, _ in ready:
            assert isinstance(key.fileobj, socket.socket)
            if self._receiver is not None and key.data is self._receiver:
                self._receiver.receive(key.fileobj)
            elif data := key.fileobj.recv(_READ_BYTES):
                self._buffer += data
            else:
                self.close()

    def _read_reply(self) -> WebReply | None:
        """Take one reply from the buffer; return None if it is incomplete."""
        head, separator, rest = self._buffer.partition(b"\r\n\r\n")
        if not separator:
            if len(self._buffer) > HEAD_BYTES_MAX:
                raise ServiceFailed("the headers of the web server's reply are too long")
            return None
        lines = head.split(b"\r\n")
        match = _STATUS_LINE.fullmatch(lines[0])
        if match is None:
            raise ServiceFailed(f"the web server sent an invalid status line: {lines[0][:100]!r}")
        pairs = (line.decode("latin-1").partition(":") for line in lines[1:])
        headers = {name.strip().lower(): value.strip() for name, _, value in pairs}
        length = headers.get("content-length", "")
        if not _LENGTH.fullmatch(length) or int(length) > BODY_BYTES_MAX:
            raise ServiceFailed(f"the web server's reply has an invalid or excessive Content-Length: {length!r}")
        if len(rest) < int(length):
            return None
        self._buffer = rest[int(length) :]
        if headers.get("connection", "").lower() == "close":
            self.close()
        return WebReply(int(match[1]), headers, rest[: int(length)])
