"""Compares a server's clock with those of the other members, and carries out `spare clock accept`."""

import asyncio
from typing import Any

from replica_manager.core.cell.entries import ClockAccepted
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.version import CLOCKS_SINCE
from replica_manager.server.clock_monitor import ClockMonitor
from replica_manager.server.control.commands import EFFECT_S, LOOK_S
from replica_manager.server.replica import ReplicaServer


class ClockExchange:
    """Connects a `ClockMonitor` with a running server."""

    def __init__(self, clocks: ClockMonitor, server: ReplicaServer, skew_ms: int) -> None:
        """`skew_ms` is `max_clock_skew_ms`."""
        self._clocks, self._server, self._skew_us = clocks, server, skew_ms * 1000

    def tick(self) -> None:
        """Judge the clocks, and send a reading to every member that understands it."""
        core, channel = self._server.core, self._server.channel
        self._clocks.look(self._service_us())
        self._server.monitor.clock_conditions = self._clocks.conditions
        for member in sorted(core.other_members):
            spoken = channel.transport.version_with(member)
            if spoken is not None and spoken.version >= CLOCKS_SINCE:
                channel.post(member, self._clocks.watch.reading_for(member, self._clocks.now()))

    async def accept(self, _parameters: dict[str, Any]) -> dict[str, Any]:
        """Trust this server's clock, and make the service's time follow it. This is a control socket handler.

        Raises:
            RequestRefused: the clocks differ, or the cell cannot order the change.
        """
        self._clocks.accept()
        core, ahead_us = self._server.core, self._ahead_us()
        if not ahead_us:
            return {"released_s": 0}
        if core.member_state is not MemberState.SERVING:
            raise RequestRefused("not_ready", f"this server is {core.member_state.value}", "wait until it serves")
        if core.cell.version < CLOCKS_SINCE:
            message = f"a cell at protocol version {core.cell.version} cannot set the service's time back"
            raise RequestRefused("no_effect", message, "upgrade all members, or see 'clock_wrong' in docs/runbook.md")
        self._server.order(ClockAccepted(self._clocks.now().wall_us))
        for _ in range(round(EFFECT_S / LOOK_S)):
            await asyncio.sleep(LOOK_S)
            if not self._ahead_us():
                return {"released_s": round(ahead_us / 1e6, 3)}
        raise RequestRefused("no_effect", "the service's time is still ahead", "see spare status, and try again")

    def _service_us(self) -> int:
        """A learner reads old entries, whose time an operator may have set back since."""
        core = self._server.core
        return 0 if core.member_state is MemberState.LEARNING else core.cell.newest_clock_us

    def _ahead_us(self) -> int:
        ahead_us = self._service_us() - self._clocks.now().wall_us
        return ahead_us if ahead_us > self._skew_us else 0
