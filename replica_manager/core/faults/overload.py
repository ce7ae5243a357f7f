"""Which hosts of the cell are overloaded, so that their domains are slow without being at fault.  Pure.

A late vote still activates a passive replica, which keeps the service going.  But on an overloaded host only the
domain's own server suspects it (`watch`), and gives it more time if it is using a processor.  A replacement would only
add a boot to the load.  The measurements are the host's; all that a faulty domain can gain is a later replacement.
"""

from collections.abc import Iterable, Mapping

from replica_manager.core.cell.state import CellState
from replica_manager.core.output import CoreOutput, NamedEvent
from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.protocol.peer_messages import Overloaded

FIRST_VERSION_THAT_TELLS = 3
SLOWDOWN_MIN = 3.0
"""Load average per processor from which a host is overloaded.  It stays so until the load is a third lower."""
VALID_MS = 10_000
"""How long a peer's report holds, and how long a domain that has used a processor counts as working."""


class Overload:
    """What one server knows of the load of all hosts."""

    def __init__(self, server: int, cell: CellState) -> None:
        """No host is overloaded."""
        self._server = server
        self._cell = cell
        self.slowdown = 1.0
        """Of this host if it is overloaded, else 1."""
        self._until_ms: dict[int, int] = {}
        self._cpu_s: Mapping[DomainId, float] = {}
        self._working_until_ms: dict[DomainId, int] = {}

    def on_measured(self, slowdown: float, cpu_s: Mapping[DomainId, float], now_ms: int, output: CoreOutput) -> None:
        """Take this host's load and the processor time of its domains; about once a second."""
        was_overloaded = self.slowdown > 1
        is_overloaded = slowdown >= (SLOWDOWN_MIN * 2 / 3 if was_overloaded else SLOWDOWN_MIN)
        self.slowdown = slowdown if is_overloaded else 1.0
        if is_overloaded != was_overloaded:
            kind = "host_overloaded" if is_overloaded else "host_load_normal"
            output.events.append(NamedEvent(kind, {"load_per_cpu": round(slowdown, 1)}))
        if is_overloaded:
            self.on_report(self._server, now_ms)
            if self._cell.version >= FIRST_VERSION_THAT_TELLS:
                output.broadcasts.append(Overloaded())
        self._working_until_ms = {
            domain: now_ms + VALID_MS if used_s > self._cpu_s.get(domain, 0) else self._working_until_ms.get(domain, 0)
            for domain, used_s in cpu_s.items()
        }
        self._cpu_s = cpu_s

    def on_report(self, server: int, now_ms: int) -> None:
        """A server says that its host is overloaded."""
        self._until_ms[server] = now_ms + VALID_MS

    def excuses(self, domains: Iterable[DomainId], now_ms: int) -> bool:
        """Whether one of these late domains is on an overloaded host."""
        return any(now_ms < self._until_ms.get(int(server_of(domain)), 0) for domain in domains)

    def factor(self, domain: DomainId, now_ms: int) -> float:
        """Return by how much the time limits of a local domain are extended."""
        return self.slowdown if now_ms < self._working_until_ms.get(domain, 0) else 1.0
