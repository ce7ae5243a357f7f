"""The connection that carries updates from the update manager to the adapter, one frame per modifying request.

    frame = length: u32 (of what follows) | sequence: u64 | update

The application sends the frame before it passes its reply to the web server. A frame therefore means that request
`sequence` has finished and that the update contains all of its changes.
"""

import os
import select
import selectors
import socket
import struct
from collections.abc import Callable
from pathlib import Path
from typing import Final

from rubis_adapter.errors import ServiceFailed
from rubis_adapter.update_manager.manager import UPDATE_BYTES_MAX, Result, UpdateManager

_FRAME: Final = struct.Struct(">IQ")
_SEQUENCE_BYTES: Final = 8
_READ_BYTES: Final = 65536
_BACKLOG: Final = 4
CONNECTIONS_MAX: Final = 4
"""A restarted application server may connect before the old connection is seen to close. Further ones are refused."""


class UpdateSender:
    """The application's end. It connects for the first update, and reconnects if the adapter has restarted."""

    def __init__(self, path: Path) -> None:
        """`path` is the Unix socket on which the adapter listens."""
        self._path = path
        self._connection: socket.socket | None = None

    def send(self, sequence: int, update: bytes) -> None:
        """Send the update of a finished request. Raises `OSError` if the adapter is unreachable."""
        self._connected().sendall(_FRAME.pack(_SEQUENCE_BYTES + len(update), sequence) + update)

    def close(self) -> None:
        """Close the connection. The next update opens a new one."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _connected(self) -> socket.socket:
        # The adapter never sends data, so a readable socket means that the connection was closed.
        if self._connection is not None and select.select([self._connection], [], [], 0)[0]:
            self.close()
        if self._connection is None:
            self._connection = socket.socket(socket.AF_UNIX)
            self._connection.connect(str(self._path))
        return self._connection


class SocketReporter:
    """Sends each request's update, if it has one, to the adapter. The site calls it before and after every request."""

    def __init__(self, manager: UpdateManager, sender: UpdateSender) -> None:
        """`manager` must observe the engine that the site uses."""
        self._manager = manager
        self._sender = sender

    def begin(self, sequence: int, *, wants_update: bool) -> None:
        """Start a request. Unless `wants_update` is set, no rows are read back."""
        self._manager.begin(sequence, wants_update=wants_update)

    def finish(self, sequence: int) -> bool:
        """End a request and return whether an update was sent. Raises `OSError` if the adapter is unreachable."""
        update = self._manager.finish()
        if update:
            self._sender.send(sequence, update)
        return bool(update)

    def run_read_only(self, request: Callable[[], Result]) -> Result | None:
        """See `UpdateManager.run_read_only`."""
        return self._manager.run_read_only(request)


class UpdateReceiver:
    """The adapter's end. It accepts connections, reads frames and keeps the newest update.

    It registers its sockets with a selector. Call `receive` when one of them is readable.
    """

    def __init__(self, path: Path, selector: selectors.BaseSelector, user_id: int, group_id: int) -> None:
        """Listen on `path`. Only the given account and root can connect."""
        path.unlink(missing_ok=True)
        self._selector = selector
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(str(path))
        path.chmod(0o600)
        if os.getuid() == 0:
            os.chown(path, user_id, group_id)
        self._listener.listen(_BACKLOG)
        self._buffers: dict[socket.socket, bytearray] = {}
        self._newest: tuple[int, bytes] | None = None
        selector.register(self._listener, selectors.EVENT_READ, self)

    def take(self, sequence: int) -> bytes | None:
        """Return the update of request `sequence`, or None if it has not arrived yet."""
        if self._newest is None or self._newest[0] != sequence:
            return None
        update = self._newest[1]
        self._newest = None
        return update

    def receive(self, ready: socket.socket) -> None:
        """Handle a readable socket.

        Raises:
          ServiceFailed: a frame is too short, or exceeds the size limit for updates.
        """
        if ready is self._listener:
            self._accept()
            return
        data = ready.recv(_READ_BYTES)
        if not data:
            self._drop(ready)
            return
        buffer = self._buffers[ready]
        buffer += data
        self._take_frames(buffer)

    def close(self) -> None:
        """Close all sockets."""
        for connection in list(self._buffers):
            self._drop(connection)
        self._selector.unregister(self._listener)
        self._listener.close()

    def _accept(self) -> None:
        connection, _ = self._listener.accept()
        if len(self._buffers) >= CONNECTIONS_MAX:
            connection.close()
            return
        self._buffers[connection] = bytearray()
        self._selector.register(connection, selectors.EVENT_READ, self)

    def _drop(self, connection: socket.socket) -> None:
        self._selector.unregister(connection)
        del self._buffers[connection]
        connection.close()

    def _take_frames(self, buffer: bytearray) -> None:
        while len(buffer) >= _FRAME.size:
            length, sequence = _FRAME.unpack_from(buffer)
            end = _FRAME.size - _SEQUENCE_BYTES + length
            if not _SEQUENCE_BYTES <= length <= _SEQUENCE_BYTES + UPDATE_BYTES_MAX:
                raise ServiceFailed(f"the update manager sent a frame of {length} bytes, which is not a valid size")
            if len(buffer) < end:
                return
            self._newest = (sequence, bytes(buffer[_FRAME.size : end]))
            del buffer[:end]
