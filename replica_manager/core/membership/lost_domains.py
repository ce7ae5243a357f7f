"""Domains that do not come back when the cell restarts, and when they may be given up.  Pure.

If no machine boots at all, because memory is short or a mount is late, the disks hold the only
state.  So nobody is given up before so many domains are back that the cell can go on from these, as the
servers themselves say: what the order tells of who was back may be of a restart that the power has ended.  Only the
order tells it in a cell that speaks version 1, whose programs say nothing of their domains.

In:     which domains of this server do not come back, and how many of each peer's do.
Out:    whether they are to be given up, or to be booted again.
Never:  gives up on a word that may be out of date: peers speak every second, and several domains may end together.
Source: design "Cell restart"; 9.4 ("all that were acknowledged").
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
"""From a loss until somebody is given up: what all others have lost by then is known here."""
BOOT_AGAIN_MS = 30_000
"""What kept a machine from booting may have passed: an operator mounts the disk, another machine ends."""
BOOT_AGAIN_MS_MIN = 1_000
"""The first backoff while the cell cannot go on without the domain; it doubles up to `BOOT_AGAIN_MS`."""


@dataclass(slots=True)
class _Lost:
    reason: str
    since_ms: int
    is_booting: bool = False


class LostDomains:
    """Those of one server."""

    def __init__(self, server: int, cell: CellState) -> None:
        """All may come back."""
        self._server = server
        self._cell = cell
        self._lost: dict[DomainId, _Lost] = {}
        self._peers: dict[int, Returned] = {}
        self._boot_counts: Counter[DomainId] = Counter()

    def add(self, domain: DomainId, reason: str, now_ms: int) -> None:
        """A domain does not come back, or has gone again."""
        self._lost[domain] = _Lost(reason, now_ms)

    def remove(self, domain: DomainId) -> None:
        """It is back after all."""
        self._lost.pop(domain, None)

    def note_peer(self, server: int, returned: Returned) -> None:
        """A peer says how its domains come back."""
        self._peers[server] = returned

    def forget_peer(self, server: int) -> None:
        """A peer has ended, or starts once more: none of its domains are there."""
        self._peers.pop(server, None)

    def report(self, linked: Collection[DomainId]) -> Returned:
        """Return what this server says of its own, of which `linked` are back."""
        present = self._present(self._server)
        return Returned(sum(domain in linked for domain in present), sum(domain in self._lost for domain in present))

    def take(self, linked: Collection[DomainId], now_ms: int) -> dict[DomainId, str]:
        """Return those that are to be given up now, with the reasons."""
        newest_ms = max((lost.since_ms for lost in self._lost.values()), default=now_ms)
        if now_ms - newest_ms < SETTLE_MS or not self._can_go_on(linked):
            return {}
        return self.take_all()

    def take_all(self) -> dict[DomainId, str]:
        """Return all of them: the cell goes on."""
        taken, self._lost = self._lost, {}
        return {domain: lost.reason for domain, lost in taken.items()}

    def take_patient(self, now_ms: int, linked: Collection[DomainId] = ()) -> list[DomainId]:
        """Return those that are to be booted once more; until they are back they count as lost."""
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
        """Whether enough domains are back for what the threshold will be when servers have left of which none is."""
        cell = self._cell
        if cell.version < FIRST_VERSION_THAT_TELLS:
            return self._can_go_on_by_the_order(linked)
        told = {**self._peers, self._server: self.report(linked)}
        reports = {server: told[server] for server in cell.live_servers if server in told}
        gone = [server for server, one in reports.items() if not one.back and one.lost >= len(self._present(server))]
        threshold = cell.threshold
        if gone:
            threshold = cell.mode.threshold(max(0, cell.f_prime - len(gone)), has_unfenced_departure=True)
        return sum(one.back for one in reports.values()) >= threshold

    def _can_go_on_by_the_order(self, linked: Collection[DomainId]) -> bool:
        cell, current = self._cell, self._cell.restarting
        back = () if current is None else dict(current.cursors).keys() - self._lost.keys()
        # Nobody says how many servers will leave.
        threshold = cell.threshold if linked else cell.mode.threshold(0, has_unfenced_departure=True)
        return len(back) >= threshold
