"""A proxy follows a server that has moved, and remembers where it is."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest

from replica_manager.client.failover_client import FailoverClient
from replica_manager.config.loader import load
from replica_manager.protocol.addresses import Address
from replica_manager.proxy import server_finder
from replica_manager.proxy.server_finder import ServerFinder
from tests.replica_manager.client.false_server import FalseServer, Honest
from tests.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("clock_without_pauses")]

CELL = """\
cell = {{name = "shop", f = 1, kind = "one-machine", network = "loopback", state_dir = "state"}}
hypervisor = {{driver = "subprocess", isolation = "none"}}
service = {{command = ["true", "{{channel}}"], listen = "http"}}
server = [{{id = 0, framed_address = "{0.text}"}}, {{id = 1, framed_address = "{1.text}"}}]
"""


class Site:
    """Server 0, and the old and the new host of server 1. The proxy's file names the old one."""

    def __init__(self, directory: Path) -> None:
        self.file, self.memory = directory / "cell.toml", directory / "proxy" / "learned.json"
        self.stays, self.old, self.new = (FalseServer(Honest()) for _ in range(3))
        self.lines: list[str] = []

    def finder(self) -> ServerFinder:
        return ServerFinder(load(self.file), self.memory, self.lines.append)

    @contextlib.asynccontextmanager
    async def proxy(self) -> AsyncIterator[FailoverClient]:
        finder = self.finder()
        async with FailoverClient(list(finder.addresses.values())) as client:
            task = asyncio.create_task(finder.follow(client))
            try:
                await eventually(lambda: client.is_connected(0) and client.is_connected(1))
                yield client
                assert not task.done()
            finally:
                task.cancel()

    def run(self, scenario: Callable[[Address, Address, Address], Awaitable[None]]) -> None:
        async def run() -> None:
            servers = (self.stays, self.old, self.new)
            addresses = [await server.open() for server in servers]
            self.file.write_text(CELL.format(*addresses))
            await scenario(*addresses)
            for server in servers:
                await server.close()

        asyncio.run(run())


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    monkeypatch.setattr(server_finder, "LOOK_S", 0.005)
    monkeypatch.setattr(server_finder, "ASK_S", 0.005)
    return Site(tmp_path)


def test_a_proxy_leaves_a_replaced_host_that_still_runs_and_remembers_the_new_one(site: Site) -> None:
    async def scenario(stays: Address, old: Address, new: Address) -> None:
        site.stays.listed, site.old.listed = {0: stays, 1: old}, {1: old}
        async with site.proxy():
            site.stays.listed = {0: stays, 1: new}
            await eventually(lambda: site.new.connections > 0 and site.memory.exists())
        assert site.lines == [f"server 1: is at {new.text}, according to server 0"]
        assert site.finder().addresses == {0: stays, 1: new}
        site.file.write_text(CELL.format(stays, Address("127.0.0.1", 1025)))
        assert site.finder().addresses[1].port == 1025, "a file that has changed since is newer"

    site.run(scenario)


def test_a_proxy_keeps_asking_while_a_connected_server_is_silent(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(stays: Address, old: Address, new: Address) -> None:
        site.stays.listed, site.old.ignores_questions = {0: stays, 1: old}, True
        async with site.proxy():
            await eventually(lambda: site.old.questions > 0)
            monkeypatch.setattr(server_finder, "ASK_S", 3600)
            site.stays.listed = {0: stays, 1: new}
            await eventually(lambda: site.new.connections > 0)

    site.run(scenario)


def test_a_proxy_reads_its_file_again(site: Site) -> None:
    async def scenario(stays: Address, _old: Address, new: Address) -> None:
        async with site.proxy():
            await eventually(lambda: site.stays.questions > 0)
            await site.old.close()
            site.file.write_text(CELL.format(stays, new))
            await eventually(lambda: site.new.questions > 0)
        assert not site.memory.exists()

    site.run(scenario)


@pytest.mark.parametrize("case", ["tunnel", "wildcard", "unknown server"])
def test_a_report_that_does_not_fit_the_proxy_is_ignored(site: Site, case: str) -> None:
    async def scenario(stays: Address, _old: Address, new: Address) -> None:
        site.stays.listed = {
            "tunnel": {0: Address("127.0.0.1", 1025), 1: new},
            "wildcard": {0: stays, 1: Address("::", new.port)},
            "unknown server": {0: stays, 7: new},
        }[case]
        async with site.proxy():
            await eventually(lambda: site.stays.questions > 2)
        assert (site.new.connections, site.lines) == (0, [])

    site.run(scenario)


def test_a_proxy_that_cannot_save_an_address_uses_it_and_warns(site: Site) -> None:
    async def scenario(stays: Address, _old: Address, new: Address) -> None:
        site.memory.parent.write_text("not a directory")
        site.stays.listed = {0: stays, 1: new}
        async with site.proxy():
            await eventually(lambda: site.new.connections > 0 and len(site.lines) == 2)
        assert "cannot be written" in site.lines[1]

    site.run(scenario)
