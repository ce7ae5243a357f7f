"""When the cell goes over to a newer version: as soon as every member speaks it.  Pure.

In:     what is spoken on each link; the agreed version and membership.
Out:    `VersionRaised`, ordered by the lowest live server.
Owns:   what every member was last heard to speak.
Never:  raises while a member is unheard, a witness too: who is away may come back as an older program.
Source: `docs/decisions/0026-manager-upgrade.md`.
"""

from agreement.identifiers import MemberId
from replica_manager.core.cell.entries import VersionRaised, encode_entry
from replica_manager.core.cell.state import CellState
from replica_manager.core.output import CoreOutput

RAISE_AGAIN_MS = 1_000


class VersionRaising:
    """One server's view of what the members speak."""

    def __init__(self, server: int, witness_count: int, newest: int, cell: CellState) -> None:
        """Have heard nobody.

        Args:
            server: this one.
            witness_count: witnesses of a whole cell.
            newest: the newest version that this server may speak.
            cell: membership, and the version agreed on.
        """
        self._server = server
        self._newest = newest
        self._cell = cell
        self.others = {MemberId.server(number) for number in range(cell.mode.server_count) if number != server}
        self.others |= {MemberId.witness(number) for number in range(witness_count)}
        """Every other member of a whole cell."""
        self._spoken: dict[MemberId, int] = {}
        self.common = 0
        """The newest version that every member speaks as far as this server knows; 0: one is not heard."""
        self._raise_at_ms = 0
        self._compare()

    def on_up(self, member: MemberId, version: int) -> None:
        """A link is new; `version` is spoken on it."""
        self._spoken[member] = version
        self._compare()

    def on_down(self, member: MemberId) -> None:
        """A link broke: who comes next may be another program."""
        self._spoken.pop(member, None)
        self._compare()

    def _compare(self) -> None:
        self.common = min([self._newest, *(self._spoken.get(member, 0) for member in self.others)])

    @property
    def is_due(self) -> bool:
        """Whether this server is to have the version raised."""
        cell = self._cell
        if self.common <= cell.version:
            return False
        return len(cell.live_servers) == cell.mode.server_count and cell.live_servers[0] == self._server

    def maybe_raise(self, now_ms: int, output: CoreOutput) -> None:
        """Order what is due; called after everything else that this server orders has been looked at."""
        if now_ms >= self._raise_at_ms and self.is_due:
            self._raise_at_ms = now_ms + RAISE_AGAIN_MS
            output.proposals.append(encode_entry(VersionRaised(self.common, self._cell.sequence)))
