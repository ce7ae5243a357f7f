"""Stops a passive replica where `Suspension` would pause it, and boots it from its own disk where that would resume it.

The core has the domain sync before it asks for a stop, and checks the `Hello` of each boot.

Source: docs/internals/rules.md, M8.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from exec_wrapper.protocol.wire import CLOSE_TOKEN, Ping
from replica_manager.hypervisor.interface import Hypervisor, UnknownDomain
from replica_manager.protocol.identifiers import DomainId
from replica_manager.server.domains.suspension import WAIT_S_MAX, Suspension


class Stopping(Suspension):
    """Keeps only the disk of a domain while the core wants it suspended."""

    def __init__(
        self,
        domain: DomainId,
        hypervisor: Hypervisor,
        send: Callable[[DomainId, Ping], None],
        log_event: Callable[..., None],
        wait_s_max: float = WAIT_S_MAX,
        *,
        disconnect: Callable[[], None],
        boot: Callable[[], Awaitable[None]],
    ) -> None:
        """`disconnect` closes the link. `boot` returns once there is a new one, or raises `HypervisorError`."""
        super().__init__(domain, hypervisor, send, log_event, wait_s_max)
        self._disconnect, self._boot = disconnect, boot
        self._is_up = True

    async def _pause(self) -> None:
        try:
            if self._is_up:
                # The state is durable, so a wrapper that does not answer loses only its quick start.
                with suppress(TimeoutError):
                    async with asyncio.timeout(self._wait_s_max):
                        await self.ping(CLOSE_TOKEN)
        finally:
            await self._stop()
        self._log_event("sleeper_stopped", self._domain)

    async def _unpause(self) -> None:
        if self._is_up:
            return
        await self._stop()  # An earlier attempt may have failed to reach the hypervisor.
        if self._is_closed:
            raise UnknownDomain(f"{self._domain} has stopped")
        try:
            await self._boot()
        except BaseException:
            await self._stop()
            raise
        self._is_up = True

    async def _stop(self) -> None:
        if self._is_closed:
            return  # It is being destroyed, and its name may soon belong to another boot.
        self._is_up = self.owes_pong = False
        self._pongs.clear()
        self._disconnect()
        await self._hypervisor.destroy(self._domain, keep_disk=True)
