"""Gives up what a vanished server was to join with: its point keeps every other one from being opened, and a roll-out
that goes back waits for it.

A live server that vanishes leaves the cell, and its point ends with that.  One that was about to join is in no
configuration, so nobody declares it crashed; the lowest live server gives up its fresh domains.

Source: design "Repair", "Server crash, leave, join".
"""

from collections.abc import Collection

from replica_manager.core.cell.entries import Stopped, encode_entry
from replica_manager.core.cell.state import CellState
from replica_manager.core.cell.state_points import REPAIR
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.roles import Role


class Abandonment:
    """Watches the open point of one cell."""

    def __init__(self, server: int, patience_ms: int, cell: CellState, learners: Collection[int]) -> None:
        """Watch for servers that are neither live nor among `learners` for `patience_ms`."""
        self._server = server
        self._patience_ms = patience_ms
        self._cell = cell
        self._learners = learners
        self._absent_since_ms: dict[int, int] = {}
        """By server."""

    def on_timer(self, now_ms: int, output: CoreOutput) -> None:
        """A tick."""
        live = self._cell.live_servers
        present = {*live, *self._learners}
        vanished = [(host, domain) for host, domain in self._awaited() if host not in present]
        self._absent_since_ms = {host: self._absent_since_ms.get(host, now_ms) for host, _ in vanished}
        if self._server != min(live, default=-1):
            return
        given_up = {host for host, since_ms in self._absent_since_ms.items() if now_ms - since_ms >= self._patience_ms}
        for host, domain in vanished:
            if host in given_up:
                self._absent_since_ms[host] = now_ms
                reason = f"server {host}, which was to join, has vanished"
                output.proposals.append(encode_entry(Stopped(domain, reason, self._cell.sequence)))

    def _awaited(self) -> list[tuple[int, DomainId]]:
        """Return fresh domains on which the others wait, for the end of a point or of a roll-out, with their hosts."""
        point = self._cell.state_point
        if point is not None:
            return [(point.host, domain) for domain in point.domains] if point.kind == REPAIR else []
        if self._cell.roll_outs.current is None:
            return []
        return [(record.server, record.domain) for record in self._cell.domains_in(Role.STARTING)]
