"""The side of `spare proxy` that faces its clients, whatever the cell's mode: listeners, shutdown and log output."""

import asyncio
import signal
import socket
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from replica_manager.intake.front_door import FrontDoor
from replica_manager.intake.http_listener import HttpListener
from replica_manager.intake.port import IntakePort
from replica_manager.intake.value_spool import ValueSpool
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.protocol.requests import Outcome
from replica_manager.records.events.rate import EventRate
from replica_manager.system.clock import monotonic_ms
from replica_manager.system.event_loop import close_server, end_on_failure
from replica_manager.system.service_manager import ServiceManager
from replica_manager.system.signals import end_signals
from replica_manager.system.tcp import admit_connections, drop_dead_clients

if TYPE_CHECKING:
    from replica_manager.proxy.gateway.shell import Gateway
    from replica_manager.proxy.monitor import ProxyMonitor, ProxyState
    from replica_manager.proxy.postgresql.listener import PostgresListener

SWEEP_INTERVAL_S = 5.0
DRAIN_S = 10.0
"""How long the proxy waits at shutdown for clients to get their last replies. A second signal ends the wait."""
UNUSED_S = 2.0
"""With `--drain-s`: after this long without a connection, the load balancer has noticed that the proxy stops."""
BACKLOG = 1024
LINES_BURST = 20
LINES_PER_SECOND = 1.0
"""The rate limit per kind of log line, so that a flapping server does not flood the log."""
TOLD = frozenset(("connected", "lost", "unreachable", "misbehaved", "silent", "outvoted"))


class CountingPort(IntakePort, Protocol):
    """An `IntakePort` that counts its requests."""

    counts: dict[Outcome, int]
    """The number of finished requests, by outcome."""

    @property
    def open_count(self) -> int:
        """The number of pending requests."""
        ...


class Listener(Protocol):
    """What the listeners for HTTP, the framed protocol and PostgreSQL have in common."""

    def connection(self) -> asyncio.Protocol:
        """Return the protocol for a new connection."""
        ...

    def sweep(self) -> None:
        """Abort the connections that have timed out."""
        ...

    def close(self) -> None:
        """Abort all connections."""
        ...


class GatewayHooks(NamedTuple):
    """What makes a proxy a gateway."""

    create: Callable[[IntakePort, Callable[[str, str], None]], "Gateway"]
    """Takes the port to the cell, and a function that logs a line of some kind."""
    confine: Callable[[Sequence[Path]], None]
    """Drops the process's privileges. Takes the files that the proxy would read again if they changed."""


@dataclass(frozen=True, slots=True)
class PostgresSettings:
    """The settings of a proxy's PostgreSQL listener."""

    listening: socket.socket
    key: bytes = field(repr=False)
    """The secret `front_key`, with which the proxy signs its requests."""
    idle_s: float


class ProxyFront:
    """The base of a proxy. A subclass creates its client of the cell, calls `_listen`, and later `_serve`."""

    port: CountingPort

    def __init__(
        self,
        door: FrontDoor,
        tell: Callable[[str], None],
        hooks: GatewayHooks | None,
        monitor: "ProxyMonitor | None" = None,
        postgres: PostgresSettings | None = None,
    ) -> None:
        """`tell` receives log lines for the operator."""
        self._hooks, self._monitor = hooks, monitor
        self._on_ordered = monitor.on_ordered if monitor and monitor.access_log else None
        self._gateway: Gateway | None = None
        self._postgres_settings = postgres
        self._postgres: PostgresListener | None = None
        self._failure = ""
        self._log = tell
        self._rate = EventRate(LINES_BURST, LINES_PER_SECOND)
        self._unreachable: set[int] = set()
        self._ended = asyncio.Event()
        self._signals = 0
        self._loop = asyncio.get_running_loop()
        spool = ValueSpool(None, lambda reason: self._log_limited("spool", reason))
        self._door = replace(door, new_buffer=spool.new_buffer)

    def _listen(self, request_bytes_max: int, connections_max: int, listener_count: int = 1) -> None:
        """Create the HTTP listener for `port`. Each of `listener_count` listeners gets the same connection limit."""
        listener_count += self._postgres_settings is not None
        self._connections_max = admit_connections(connections_max * listener_count) // listener_count
        if self._connections_max < connections_max:
            self._log(
                f"accepting at most {self._connections_max} of {connections_max} connections because of the "
                "open file limit"
            )
        if self._hooks is not None:
            self._gateway = self._hooks.create(self.port, self._log_limited)
            # A gateway that continued after an exception might never poll again, or keep a hold.
            end_on_failure(self._loop, lambda kind, data: self._log_limited(kind, data["reason"]), self._fail)
        self.listener = HttpListener(
            self._entrance, request_bytes_max, self._connections_max, self._on_rejected, monotonic_ms, self._door
        )
        self.listener.observer = self._monitor
        if (postgres := self._postgres_settings) is not None:
            from replica_manager.proxy.postgresql.database import Database
            from replica_manager.proxy.postgresql.listener import PostgresListener

            database = Database(self.port, postgres.key, postgres.idle_s)
            self._postgres = PostgresListener(
                database, postgres.key, self._door.certificate, self._connections_max, self._on_rejected
            )

    def _links(self) -> tuple[int, str]:
        """Return the number of connected servers, and why requests cannot be answered through them, if that is so."""
        raise NotImplementedError

    def _state(self) -> "ProxyState":
        from replica_manager.proxy.monitor import ProxyState

        count, problem = self._links()
        problem = "the proxy is stopping" if self._ended.is_set() else problem
        connections = len(self.listener.connections) + (len(self._postgres.connections) if self._postgres else 0)
        return ProxyState(problem, count, connections, self._entrance.open_count)

    @property
    def _entrance(self) -> CountingPort:
        """The port that the listeners use."""
        return self._gateway or self.port

    def _confine(self, *reread: Path) -> None:
        """Call this once all files have been read, and before the first connection."""
        if self._hooks is not None:
            self._hooks.confine([*reread, *(self._door.certificate.files if self._door.certificate else ())])

    async def _serve(self, sockets: Mapping[Listener, socket.socket], *work: Coroutine[Any, Any, None]) -> None:
        """Serve on bound sockets and run `work` until a signal arrives, then finish the pending requests."""
        for number in (signal.SIGINT, *end_signals()):
            self._loop.add_signal_handler(number, self._on_signal)
        if self._postgres is not None and self._postgres_settings is not None:
            sockets = {**sockets, self._postgres: self._postgres_settings.listening}
        places = " and ".join(self._place(*one) for one in sockets.items())
        if self._monitor is not None:
            status_listener = self._monitor.attach(self._door, self._state)
            if self._monitor.listening is not None:
                sockets = {**sockets, status_listener: self._monitor.listening}
        tasks = [self._loop.create_task(one) for one in (self._sweep(*sockets), self._watch_certificate(), *work)]
        servers = []
        try:
            for listener, listening in sockets.items():
                drop_dead_clients(listening)
                servers.append(await self._loop.create_server(listener.connection, sock=listening, backlog=BACKLOG))
            self._log(status := f"listening {places}" if places else "running without a listener")
            with ServiceManager().reporting(lambda: status):
                await self._ended.wait()
                await self._outlast_balancer()
            for server in servers:
                await close_server(server)
            if self._failure:
                raise ProcessError(self._failure, "start the gateway again, unless a supervisor does")
            await self._drain()
        finally:
            if self._gateway is not None:
                self._gateway.close()
            for server in servers:
                server.close()  # uvloop never finishes closing a loop that still has one
            for task in tasks:
                task.cancel()
            for listener in sockets:
                listener.close()
            self._log(self._summary())

    def _place(self, listener: Listener, listening: socket.socket) -> str:
        scheme = "HTTP" if self._door.certificate is None else "HTTPS"
        host, port = listening.getsockname()[:2]
        other = "PostgreSQL clients" if listener is self._postgres else "framed clients"
        return f"for {scheme if listener is self.listener else other} on {_bracketed(host)}:{port}"

    def stop(self) -> None:
        """Make `serve` shut down."""
        self._ended.set()

    def _fail(self, reason: str) -> None:
        self._failure = reason
        self._ended.set()

    def _on_signal(self) -> None:
        self._signals += 1
        self._ended.set()

    async def _outlast_balancer(self) -> None:
        """Keep serving while `/healthz` fails, until the load balancer sends no more requests, or a second signal."""
        if (monitor := self._monitor) is None or not monitor.drain_s:
            return
        self._log("stopping once the load balancer sends no more requests")
        began_s = busy_s = time.monotonic()
        while (now_s := time.monotonic()) < began_s + monitor.drain_s and self._signals < 2 and not self._failure:
            busy_s = now_s if self.listener.connections else max(busy_s, monitor.last_request_s)
            if now_s - busy_s >= UNUSED_S:
                return
            await asyncio.sleep(0.02)

    async def _drain(self) -> None:
        """Stop accepting requests, and wait until clients have their replies, `DRAIN_S` passes or a second signal
        arrives.
        """
        if self._gateway is not None:
            self._gateway.stop()
        if self._entrance.open_count:
            self._log(f"stopping; {self._entrance.open_count} requests are pending")
        self.listener.finish()
        if self._postgres is not None:
            self._postgres.backend.finish()
        deadline_s = self._loop.time() + DRAIN_S
        while self._is_busy() and self._signals < 2 and self._loop.time() < deadline_s:
            await asyncio.sleep(0.02)

    def _is_busy(self) -> bool:
        if self._postgres is not None and (self._postgres.backend.is_busy or self.port.open_count):
            return True
        return bool(self.listener.connections or (self._gateway and self._gateway.open_count))

    async def _sweep(self, *listeners: Listener) -> None:
        while True:
            await asyncio.sleep(SWEEP_INTERVAL_S)
            for listener in listeners:
                listener.sweep()
            self._log_suppressed()

    async def _watch_certificate(self) -> None:
        if (certificate := self.listener.door.certificate) is not None:
            await certificate.watch(
                lambda until: self._log(f"a new certificate is in use, valid until {until}"), self._log
            )

    # -- logging -----------------------------------------------------------------------------------------------

    def _on_note(self, note: tuple[str, int, str]) -> None:
        kind, server, detail = note
        if kind == "connected":
            self._unreachable.discard(server)
        elif kind == "unreachable":
            # Log an unreachable server once, not on every failed reconnection.
            if server in self._unreachable:
                return
            self._unreachable.add(server)
        if kind in TOLD:
            self._log_limited(kind, f"server {server}: {kind}" + (f": {detail}" if detail else ""))

    def _on_rejected(self, reason: str) -> None:
        self._log_limited("rejected", f"a client was refused: {reason}")

    def _log_limited(self, kind: str, line: str) -> None:
        if self._rate.admits(kind, _now_us()):
            self._log(line)

    def _log_suppressed(self) -> None:
        for kind, count in self._rate.take_suppressed(_now_us()):
            self._log(f"{count} more log lines of the kind `{kind}` were suppressed")
        if self._monitor is not None and (count := self._monitor.take_dropped_count()):
            self._log(f"{count} lines of the access log were dropped, because standard output did not take them")

    def _summary(self) -> str:
        counts = self._entrance.counts
        others = [f"{count} {outcome.name.lower()}" for outcome, count in counts.items() if count and outcome]
        outcomes = "; ".join([f"{counts[Outcome.ANSWERED]} requests answered", *others])
        return f"stopped: {outcomes}"


def _bracketed(host: str) -> str:
    return f"[{host}]" if ":" in host else host


def _now_us() -> int:
    return time.monotonic_ns() // 1000
