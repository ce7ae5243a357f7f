"""Keeps a proxy's server addresses current, from its configuration file and from the servers themselves.

For each server, the source that changed last decides. A server reports only the servers to which it has a link, so a
replaced host, which the cell refuses, cannot lead a proxy back to old addresses.

A report is used only if its sender names itself by the address at which the proxy reached it. Otherwise a tunnel or
address translation lies in between, which the proxy must not bypass.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

import msgspec

from replica_manager.client.failover_client import Dial, FailoverClient
from replica_manager.config.loader import FileWatch
from replica_manager.config.member_addresses import framed_address
from replica_manager.config.schema import Config
from replica_manager.protocol.addresses import Address, parse_address
from replica_manager.protocol.framed_messages import LENGTH_BYTES, ListServers, ServerList, encode
from replica_manager.proxy.link import dial_plain
from replica_manager.system.durable_files import replace_file

LOOK_S = 1.0
"""The interval between two looks at the file, and between two questions while a server is missing."""
ASK_S = 10.0
"""The interval between two questions otherwise. A replaced host may still accept connections."""
ASK_TIMEOUT_S = 2.0
LIST_BYTES_MAX = 64 * 1024


class _Moved(msgspec.Struct, frozen=True):
    """A learned address, which is valid for as long as the file names `configured`."""

    configured: Address
    learned: Address


class ServerFinder:
    """The addresses of one cell's servers, as a proxy knows them."""

    def __init__(self, config: Config, memory: Path, tell: Callable[[str], None], dial: Dial = dial_plain) -> None:
        """Start from `config` and from the learned addresses in the file `memory`. `tell` receives log lines."""
        self._path, self._watch, self._memory, self._tell = config.path, FileWatch(config), memory, tell
        self._configured, self._dial = _framed_addresses(config), dial
        self._silent: set[int] = set()
        """The servers that have not answered the last question. The connection to a lost host stays open."""
        self.useless: set[int] = set()
        """The connected servers that were silent or cut off when last asked, by their index in `addresses`."""
        self._moved: dict[int, _Moved] = {}
        with suppress(OSError, msgspec.DecodeError, UnicodeDecodeError):
            self._moved = msgspec.json.decode(memory.read_bytes(), type=dict[int, _Moved])
        self._saved = dict(self._moved)
        self._forget_outdated()
        for server, moved in self._moved.items():
            tell(f"server {server}: using {moved.learned.text} from {memory} instead of {moved.configured.text}")

    @property
    def path(self) -> Path:
        """The configuration file."""
        return self._path

    @property
    def addresses(self) -> dict[int, Address]:
        """Server id → framed address, in the order in which the failover client numbers the servers."""
        return self._configured | {server: moved.learned for server, moved in self._moved.items()}

    async def follow(self, client: FailoverClient) -> None:
        """Keep the addresses of `client` current, until cancelled."""
        asked_s = time.monotonic()
        while True:
            await asyncio.sleep(LOOK_S)
            if config := await asyncio.to_thread(self._watch.read_if_changed):
                self._take_file(_framed_addresses(config), client)
            connected = [server for index, server in enumerate(self._configured) if client.is_connected(index)]
            self.useless = {index for index in self.useless if client.is_connected(index)}
            is_server_missing = self._silent or self.useless or len(connected) < len(self._configured)
            if is_server_missing or time.monotonic() - asked_s >= ASK_S:
                asked_s, self._silent = time.monotonic(), set()
                for server in connected:
                    self._take_report(server, report := await self._ask(server), client)
                    index = list(self._configured).index(server)
                    self.useless.discard(index)
                    if not report:
                        self.useless.add(index)
            if self._moved != self._saved:
                await self._save()

    def _take_file(self, found: dict[int, Address], client: FailoverClient) -> None:
        for index, (server, former) in enumerate(self._configured.items()):
            if (address := found.get(server, former)) != former:
                self._configured[server] = address
                self._tell(f"server {server}: {self._path} now names {address.text}")
                # Keep an open connection: the file may have changed ahead of the move.
                client.move(index, address, hang_up=False)
        self._forget_outdated()

    def _forget_outdated(self) -> None:
        self._moved = {
            server: moved for server, moved in self._moved.items() if moved.configured == self._configured.get(server)
        }

    async def _ask(self, server: int) -> dict[int, Address]:
        try:
            async with asyncio.timeout(ASK_TIMEOUT_S):
                return await list_servers(self.addresses[server], self._dial)
        except OSError, EOFError, ValueError:
            self._silent.add(server)  # not logged: the failover client reports an unreachable server
        return {}

    def _take_report(self, sender: int, report: dict[int, Address], client: FailoverClient) -> None:
        if report.get(sender) != self.addresses[sender]:
            return
        for index, (server, configured) in enumerate(self._configured.items()):
            address = report.get(server)
            if address is None or address.is_wildcard or address == self.addresses[server]:
                continue
            self._moved.pop(server, None)
            if address != configured:
                self._moved[server] = _Moved(configured, address)
            self._tell(f"server {server}: is at {address.text}, according to server {sender}")
            client.move(index, address, hang_up=True)

    async def _save(self) -> None:
        self._saved = dict(self._moved)
        try:
            self._memory.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            await asyncio.to_thread(replace_file, self._memory, msgspec.json.encode(self._saved))
        except OSError as error:
            self._tell(f"{self._memory} cannot be written: {error.strerror}; update {self._path} before a restart")


async def list_servers(address: Address, dial: Dial = dial_plain) -> dict[int, Address]:
    """Ask the server at `address` where the servers of its cell are.

    Raises:
        OSError, EOFError: the connection failed or was closed.
        ValueError: the reply is not a list of valid addresses.
    """
    reader = asyncio.StreamReader()
    with closing(await dial(asyncio.StreamReaderProtocol(reader), address)) as transport:
        transport.write(encode(ListServers()))
        size = int.from_bytes(await reader.readexactly(LENGTH_BYTES))
        if size > LIST_BYTES_MAX:
            raise ValueError(f"a list of {size} bytes exceeds the limit of {LIST_BYTES_MAX} bytes")
        try:
            found = msgspec.msgpack.decode(await reader.readexactly(size), type=ServerList)
        except msgspec.DecodeError as error:
            raise ValueError(str(error)) from error
    return {server: parse_address(address.text) for server, address in found.addresses.items()}


def _framed_addresses(config: Config) -> dict[int, Address]:
    return {server.id: found for server in config.server if (found := framed_address(config, server.id)) is not None}
