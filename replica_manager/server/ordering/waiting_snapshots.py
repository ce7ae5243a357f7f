"""Delays snapshots of the cell state while a large entry is incomplete, so that they omit its fragments. Pure."""

from agreement.identifiers import MemberId
from replica_manager.core.cell.state import CellState

GAP_WAIT_MS_MAX = 30_000


class WaitingSnapshots:
    """The members that are waiting for a snapshot from this server."""

    def __init__(self) -> None:
        """Start with no waiting member."""
        self._since_ms: dict[MemberId, int] = {}

    @property
    def awaits_gap(self) -> bool:
        """Whether any member is waiting."""
        return bool(self._since_ms)

    def want(self, member: MemberId, now_ms: int) -> None:
        """Note that a member needs a snapshot. Repeating the request does not restart its wait."""
        self._since_ms.setdefault(member, now_ms)

    def take_due(self, cell: CellState, now_ms: int) -> list[MemberId]:
        """Remove and return the members whose snapshot is due: no large entry is incomplete, or the wait has
        expired.
        """
        wait_ms = GAP_WAIT_MS_MAX if cell.partials.is_large else 0
        due = [member for member, since_ms in self._since_ms.items() if now_ms - since_ms >= wait_ms]
        for member in due:
            del self._since_ms[member]
        return due
