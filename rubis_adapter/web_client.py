"""The adapter's HTTP client for the web server. It also reads from the update manager while it waits.

Both connections must be read in one loop. Otherwise an update larger than the socket buffer would block the
application, which would then never send the reply that the adapter is waiting for.
"""

import selectors
import socket
import time
from pathlib import Path
from typing import Final

from rubis_adapter.canonical_reply import WebReply
from rubis_adapter.errors import ServiceFailed
from rubis_adapter.reply_reader import MalformedReply, Reply, ReplyReader
from rubis_adapter.update_manager.channel import UpdateReceiver

IDLE_SECONDS_MAX: Final = 1000
"""A connection idle for longer is replaced, because the web server might close it without reading the next request."""
_READ_BYTES: Final = 262144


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
        self._reader = ReplyReader()
        self._unread = b""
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
        except (OSError, MalformedReply) as error:
            self.close()
            raise ServiceFailed(f"the connection to the web server at {self._path} failed: {error}") from error
        except ServiceFailed:
            self.close()
            raise
        if reply.closes:
            self.close()
        return WebReply(reply.status, reply.headers, reply.body)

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
        self._reader = ReplyReader()
        self._unread = b""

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
                self._unread += data
            else:
                self.close()

    def _read_reply(self) -> Reply | None:
        data = self._unread
        self._unread = b""
        return self._reader.feed(data)
