"""A client that lost its power closes nothing: the system has to find out."""

import asyncio
import socket
from collections.abc import Callable
from typing import Any

import pytest

from replica_manager.system import event_loop
from replica_manager.system.tcp import IDLE_S, PROBE_INTERVAL_S, PROBES, drop_dead_clients


@pytest.mark.parametrize("run", [asyncio.run, event_loop.run], ids=["asyncio", "chosen"])
def test_accepted_connections_are_watched_for_the_end_of_their_client(run: Callable[[Any], list[int]]) -> None:
    """They inherit it from the listening socket, whichever loop accepts them."""

    async def scenario() -> list[int]:
        accepted = asyncio.get_running_loop().create_future()

        class Connection(asyncio.Protocol):
            def connection_made(self, transport: asyncio.BaseTransport) -> None:
                accepted.set_result(transport)

        listening = socket.create_server(("127.0.0.1", 0))
        drop_dead_clients(listening)
        server = await asyncio.get_running_loop().create_server(Connection, sock=listening)
        with socket.create_connection(listening.getsockname()):
            transport = await asyncio.wait_for(accepted, 60)
            tcp = transport.get_extra_info("socket")
            names = (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)
            options = [tcp.getsockopt(socket.IPPROTO_TCP, name) for name in names]
            options.append(tcp.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))
            transport.abort()
        server.close()
        await asyncio.sleep(0)
        return options

    assert run(scenario()) == [IDLE_S, PROBE_INTERVAL_S, PROBES, 1]
