"""The PostgreSQL listener as a part of the proxy. Only a proxy that has this part loads the rest of the package."""

import socket
from dataclasses import dataclass, field

from replica_manager.proxy.part import Context, Endpoint, Part
lazy from replica_manager.proxy.postgresql.database import Database
lazy from replica_manager.proxy.postgresql.listener import PostgresListener


@dataclass(frozen=True, slots=True)
class PostgresSettings:
    """The settings of a proxy's PostgreSQL listener."""

    listening: socket.socket
    key: bytes = field(repr=False)
    """The secret `front_key`, with which the proxy authenticates its requests."""
    idle_s: float
    concurrent_writers: bool = False
    readers_keep_turn: bool = False


class PostgresPart(Part):
    """Serves PostgreSQL clients. Their requests make no outside calls, so they go straight to the cell."""

    def __init__(self, settings: PostgresSettings, context: Context) -> None:
        self._port = context.port
        self._database = Database(
            context.port,
            settings.key,
            settings.idle_s,
            settings.concurrent_writers,
            settings.readers_keep_turn,
            warn=lambda line: context.log("postgres-outdated", line),
            mark_for=context.mark_for,
        )
        self._listener = PostgresListener(
            self._database, settings.key, context.door.certificate, context.connections_max, context.on_rejected
        )
        self.endpoint = Endpoint(self._listener, settings.listening, "PostgreSQL clients")

    @property
    def connection_count(self) -> int:
        return len(self._listener.connections)

    @property
    def is_busy(self) -> bool:
        return self._database.is_busy or self._port.open_count > 0

    def on_rolled_back(self) -> None:
        """End all sessions. One may hold a temporary schema or a snapshot that the new cell does not have."""
        for writer in self._listener.connections:
            writer.transport.abort()

    def finish(self) -> None:
        self._database.finish()
