"""Raises the cell's protocol version: to the floor at once, and further as soon as every member supports that. Pure.

The *floor* is `FLOOR_VERSION`. A new cell begins below it, and so may a stored one. Only `core.cell` knows the rules of
those versions, so a server keeps its proposals back until the cell has reached the floor (V4).

In: the version of each link; the agreed version and membership; this server's proposals below the floor.
Out: `VersionRaised` and `VersionForced`, proposed by the lowest live server.
Owns: the version that each connected member has negotiated; the proposals that wait for the floor.
Never: raises the version above the floor while a server or witness is disconnected. It may return with the previous
       release, which could not read the newer entries.

See docs/internals/decisions.md, 0026.
"""

from agreement.identifiers import MemberId
from replica_manager.core.cell.entries import VersionForced, VersionRaised, encode_entry
from replica_manager.core.cell.state import CellState
from replica_manager.core.output import CoreOutput
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.version import FLOOR_VERSION

RAISE_AGAIN_MS = 1_000


class VersionUpgrade:
    """One server's view of the protocol versions that the members support."""

    def __init__(self, server: int, witness_count: int, newest: int, cell: CellState, run_id: int) -> None:
        """Start with no connected member.

        `witness_count` is that of the complete cell. `newest` is the newest version that this server may use.
        `run_id` is a number that no earlier process of this server has used.
        """
        self._server = server
        self._newest = newest
        self._cell = cell
        self.others = {MemberId.server(number) for number in range(cell.mode.server_count) if number != server}
        self.others |= {MemberId.witness(number) for number in range(witness_count)}
        """All other members of the complete cell."""
        self._spoken: dict[MemberId, int] = {}
        self.common = 0
        """The newest version that every member is known to support; 0 while a member is disconnected."""
        self._raise_at_ms = 0
        self._floor_at_ms = 0
        self._mark = -1 - run_id
        """The `seen` of this process's entries for the floor. All other entries have a position there."""
        self._must_force = False
        self.held: dict[bytes, None] = {}
        """The proposals that wait for the floor, oldest first."""
        self._compare()

    def on_up(self, member: MemberId, version: int) -> None:
        """Record a new link and the version negotiated on it."""
        self._spoken[member] = version
        self._compare()

    def on_down(self, member: MemberId) -> None:
        """Forget a member's version when its link fails: it may reconnect with another release."""
        self._spoken.pop(member, None)
        self._compare()

    def _compare(self) -> None:
        self.common = min([self._newest, *(self._spoken.get(member, 0) for member in self.others)])

    @property
    def is_due(self) -> bool:
        """Whether this server should propose `VersionRaised` now."""
        cell = self._cell
        if self.common <= cell.version:
            return False
        return len(cell.live_servers) == cell.mode.server_count and cell.live_servers[0] == self._server

    def maybe_raise(self, now_ms: int, output: CoreOutput) -> None:
        """Propose `VersionRaised` if it is due. Call it after this server's other proposals have been checked."""
        if now_ms >= self._raise_at_ms and self.is_due:
            self._raise_at_ms = now_ms + RAISE_AGAIN_MS
            output.proposals.append(encode_entry(VersionRaised(self.common, self._cell.sequence)))

    # -- below the floor ---------------------------------------------------------------------------------------

    def reach_floor(self, now_ms: int, member_state: MemberState, output: CoreOutput) -> None:
        """Keep the proposals in `output` back, and propose the floor if that is due. Call it only below the floor."""
        self.held.update(dict.fromkeys(output.proposals))
        output.proposals = []
        is_acting = member_state in (MemberState.SERVING, MemberState.RESTARTING)
        if not is_acting or self._cell.live_servers[0] != self._server:
            return
        if self._must_force:
            self._must_force = False
            output.proposals.append(encode_entry(VersionForced(FLOOR_VERSION)))
        elif now_ms >= self._floor_at_ms:
            self._floor_at_ms = now_ms + RAISE_AGAIN_MS
            output.proposals.append(encode_entry(VersionRaised(max(FLOOR_VERSION, self.common), self._mark)))

    def on_ignored(self, server: int, seen: int) -> None:
        """Handle a `VersionRaised` of `server` that was ignored because a server is out.

        The previous release cannot decode `VersionForced`, so that entry must stay out of a cell that is at the floor.
        A server that replays its log sees old versions too. Only an entry of this very process proves that the version
        is below the floor at the end of the log.
        """
        if (server, seen) == (self._server, self._mark):
            self._must_force = True

    def release(self, output: CoreOutput) -> None:
        """Propose what was kept back. Call it once the cell has reached the floor."""
        output.proposals[:0] = self.held
        self.held.clear()
