"""Which members are absent for planned work, and for how long that may last. Pure.

A *window* opens when a member announces its stop, and closes when the member is back or its time is up. Windows affect
only what is reported: no quorum, threshold or timeout depends on them.

See docs/internals/rules.md, Q3: maintenance is bounded, and docs/internals/rules.md, Q5.
"""

import msgspec

from agreement.identifiers import MemberId
from replica_manager.protocol.health import Condition, Effect, Kind
from replica_manager.protocol.identifiers import member_name

REST_FACTOR = 4
"""A member earns back one second of maintenance in this many seconds without any."""


class Maintenance(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False, tag=77):
    """The sender is about to stop for planned work; or, every second, that it is not in maintenance. All modes."""

    is_on: bool


def in_maintenance(member: MemberId) -> Condition:
    """Return the condition that takes the place of those which the absence of `member` causes."""
    return Condition(Effect.DEGRADED, Kind.MAINTENANCE, f"{member_name(member)} is in maintenance")


class Windows:
    """The maintenance windows of the other members, by one member's clock."""

    def __init__(self, limit_ms: int) -> None:
        """`limit_ms` is `maintenance_ms`."""
        self.limit_ms = limit_ms
        self._began_ms: dict[MemberId, int] = {}
        """The start of each open window, moved back by the time that earlier windows have used up."""
        self._used: dict[MemberId, tuple[int, int]] = {}
        """The time that each member had used up when its last window closed, and when that was."""

    @property
    def members(self) -> frozenset[MemberId]:
        """The members with an open window."""
        return frozenset(self._began_ms)

    def open(self, member: MemberId, now_ms: int) -> bool:
        """Open a window, and return whether it is new. Repeating an announcement gains no time."""
        if member in self._began_ms:
            return False
        used_ms, closed_ms = self._used.get(member, (0, now_ms))
        self._began_ms[member] = now_ms - max(0, used_ms - (now_ms - closed_ms) // REST_FACTOR)
        return True

    def close(self, member: MemberId, now_ms: int) -> bool:
        """Close a window, and return whether it was open."""
        began_ms = self._began_ms.pop(member, None)
        if began_ms is not None:
            self._used[member] = (now_ms - began_ms, now_ms)
        return began_ms is not None

    def close_overdue(self, now_ms: int) -> list[MemberId]:
        """Close the windows whose time is up, and return their members."""
        overdue = sorted(member for member, began_ms in self._began_ms.items() if now_ms - began_ms >= self.limit_ms)
        return [member for member in overdue if self.close(member, now_ms)]
