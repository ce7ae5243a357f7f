"""A client that connects while a server closes is disconnected, at whatever step of the accept that happens."""

import asyncio
import contextlib
import socket
from collections.abc import Callable
from pathlib import Path

import pytest
import uvloop

from replica_manager.server.control.control_socket import ControlSocket


@pytest.mark.parametrize("new_loop", [asyncio.SelectorEventLoop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("iterations", range(6))
def test_no_connection_outlives_its_server(
    tmp_path_factory: pytest.TempPathFactory, new_loop: Callable[[], asyncio.AbstractEventLoop], iterations: int
) -> None:
    async def connect_and_close(path: Path) -> None:
        control = ControlSocket(path, {}, lambda _kind, _data: None)
        await control.open()
        with socket.socket(socket.AF_UNIX) as client:
            client.connect(str(path))
            for _ in range(iterations):
                await asyncio.sleep(0)
            await control.close()
            await asyncio.sleep(0)
            with contextlib.suppress(ConnectionResetError):  # it was never accepted
                assert client.recv(1, socket.MSG_DONTWAIT) == b""

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(connect_and_close(tmp_path_factory.mktemp("s") / "control"))
