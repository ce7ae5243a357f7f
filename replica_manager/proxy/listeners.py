"""The side of `spare proxy` that faces its clients, whatever the cell's mode: its parts, shutdown and log output."""

import asyncio
import contextlib
import signal
import time
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from replica_manager.intake.front_door import FrontDoor
from replica_manager.intake.http_listener import HttpListener
from replica_manager.intake.value_spool import ValueSpool
from replica_manager.protocol.addresses import Address
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.protocol.requests import Outcome
from replica_manager.proxy.client_pool import MarkFor, no_mark
from replica_manager.proxy.fabric.part import FabricPart, FabricSettings
from replica_manager.proxy.gateway.part import GatewayHooks, GatewayPart
from replica_manager.proxy.http.part import FramedPart, FramedSettings, HttpPart, HttpSettings
from replica_manager.proxy.nfs.part import NfsPart, NfsSettings
from replica_manager.proxy.part import Context, CountingPort, Endpoint, Listener, Part
from replica_manager.proxy.postgresql.part import PostgresPart, PostgresSettings
from replica_manager.records.events.rate import EventRate
from replica_manager.system.event_loop import close_server
from replica_manager.system.service_manager import ServiceManager
from replica_manager.system.signals import end_signals
from replica_manager.system.tcp import admit_connections, drop_dead_clients
lazy from replica_manager.proxy.monitor import ProxyMonitor, ProxyState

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
"""The kinds of notes about a server that are logged."""


class PartKind(NamedTuple):
    """A row of `PARTS`."""

    settings_type: type
    """A proxy has the part if it is given settings of this type."""
    create: Callable[[Any, Context], Part]
    takes_connections: bool
    """Whether the part gets an equal share of the open file limit."""


PARTS = (
    PartKind(GatewayHooks, GatewayPart, takes_connections=False),
    PartKind(HttpSettings, HttpPart, takes_connections=True),
    PartKind(FramedSettings, FramedPart, takes_connections=True),
    PartKind(PostgresSettings, PostgresPart, takes_connections=True),
    PartKind(NfsSettings, NfsPart, takes_connections=True),
    PartKind(FabricSettings, FabricPart, takes_connections=True),
)
"""Parts are created and stopped in this order. One that intercepts requests must precede those that send them."""


class BaseProxy:
    """The base of a proxy. A subclass creates its client of the cell, calls `_create_parts`, and then `_serve`."""

    port: CountingPort

    def __init__(self, door: FrontDoor, tell: Callable[[str], None], monitor: ProxyMonitor | None) -> None:
        """`tell` receives log lines for the operator."""
        self._monitor = monitor
        self._on_ordered = monitor.on_ordered if monitor and monitor.access_log else None
        self._parts: list[Part] = []
        self._failure = ""
        self._log = tell
        self._rate = EventRate(LINES_BURST, LINES_PER_SECOND)
        self._unreachable: set[str] = set()
        self._ended = asyncio.Event()
        self._signals = 0
        self._loop = asyncio.get_running_loop()
        spool = ValueSpool(None, lambda reason: self._log_limited("spool", reason))
        self._door = replace(door, new_buffer=spool.new_buffer)

    def _create_parts(
        self, wanted: Sequence[object], request_bytes_max: int, connections_max: int, mark_for: MarkFor = no_mark
    ) -> None:
        """Create a part for each of the `wanted` settings that is not None."""
        given = [settings for settings in wanted if settings is not None]
        chosen = [(kind, settings) for kind in PARTS for settings in given if isinstance(settings, kind.settings_type)]
        assert len(chosen) == len(given), "every part has a row in PARTS"
        listener_count = sum(kind.takes_connections for kind, _ in chosen)
        share = admit_connections(connections_max * listener_count) // listener_count
        if share < connections_max:
            self._log(f"accepting at most {share} of {connections_max} connections because of the open file limit")
        context = Context(
            self.port, self.port, self._door, request_bytes_max, share, self._monitor, self._log_limited, self._fail
        )
        context = replace(context, mark_for=mark_for, cell_id=self._cell_id, cell_run=self._cell_run)
        for kind, settings in chosen:
            self._parts.append(kind.create(settings, replace(context, entrance=self._entrance)))

    def _cell_id(self) -> bytes:
        return b""

    def _cell_run(self) -> int:
        return 0

    @property
    def listener(self) -> HttpListener:
        """The listener for HTTP clients."""
        return self._http.listener

    @property
    def _http(self) -> HttpPart:
        for part in self._parts:
            if isinstance(part, HttpPart):
                return part
        raise AttributeError("this proxy has no HTTP listener")

    def _links(self) -> tuple[int, str]:
        """Return the number of connected servers, and why requests cannot be answered through them, if that is so."""
        raise NotImplementedError

    def _state(self) -> ProxyState:
        count, problem = self._links()
        problem = problem or next((part.problem for part in self._parts if part.problem), "")
        problem = "the proxy is stopping" if self._ended.is_set() else problem
        connections = sum(part.connection_count for part in self._parts)
        return ProxyState(problem, count, connections, self._entrance.open_count)

    @property
    def _entrance(self) -> CountingPort:
        """The port that the listeners use."""
        return next((part.entrance for part in reversed(self._parts) if part.entrance), self.port)

    def _confine(self, *reread: Path) -> None:
        """Call this once all files have been read, and before the first connection."""
        for part in self._parts:
            part.confine([*reread, *(self._door.certificate.files if self._door.certificate else ())])

    async def _serve(self, *work: Coroutine[Any, Any, None]) -> None:
        """Serve the parts' endpoints and run `work` until a signal arrives, then finish the pending requests."""
        for number in (signal.SIGINT, *end_signals()):
            self._loop.add_signal_handler(number, self._on_signal)
        endpoints = [part.endpoint for part in self._parts if part.endpoint]
        sockets = {endpoint.listener: endpoint.listening for endpoint in endpoints}
        places = " and ".join(map(_place, endpoints))
        if self._monitor is not None:
            status_listener = self._monitor.attach(self._door, self._state)
            if self._monitor.listening is not None:
                sockets[status_listener] = self._monitor.listening
        tasks = [self._loop.create_task(job) for job in (self._sweep(*sockets), self._watch_certificate(), *work)]
        working = [self._loop.create_task(part.work()) for part in self._parts]
        for task in working:
            task.add_done_callback(self._on_work_ended)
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
            for part in self._parts:
                part.close()
            for server in servers:
                server.close()  # uvloop never finishes closing a loop that still has one
            for task in (*tasks, *working):
                task.cancel()
            for listener in sockets:
                listener.close()
            self._log(self._summary())
            for task in working:
                with contextlib.suppress(asyncio.CancelledError):
                    await task

    def stop(self) -> None:
        """Make `serve` shut down."""
        self._ended.set()

    def _on_work_ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and task.exception() is not None:
            self.stop()  # `_serve` raises the exception.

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
            is_used = any(part.connection_count for part in self._parts if part.has_short_connections)
            busy_s = now_s if is_used else max(busy_s, monitor.last_request_s)
            if now_s - busy_s >= UNUSED_S:
                return
            await asyncio.sleep(0.02)

    async def _drain(self) -> None:
        """Take no more requests, and wait for the last replies, until `DRAIN_S` passes or a second signal arrives."""
        if self._entrance.open_count:
            self._log(f"stopping; {self._entrance.open_count} requests are pending")
        for part in self._parts:
            part.finish()
        deadline_s = self._loop.time() + DRAIN_S
        while self._is_busy() and self._signals < 2 and self._loop.time() < deadline_s:
            await asyncio.sleep(0.02)

    def _is_busy(self) -> bool:
        return any(part.is_busy for part in self._parts)

    async def _sweep(self, *listeners: Listener) -> None:
        while True:
            await asyncio.sleep(SWEEP_INTERVAL_S)
            for listener in listeners:
                listener.sweep()
            self._log_suppressed()

    async def _watch_certificate(self) -> None:
        if (certificate := self._door.certificate) is not None:
            await certificate.watch(
                lambda until: self._log(f"a new certificate is in use, valid until {until}"), self._log
            )

    # -- logging -----------------------------------------------------------------------------------------------

    def _on_note(self, note: tuple[str, int, str], cell: str = "") -> None:
        kind, number, detail = note
        server = f"{number} of {cell}" if cell else str(number)
        if kind == "connected":
            self._unreachable.discard(server)
        elif kind == "unreachable":
            # Log an unreachable server once, not on every failed reconnection.
            if server in self._unreachable:
                return
            self._unreachable.add(server)
        if kind in TOLD:
            self._log_limited(kind, f"server {server}: {kind}" + (f": {detail}" if detail else ""))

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


def _place(endpoint: Endpoint) -> str:
    host, port = endpoint.listening.getsockname()[:2]
    return f"for {endpoint.clients} on {Address(host, port).text}"


def _now_us() -> int:
    return time.monotonic_ns() // 1000
