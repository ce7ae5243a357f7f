"""The `spare proxy` process: an HTTP listener in front of a failover client, and its log output."""

import asyncio
import random
import signal
import socket
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

from replica_manager.client.failover_client import FailoverClient
from replica_manager.client.failover_values import FailoverSettings, Noted
from replica_manager.client.large_uploads import LargeUploads
from replica_manager.client.proxy.port import ProxyPort
from replica_manager.client.proxy.server_finder import ServerFinder
from replica_manager.intake.dead_clients import drop_dead_clients
from replica_manager.intake.front_door import FrontDoor
from replica_manager.intake.http_listener import HttpListener
from replica_manager.intake.value_spool import ValueSpool
from replica_manager.protocol.addresses import Address
from replica_manager.protocol.requests import Outcome
from replica_manager.records.events.rate import EventRate
from replica_manager.system.clock import monotonic_ms
from replica_manager.system.file_limit import admit_connections
from replica_manager.system.service_manager import ServiceManager
from replica_manager.system.signals import end_signals

SWEEP_INTERVAL_S = 5.0
DRAIN_S = 10.0
"""How long the proxy waits at shutdown for clients to get their last replies. A second signal ends the wait."""
BACKLOG = 1024
LINES_BURST = 20
LINES_PER_SECOND = 1.0
"""The rate limit per kind of log line, so that a flapping server does not flood the log."""
TOLD = frozenset(("connected", "lost", "unreachable", "misbehaved", "silent"))


@dataclass(frozen=True, slots=True)
class ProxySettings:
    """The configuration of a proxy."""

    addresses: Sequence[Address]
    """The framed-protocol address of each server."""
    request_bytes_max: int
    """The cell's size limit for one request, including its headers."""
    connections_max: int = 8192
    failover: FailoverSettings = field(default_factory=FailoverSettings)
    door: FrontDoor = field(default_factory=FrontDoor)
    finder: ServerFinder | None = None
    """Follows servers that move. Without it, `addresses` are fixed."""


class FailoverProxy:
    """An HTTP proxy for one cell. Run it with `serve`."""

    def __init__(self, settings: ProxySettings, tell: Callable[[str], None]) -> None:
        """Create the proxy. `tell` receives log lines for the operator."""
        self._log = tell
        self._finder = settings.finder
        self._rate = EventRate(LINES_BURST, LINES_PER_SECOND)
        self._unreachable: set[int] = set()
        self._ended = asyncio.Event()
        self._signals = 0
        self._loop = asyncio.get_running_loop()
        spool = ValueSpool(None, lambda reason: self._log_limited("spool", reason))
        door = replace(settings.door, new_buffer=spool.new_buffer)
        self._client = FailoverClient(
            settings.addresses,
            settings.failover,
            generator=random.Random(),
            on_note=self._on_note,
            new_buffer=spool.new_buffer,
        )
        sender = LargeUploads(self._client, door.spool_bytes_max, self._loop.call_soon)
        self.port = ProxyPort(sender, self._loop.call_soon)
        connections_max = admit_connections(settings.connections_max)
        if connections_max < settings.connections_max:
            tell(
                f"accepting at most {connections_max} of {settings.connections_max} connections because of the "
                "open file limit"
            )
        self.listener = HttpListener(
            self.port,
            settings.request_bytes_max,
            connections_max,
            self._on_rejected,
            monotonic_ms,
            door,
        )

    async def serve(self, listening: socket.socket) -> None:
        """Serve on a bound socket until a signal arrives, then finish the pending requests and return."""
        for number in (signal.SIGINT, *end_signals()):
            self._loop.add_signal_handler(number, self._on_signal)
        drop_dead_clients(listening)
        async with self._client:
            server = await self._loop.create_server(self.listener.connection, sock=listening, backlog=BACKLOG)
            tasks = [self._loop.create_task(work) for work in (self._sweep(), self._watch_certificate())]
            if self._finder is not None:
                tasks.append(self._loop.create_task(self._finder.follow(self._client)))
            scheme = "HTTP" if self.listener.door.certificate is None else "HTTPS"
            host, port = listening.getsockname()[:2]
            self._log(status := f"listening for {scheme} on {_bracketed(host)}:{port}")
            try:
                with ServiceManager().reporting(lambda: status):
                    await self._ended.wait()
                server.close()
                await self._drain()
            finally:
                for task in tasks:
                    task.cancel()
                self.listener.close()
                self._log(self._summary())

    def stop(self) -> None:
        """Make `serve` shut down."""
        self._ended.set()

    def _on_signal(self) -> None:
        self._signals += 1
        self._ended.set()

    async def _drain(self) -> None:
        """Stop accepting requests, and wait until clients have their replies, `DRAIN_S` passes or a second signal
        arrives.
        """
        if self.port.open_count:
            self._log(f"stopping; {self.port.open_count} requests are pending")
        self.listener.finish()
        deadline_s = self._loop.time() + DRAIN_S
        while self.listener.connections and self._signals < 2 and self._loop.time() < deadline_s:
            await asyncio.sleep(0.02)

    async def _sweep(self) -> None:
        while True:
            await asyncio.sleep(SWEEP_INTERVAL_S)
            self.listener.sweep()
            self._log_suppressed()

    async def _watch_certificate(self) -> None:
        if (certificate := self.listener.door.certificate) is not None:
            await certificate.watch(
                lambda until: self._log(f"a new certificate is in use, valid until {until}"), self._log
            )

    # -- logging -----------------------------------------------------------------------------------------------

    def _on_note(self, note: Noted) -> None:
        if note.kind == "connected":
            self._unreachable.discard(note.server)
        elif note.kind == "unreachable":
            # Log an unreachable server once, not on every failed reconnection.
            if note.server in self._unreachable:
                return
            self._unreachable.add(note.server)
        if note.kind in TOLD:
            self._log_limited(
                note.kind, f"server {note.server}: {note.kind}" + (f": {note.detail}" if note.detail else "")
            )

    def _on_rejected(self, reason: str) -> None:
        self._log_limited("rejected", f"a client was refused: {reason}")

    def _log_limited(self, kind: str, line: str) -> None:
        if self._rate.admits(kind, _now_us()):
            self._log(line)

    def _log_suppressed(self) -> None:
        for kind, count in self._rate.take_suppressed(_now_us()):
            self._log(f"{count} more log lines of the kind `{kind}` were suppressed")

    def _summary(self) -> str:
        counts = self.port.counts
        others = [f"{count} {outcome.name.lower()}" for outcome, count in counts.items() if count and outcome]
        outcomes = "; ".join([f"{counts[Outcome.ANSWERED]} requests answered", *others])
        return f"stopped: {outcomes}; {self._client.core.repeated} retries, {self.port.opened} client ids"


async def run_proxy(settings: ProxySettings, listening: socket.socket, tell: Callable[[str], None]) -> None:
    """Serve HTTP on a bound socket until a signal stops the proxy.

    Args:
        settings: the servers' addresses and the limits.
        listening: a socket that is bound but not yet listening.
        tell: receives log lines for the operator.
    """
    await FailoverProxy(settings, tell).serve(listening)


def _bracketed(host: str) -> str:
    return f"[{host}]" if ":" in host else host


def _now_us() -> int:
    return time.monotonic_ns() // 1000
