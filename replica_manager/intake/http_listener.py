"""The listener for HTTP clients.

A connection has three layers: `http_connection`, `http_ordering` and `http_streaming`.
"""

from replica_manager.intake.http_connection import HttpConnection
from replica_manager.intake.http_shared import HttpShared
from replica_manager.intake.http_streaming import StreamingConnection


class HttpListener(HttpShared[HttpConnection]):
    """The factory for HTTP connections. `request_bytes_max` includes the head; surplus connections get a 503 reply."""

    def connection(self) -> HttpConnection:
        """Return a protocol for a new connection: the factory for `loop.create_server`."""
        return StreamingConnection(self)

    def sweep(self) -> None:
        """Close the connections that have timed out. Call this every few seconds."""
        now_ms = self.now_ms()
        for connection in list(self.connections):
            connection.sweep(now_ms)

    def close(self) -> None:
        """Abort all connections."""
        super().close()
        if self.visits is not None:
            self.visits.stop()

    def finish(self) -> None:
        """Start a graceful shutdown. `connections` becomes empty once all pending replies have been sent.

        The service's replies are never modified, so they do not get `Connection: close`. Clients just see the close.
        """
        self.is_finishing = True
        for connection in list(self.connections):
            connection.finish()
