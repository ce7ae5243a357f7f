"""Retires the fresh domains of a joining server that has disappeared.

Their open snapshot position would block every other snapshot, and a roll-out that is being rolled back would wait for
them. When a live server disappears, it is removed from the cell, which closes its position. A joining server is in no
configuration and is never declared crashed, so the lowest live server retires its domains after a timeout.
"""

from collections.abc import Collection

from replica_manager.core.cell.entries import Stopped, encode_entry
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.state_points import REPAIR
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import Role


class Abandonment:
    """Monitors the joining servers for which the cell is waiting."""

    def __init__(self, server: int, patience_ms: int, cell: CellState, learners: Collection[int]) -> None:
        """A server has disappeared if it has been neither live nor in `learners` for `patience_ms`."""
        self._server = server
        self._timeout_ms = patience_ms
        self._cell = cell
        self._learners = learners
        self._absent_since_ms: dict[int, int] = {}
        """Server → since when it has been absent."""

    def on_timer(self, now_ms: int, output: CoreOutput) -> None:
        """On the lowest live server, propose `Stopped` for the fresh domains of servers that have disappeared."""
        live = self._cell.live_servers
        present = {*live, *self._learners}
        vanished = [(host, domain) for host, domain in self._awaited() if host not in present]
        self._absent_since_ms = {host: self._absent_since_ms.get(host, now_ms) for host, _ in vanished}
        if self._server != min(live, default=-1):
            return
        timed_out = {host for host, since_ms in self._absent_since_ms.items() if now_ms - since_ms >= self._timeout_ms}
        for host, domain in vanished:
            if host in timed_out:
                self._absent_since_ms[host] = now_ms
                reason = f"server {host} disappeared while it was joining"
                output.proposals.append(encode_entry(Stopped(domain, reason, self._cell.sequence)))

    def _awaited(self) -> list[tuple[int, DomainId]]:
        """Return `(server, domain)` for each fresh domain that blocks the end of a snapshot or of a roll-out."""
        point = self._cell.state_point
        if point is not None:
            return [(point.host, domain) for domain in point.domains] if point.kind == REPAIR else []
        if self._cell.roll_outs.current is None:
            return []
        return [(record.server, record.domain) for record in self._cell.domains_in(Role.STARTING)]
