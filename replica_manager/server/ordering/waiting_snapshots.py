"""Snapshots of the cell state wait for a gap between large entries, whose fragments they would have to hold.  Pure."""

from agreement.identifiers import MemberId
from replica_manager.core.cell.state import CellState

GAP_WAIT_MS_MAX = 30_000


class WaitingSnapshots:
    """The members that are to get one from this server."""

    def __init__(self) -> None:
        """None waits."""
        self._since_ms: dict[MemberId, int] = {}

    @property
    def awaits_gap(self) -> bool:
        """Whether a member waits."""
        return bool(self._since_ms)

    def want(self, member: MemberId, now_ms: int) -> None:
        """A member needs a snapshot; it may say so again while it waits."""
        self._since_ms.setdefault(member, now_ms)

    def take_due(self, cell: CellState, now_ms: int) -> list[MemberId]:
        """Return the members that get theirs now."""
        wait_ms = GAP_WAIT_MS_MAX if cell.partials.is_large else 0
        due = [member for member, since_ms in self._since_ms.items() if now_ms - since_ms >= wait_ms]
        for member in due:
            del self._since_ms[member]
        return due
