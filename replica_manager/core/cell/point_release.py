"""How an open point ends for one of the domains that it is for."""

from typing import TYPE_CHECKING

from replica_manager.core.cell.effects import Effect, StateEnded
from replica_manager.protocol.identifiers import DomainId

if TYPE_CHECKING:
    from replica_manager.core.cell.state import CellState


def release_point(cell: "CellState", domain: DomainId) -> tuple[Effect, ...]:
    """A fresh domain is filled or gone; when none is left the point has ended."""
    current = cell.state_point
    if current is None or domain not in current.domains:
        return ()
    cell.state_point = current.without(domain)
    return () if cell.state_point is not None else (StateEnded(current.point),)
