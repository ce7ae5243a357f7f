"""Tracks which hosts are overloaded, so that their domains are not blamed for being slow. Pure.

A late vote still activates a passive replica, which keeps the service running. But a domain on an overloaded host is
suspected only by its own server (`watch`), which extends its timeouts while it uses CPU time. Replacing it would only
add a boot to the load. The host takes the measurements, so a faulty domain can at most delay its own replacement.
"""

from collections.abc import Iterable, Mapping

from replica_manager.core.execution.starvation import SLOWDOWN_MIN
from replica_manager.core.named_events import NamedEvent
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.protocol.peer_messages import Overloaded

VALID_MS = 10_000
"""How long a peer's report is valid, and how long a domain that has used CPU time counts as working."""


class Overload:
    """One server's view of the load on all hosts."""

    def __init__(self, server: int) -> None:
        """Start with no overloaded host."""
        self._server = server
        self.slowdown = 1.0
        """This host's load per CPU while it is overloaded; otherwise 1."""
        self._until_ms: dict[int, int] = {}
        self._cpu_s: Mapping[DomainId, float] = {}
        self._working_until_ms: dict[DomainId, int] = {}

    def on_measured(self, slowdown: float, cpu_s: Mapping[DomainId, float], now_ms: int, output: CoreOutput) -> None:
        """Record this host's load and the cumulative CPU time of its domains. Called about once a second."""
        was_overloaded = self.slowdown > 1
        is_overloaded = slowdown >= (SLOWDOWN_MIN * 2 / 3 if was_overloaded else SLOWDOWN_MIN)
        self.slowdown = slowdown if is_overloaded else 1.0
        if is_overloaded != was_overloaded:
            kind = "host_overloaded" if is_overloaded else "host_load_normal"
            output.events.append(NamedEvent(kind, {"load_per_cpu": round(slowdown, 1)}))
        if is_overloaded:
            self.on_report(self._server, now_ms)
            output.broadcasts.append(Overloaded())
        self._working_until_ms = {
            domain: now_ms + VALID_MS if used_s > self._cpu_s.get(domain, 0) else self._working_until_ms.get(domain, 0)
            for domain, used_s in cpu_s.items()
        }
        self._cpu_s = cpu_s

    def on_report(self, server: int, now_ms: int) -> None:
        """Record a server's report that its host is overloaded."""
        self._until_ms[server] = now_ms + VALID_MS

    def excuses(self, domains: Iterable[DomainId], now_ms: int) -> bool:
        """Whether one of these late domains is on an overloaded host."""
        return any(now_ms < self._until_ms.get(int(server_of(domain)), 0) for domain in domains)

    def factor(self, domain: DomainId, now_ms: int) -> float:
        """Return the factor by which the timeouts of a local domain are extended."""
        return self.slowdown if now_ms < self._working_until_ms.get(domain, 0) else 1.0
