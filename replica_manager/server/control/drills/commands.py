"""The control methods of drills, which let at most one drill cause a fault at a time.

Each server has one reservation. The operator's command

1. reserves every server with `drill`, in the order of their ids, and keeps those connections open;
2. calls `drill_begin` on every server, the one that hosts the domain last. It succeeds only if the reservation has
   been held without a break, and the cell is still whole. Only the last call causes the fault.

The hosting server keeps its reservation until the fault is withdrawn or repaired, even if the command disconnects.

Suppose that the faults of two drills A and B overlap, on the hosts a and b. A holds a from its step 1 until the
overlap, and B held a during its step 2, so B's step 2 at a came before A reserved a. Likewise A's step 2 at b came
before B reserved b. Since each drill completes step 1 before step 2, each would precede the other. This needs no clock
and no log entry. The order in step 1 only ensures that one of two simultaneous drills proceeds.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator

from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.control_methods import Control, Handler
from replica_manager.protocol.control_results import Document
from replica_manager.protocol.drills import DrillOrder
from replica_manager.protocol.status import Drills
from replica_manager.server.control.drills.drill import Drill, require_ready
from replica_manager.server.lifecycle import Lifecycle
from replica_manager.server.replica import ReplicaServer

DOMAINS_KEPT = 100
"""How many drilled domains the status lists; the cell state remembers far fewer retired ones."""


class DrillCommands:
    """The handlers for one server. Each raises `RequestRefused` if the order is invalid or the cell is not ready."""

    def __init__(self, config: Config, server: ReplicaServer, lifecycle: Lifecycle) -> None:
        """`lifecycle` runs the drills, which may outlast their connections."""
        self._config = config
        self._server = server
        self._lifecycle = lifecycle
        self._latest: Drill | None = None
        self._domains: deque[str] = deque(maxlen=DOMAINS_KEPT)

    def by_name(self) -> dict[str, Handler]:
        """Return the handlers for the control socket."""
        return (
            Control.drill_check.served_by(self.check)
            | Control.drill.served_by(self.reserve)
            | Control.drill_begin.served_by(self.begin)
        )

    def report(self) -> Drills:
        """Return the `drills` entry of the server's status."""
        latest = None if self._latest is None else self._latest.state
        return Drills(latest, [*self._domains, *self._drilled()], is_running=latest is not None and not latest.outcome)

    def check(self, order: DrillOrder) -> Document:
        """Check that this server would accept the drill now."""
        if self._latest is not None and not self._latest.state.outcome:
            running = self._latest.order
            message = f"another drill is in progress: {running.kind} {running.domain}"
            raise RequestRefused("not_ready", message, "wait until it has ended; see `spare events -f`")
        require_ready(self._server.core, self._server.health, order)
        return {"ready": True}

    async def reserve(self, order: DrillOrder) -> AsyncIterator[Document]:
        """Reserve this server and yield once. The stream stays open, and its end abandons the drill."""
        self.check(order)
        self._domains.extend(self._drilled())
        drill = self._latest = Drill(self._config, self._server, order)
        has_ended = asyncio.Event()

        async def run() -> None:
            await drill.run()
            has_ended.set()

        self._lifecycle.spawn(run())
        try:
            yield {"reserved": drill.order.id}
            await has_ended.wait()
        finally:
            drill.abandon("the operator's command disconnected")

    async def begin(self, order: DrillOrder) -> Document:
        """Begin the drill for which this server is reserved."""
        drill = self._latest
        if drill is None or drill.order != order or drill.has_begun:
            raise RequestRefused("not_ready", f"this server is not reserved for drill {order.id}", "start it again")
        if drill.state.disturbance:
            raise RequestRefused(
                "not_ready", f"the drill is cancelled: {drill.state.disturbance}", "see `spare status`"
            )
        require_ready(self._server.core, self._server.health, order)
        await drill.begin()
        return {"begun": order.id}

    def _drilled(self) -> list[str]:
        """Return the domain of the latest drill, unless that was cancelled or has not begun."""
        drill = self._latest
        is_drilled = drill is not None and drill.has_begun and drill.state.outcome != "cancelled"
        return [drill.order.domain] if drill is not None and is_drilled else []
