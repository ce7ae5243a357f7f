"""The steps of a server that was asked to stop: answer its clients, leave by an agreed entry, and exit. Pure.

Every step has a deadline. A stop that cannot be agreed is an ordinary crash to the other servers, which they tolerate.

See docs/internals/rules.md, Q1: a planned stop drains and leaves.
"""

import enum
from collections.abc import Collection

from replica_manager.core.cell.copies import has_enough_without
from replica_manager.core.cell.state import CellState

NOTICE_MS = 200
"""The least time before a server leaves. Servers that were all told to stop at once hear of each other within it."""
STEP_MS_MAX = 60_000
"""For draining and for leaving. Both together end well before systemd kills the server."""


class Step(enum.Enum):
    """What the server does next."""

    WAIT = enum.auto()
    LEAVE = enum.auto()
    """Propose `ServerLeft`, and exit when it is delivered."""
    EXIT = enum.auto()
    """Exit without having left."""


class PlannedStop:
    """One stop of one server, which already refuses new requests."""

    def __init__(self, server: int, cell: CellState, now_ms: int, drain_ms: int, leave_ms: int) -> None:
        """The clients get `drain_ms` for their open requests, and the cell then gets `leave_ms` to agree."""
        self._server, self._cell, self._began_ms = server, cell, now_ms
        self._drain_ms, self._leave_ms = min(drain_ms, STEP_MS_MAX), min(leave_ms, STEP_MS_MAX)
        self._asked_ms: int | None = None

    def next_step(self, now_ms: int, *, is_drained: bool, staying: Collection[int]) -> Step:
        """Return the next step. `staying` has the other servers that are connected and are not stopping too."""
        cell, waited_ms = self._cell, now_ms - self._began_ms
        if self._asked_ms is not None:
            is_last = cell.live_servers == (self._server,)
            return Step.EXIT if is_last or now_ms - self._asked_ms >= self._leave_ms else Step.WAIT
        if waited_ms < NOTICE_MS or not (is_drained or waited_ms >= self._drain_ms):
            return Step.WAIT
        # If nobody could serve after its departure, the server keeps its domains for the restart of the cell (L4).
        if not any(map(cell.is_live, staying)) or not has_enough_without(cell, self._server):
            return Step.EXIT
        self._asked_ms = now_ms
        return Step.LEAVE
