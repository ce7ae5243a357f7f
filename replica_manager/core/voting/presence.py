"""Knows from their votes which domains have the kept server, and when it must be restarted for the others. Pure.

See docs/internals/rules/kept-servers.md, J3.
"""

from typing import Final

from exec_wrapper.protocol.operator_requests import JOB, SERVER, OperatorRequest
from replica_manager.core.cell.state import CellState
from replica_manager.core.execution.request_log import RequestRecord
from replica_manager.core.voting.split_votes import ABSTAINED
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import Role

ABSENT_MS: Final = 1_500
"""A domain that abstains for this long has the kept server restarted. A stall activates one for less."""
_RUN: Final = OperatorRequest(JOB, SERVER).encode().partition(b"\n")[0]


def is_managers_run(record: RequestRecord) -> bool:
    """Return whether a request is the job `SERVER`."""
    return (record.payload or record.head)[: len(_RUN)] == _RUN


class Presence:
    """One server's view of all domains."""

    def __init__(self, cell: CellState) -> None:
        self._cell = cell
        self.is_kept = False
        """Whether the service has a kept server."""
        self._present: set[DomainId] = set()
        self._abstentions: dict[DomainId, tuple[int, int]] = {}
        """When each domain has first and last abstained, since its last other vote on a run."""

    def on_vote(self, record: RequestRecord, domain: DomainId, digest: bytes, now_ms: int) -> None:
        """Note a vote. Only one on a manager's run shows that a domain has the server."""
        if digest == ABSTAINED:
            self._present.discard(domain)
            self._abstentions[domain] = (self._abstentions.get(domain, (now_ms, 0))[0], now_ms)
        elif is_managers_run(record):
            self._present.add(domain)
            self._abstentions.pop(domain, None)

    def on_stopped(self) -> None:
        """Note that the server has stopped, so that all active domains take part in its next start."""
        self._abstentions.clear()

    def lacking(self) -> list[DomainId]:
        """Return the domains that should have the server, and are not known to."""
        cell = self._cell
        wanted = [record.domain for record in cell.domains_in(Role.ACTIVE)]
        self._present &= set(wanted)
        if len(wanted) < len(cell.mode.first_roles) * len(cell.live_servers):
            wanted += [record.domain for record in cell.domains_in(Role.PASSIVE)]
        return sorted(domain for domain in wanted if domain not in self._present)

    def is_restart_due(self) -> bool:
        """Return whether an active, unsuspected domain lacks the server, and will thus get a restart."""
        return not self._trusted().isdisjoint(self.lacking())

    def _trusted(self) -> set[DomainId]:
        return {record.domain for record in self._cell.domains_in(Role.ACTIVE) if not record.suspicion}

    def absent(self) -> list[DomainId]:
        """Return the active, unsuspected domains that have abstained for a while."""
        trusted = self._trusted()
        self._abstentions = {domain: times for domain, times in self._abstentions.items() if domain in trusted}
        return sorted(domain for domain, times in self._abstentions.items() if times[1] - times[0] >= ABSENT_MS)
