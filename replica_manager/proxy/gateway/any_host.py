"""Limits and address checks for calls whose host the service's users choose (G13 in docs/internals/rules.md).

All this runs in the sender's event loop. Nothing about a host is kept once its calls and its look-up have ended.
"""

import asyncio
import ipaddress
import socket
import time
from collections.abc import AsyncIterator, Collection
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import NamedTuple

from replica_manager.config.address_plan import named_hosts
from replica_manager.config.schema import Config
from replica_manager.protocol.addresses import Address
from replica_manager.proxy.gateway.connections import Found
from replica_manager.proxy.gateway.core import ANY_HOST_DELIVERIES_MAX
from replica_manager.proxy.gateway.guards import IpAddress, Limited, Refused, destination, is_elsewhere

HOST_CALLS_MAX, CALLS_MAX = 6, ANY_HOST_DELIVERIES_MAX * 3 // 4
"""The calls of one kind that are in progress to one host, and to all. The other deliveries are for named rules."""
SLOW_S = 3
"""How long a call waits for its turn. It does not wait for a call that is older than this."""
LOOK_UPS_MAX = 64


class _Turn(NamedTuple):
    host: str
    began_s: float
    ended: asyncio.Future[None]


class Turns:
    """Keeps a slow host from taking up all deliveries, or all places for parked requests."""

    def __init__(self) -> None:
        self._open: list[_Turn] = []

    @asynccontextmanager
    async def take(self, host: str) -> AsyncIterator[None]:
        """Run the block when there is room for another call to `host`. Raises `Limited`."""
        came_s = time.monotonic()
        while ahead := self._blocking(host):
            wait_s = min(came_s, ahead[0].began_s) + SLOW_S - time.monotonic()
            if wait_s <= 0:
                others = "public hosts" if ahead is self._open else host
                raise Limited(f"{len(ahead)} earlier calls to {others} are still waiting for an answer")
            await asyncio.wait([turn.ended for turn in ahead], timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
        self._open.append(turn := _Turn(host, time.monotonic(), asyncio.get_running_loop().create_future()))
        try:
            yield
        finally:
            self._open.remove(turn)
            turn.ended.set_result(None)

    def _blocking(self, host: str) -> list[_Turn]:
        """Return the open calls that have reached a limit which applies to `host`; none if there is room."""
        to_host = [turn for turn in self._open if turn.host == host]
        if len(to_host) >= HOST_CALLS_MAX:
            return to_host
        return self._open if len(self._open) >= CALLS_MAX else []


class Resolver:
    """Resolves names in threads of its own, because a look-up cannot be cancelled. Calls to one host share one."""

    def __init__(self, cell: Collection[IpAddress]) -> None:
        """`cell` has the addresses of the cell's hosts."""
        self._cell = [ipaddress.ip_network(address) for address in cell]
        self._threads = ThreadPoolExecutor(LOOK_UPS_MAX, "gateway-resolver")
        self._open: dict[Address, asyncio.Future[Found]] = {}

    async def resolve(self, place: Address) -> Found:
        """Return the public addresses outside the cell. Raises `Refused`, `Limited` or `OSError`."""
        if place not in self._open:
            if len(self._open) >= LOOK_UPS_MAX:
                raise Limited(f"{LOOK_UPS_MAX} earlier names are still being resolved")
            self._open[place] = asyncio.wrap_future(self._threads.submit(self._look_up, place))
            # Reading the exception keeps asyncio from reporting it if every call has given up.
            self._open[place].add_done_callback(lambda _: self._open.pop(place).exception())
        return await asyncio.shield(self._open[place])

    def _look_up(self, place: Address) -> Found:
        found = socket.getaddrinfo(*place, type=socket.SOCK_STREAM)
        if allowed := [entry for entry in found if is_elsewhere(str(entry[4][0]), self._cell)]:
            return allowed
        raise Refused(f"{place.host} has no public address outside the cell; it needs its own rule with `address`")


def cell_addresses(config: Config) -> tuple[set[IpAddress], list[str]]:
    """Return the addresses of all hosts that the cell file names, and the names that cannot be resolved."""
    addresses, unknown = set[IpAddress](), []
    for host in sorted(set(filter(None, named_hosts(config)))):
        try:
            addresses.update(destination(str(entry[4][0])) for entry in socket.getaddrinfo(host, None))
        except socket.gaierror, UnicodeError:
            unknown.append(host)
    return addresses, unknown
