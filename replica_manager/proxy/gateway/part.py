"""The gateway as a part of the proxy. Every proxy loads this module, so it imports none of the gateway's code."""

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from replica_manager.intake.port import IntakePort
from replica_manager.proxy.part import Context, Part
from replica_manager.system.event_loop import end_on_failure

if TYPE_CHECKING:
    from replica_manager.proxy.gateway.shell import Gateway


class GatewayHooks(NamedTuple):
    """What makes a proxy a gateway."""

    create: Callable[[IntakePort, Callable[[str, str], None]], Gateway]
    """Takes the port to the cell, and a function that logs a line of some kind."""
    confine: Callable[[Sequence[Path]], None]
    """Drops the process's privileges. Takes the files that the proxy would read again if they changed."""


class GatewayPart(Part):
    """Intercepts the requests of clients, because a reply may first need an outside call."""

    drops_privileges = True

    def __init__(self, hooks: GatewayHooks, context: Context) -> None:
        self._hooks, self._gateway = hooks, hooks.create(context.entrance, context.log)
        self.entrance = self._gateway
        # A gateway that continued after an exception might never poll again, or keep a hold.
        end_on_failure(asyncio.get_running_loop(), lambda kind, data: context.log(kind, data["reason"]), context.fail)

    @property
    def is_busy(self) -> bool:
        return self._gateway.open_count > 0

    def confine(self, reread: Sequence[Path]) -> None:
        self._hooks.confine(reread)

    def finish(self) -> None:
        self._gateway.stop()

    def close(self) -> None:
        self._gateway.close()
