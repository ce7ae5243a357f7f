"""Decides when domains that fail to boot in a cell restart may be retired. Pure.

In: which local domains failed to come back, and each peer's counts of returned and lost domains.
Out: whether to retire the lost domains or to boot them again.
Never: retires a domain on a report that may be outdated.

If no domain boots, because memory is short or a mount is late, their disks still hold the only copies of the state. A
domain is therefore retired only once enough others are back for the cell to continue. This is decided from the servers'
live reports, because the agreed log may describe an earlier restart that a power failure interrupted. Peers report
every second and several domains may stop together, so the decision also waits for `SETTLE_MS`. In protocol version 1
servers send no reports, and only the log is available.
"""

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass

from replica_manager.core.cell.state import CellState, is_reviving
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.peer_messages import Returned
from replica_manager.protocol.roles import Role

FIRST_VERSION_THAT_TELLS = 2
SETTLE_MS = 3_000
"""Delay from the latest loss to a retirement, so that the peers' reports of simultaneous losses have arrived."""
BOOT_AGAIN_MS = 30_000
"""Interval between boot attempts. The cause may pass: an operator mounts the disk, or memory is freed."""
BOOT_AGAIN_MS_MIN = 1_000
"""The first backoff while the cell cannot continue without the domain; it doubles up to `BOOT_AGAIN_MS`."""


@dataclass(slots=True)
class _Lost:
    reason: str
    since_ms: int
    is_booting: bool = False


class LostDomains:
    """The lost domains of one server."""

    def __init__(self, server: int, cell: CellState) -> None:
        """Start with no lost domain."""
        self._server = server
        self._cell = cell
        self._lost: dict[DomainId, _Lost] = {}
        self._peers: dict[int, Returned] = {}
        self._boot_counts: Counter[DomainId] = Counter()

    def add(self, domain: DomainId, reason: str, now_ms: int) -> None:
        """Record a domain that failed to boot, or that stopped again after booting."""
        self._lost[domain] = _Lost(reason, now_ms)

    def remove(self, domain: DomainId) -> None:
        """Forget a lost domain that has come back."""
        self._lost.pop(domain, None)

    def note_peer(self, server: int, returned: Returned) -> None:
        """Record a peer's counts of returned and lost domains."""
        self._peers[server] = returned

    def forget_peer(self, server: int) -> None:
        """Stop counting the domains of a peer that has disconnected or restarted again."""
        self._peers.pop(server, None)

    def report(self, linked: Collection[DomainId]) -> Returned:
        """Return this server's counts; `linked` are the local domains that are back."""
        present = self._present(self._server)
        return Returned(sum(domain in linked for domain in present), sum(domain in self._lost for domain in present))

    def take(self, linked: Collection[DomainId], now_ms: int) -> dict[DomainId, str]:
        """Remove and return the domains that may be retired now, with the reasons."""
        newest_ms = max((lost.since_ms for lost in self._lost.values()), default=now_ms)
        if now_ms - newest_ms < SETTLE_MS or not self._can_go_on(linked):
            return {}
        return self.take_all()

    def take_all(self) -> dict[DomainId, str]:
        """Remove and return all lost domains, with the reasons, because the cell continues without them."""
        taken, self._lost = self._lost, {}
        return {domain: lost.reason for domain, lost in taken.items()}

    def take_patient(self, now_ms: int, linked: Collection[DomainId] = ()) -> list[DomainId]:
        """Return the domains that are due for another boot attempt. They count as lost until they are back."""
        present = self._present(self._server)
        is_urgent = bool(self._lost) and is_reviving(self._cell) and not self._can_go_on(linked)
        again = [
            domain
            for domain, lost in self._lost.items()
            if domain in present
            and not lost.is_booting
            and now_ms - lost.since_ms >= (self._backoff_ms(domain) if is_urgent else BOOT_AGAIN_MS)
        ]
        for domain in again:
            self._lost[domain].is_booting = True
        self._boot_counts.update(again)
        return again

    def _backoff_ms(self, domain: DomainId) -> int:
        return min(BOOT_AGAIN_MS, BOOT_AGAIN_MS_MIN << min(self._boot_counts[domain], 16))

    def _present(self, server: int) -> list[DomainId]:
        records = self._cell.domains_of(server)
        return [record.domain for record in records if record.role in (Role.ACTIVE, Role.PASSIVE)]

    def _can_go_on(self, linked: Collection[DomainId]) -> bool:
        """Whether enough domains are back for the threshold that applies once servers without any have left."""
        cell = self._cell
        if cell.version < FIRST_VERSION_THAT_TELLS:
            return self._can_go_on_by_the_order(linked)
        received = {**self._peers, self._server: self.report(linked)}
        reports = {server: received[server] for server in cell.live_servers if server in received}
        gone = [server for server, one in reports.items() if not one.back and one.lost >= len(self._present(server))]
        threshold = cell.threshold
        if gone:
            threshold = cell.mode.threshold(max(0, cell.f_prime - len(gone)), has_unfenced_departure=True)
        return sum(one.back for one in reports.values()) >= threshold

    def _can_go_on_by_the_order(self, linked: Collection[DomainId]) -> bool:
        cell, current = self._cell, self._cell.restarting
        back = () if current is None else dict(current.cursors).keys() - self._lost.keys()
        # Version 1 has no reports, so the number of servers that will leave is unknown.
        threshold = cell.threshold if linked else cell.mode.threshold(0, has_unfenced_departure=True)
        return len(back) >= threshold
