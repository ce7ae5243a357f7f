"""Opens the ports for servers and for clients, and dials the servers with lower ids at the addresses in the file."""

import asyncio
import contextlib
import random
import ssl
from collections.abc import Callable
from functools import partial

from agreement.identifiers import MemberId
from agreement.pbft.membership import client_name_of
from replica_manager.byzantine.link_proof import CLIENT_PROTOCOLS, PEER_PROTOCOL
from replica_manager.config.byzantine_rules import client_port
from replica_manager.config.loader import FileWatch
from replica_manager.config.member_addresses import private_addresses
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.protocol.addresses import Address
from replica_manager.server.byzantine.links import Link, Links
from replica_manager.server.lifecycle import Lifecycle
from replica_manager.server.own_name import listening_address
from replica_manager.server.peers.errors import TransportError
from replica_manager.server.peers.send_queue import Backoff
from replica_manager.server.peers.tls import PeerTls, peer_credentials
from replica_manager.system.event_loop import close_server
from replica_manager.system.tcp import port_failure

DIAL_TIMEOUT_S = 3.0

LOOK_S = 1.0
"""The interval at which the file is checked for added and moved servers. No server's word on an address is believed."""


class Ports:
    """The listening sockets and the dialers of one server."""

    def __init__(
        self,
        config: Config,
        own: int,
        links: Links,
        lifecycle: Lifecycle,
        record: Callable[..., None],
        is_finished: Callable[[], bool] = bool,
    ) -> None:
        """Load the TLS keys. While `is_finished`, clients get no links, so that proxies fail their health checks.

        Raises:
            TransportError: they are missing or damaged.
        """
        self._config, self._own, self._links, self._lifecycle, self._record = config, own, links, lifecycle, record
        credentials = peer_credentials(CellPaths.of(config).keys, config.cell.name, MemberId.server(own))
        self._tls = PeerTls(credentials, says_hello=False)
        self._is_finished, self._refuses_clients = is_finished, False
        self._watch = FileWatch(config)
        self._addresses: dict[str, Address] = {}
        """Where to dial, by name. A server that has left the file stays: it may still lack the last handover."""

    async def open(self, stack: contextlib.AsyncExitStack) -> None:
        """Listen and dial, until `stack` is closed.

        Raises:
            TransportError: a port cannot be opened.
        """
        stack.callback(self._links.close)
        private = private_addresses(self._config)[MemberId.server(self._own)]
        for address, is_of_client in ((private, False), (client_port(self._config, self._own), True)):
            bound = listening_address(self._config, MemberId.server(self._own), address)
            try:
                server = await asyncio.get_running_loop().create_server(partial(self._accept, is_of_client), *bound)
            except OSError as error:
                kind = "client" if is_of_client else "peer"
                raise TransportError(*port_failure(f"{kind} port {address.text}", error)) from error
            stack.push_async_callback(close_server, server)
        self._learn(self._config)
        self._lifecycle.repeat(LOOK_S, self._look)

    def _context(self, *, is_dialer: bool) -> ssl.SSLContext:
        context = self._tls.context(is_dialer=is_dialer)
        context.set_alpn_protocols([PEER_PROTOCOL] if is_dialer else [*CLIENT_PROTOCOLS, PEER_PROTOCOL])
        return context

    def _accept(self, is_of_client: bool) -> asyncio.BaseProtocol:
        if is_of_client and self._refuses_clients:
            return _Refusal()
        try:
            context = self._context(is_dialer=False)
        except TransportError as error:
            self._record("peer_refused", reason="own-keys", detail=str(error))
            return _Refusal()
        return Link(self._links, context, self._links.on_frame, is_of_client=is_of_client)

    async def _look(self) -> None:
        if config := await asyncio.to_thread(self._watch.read_if_changed):
            self._learn(config)
        self._links.close_silent()
        self._refuses_clients = self._is_finished()
        for link in list(self._links.connections):
            if self._refuses_clients and link.is_of_client and link.is_open and not link.unsent_bytes:
                link.end()
            # A replaced host may still answer at the former address, with a key that no longer fits.
            if link.dialed is not None and not link.name and link.dialed[1] != self._addresses[link.dialed[0]]:
                link.end()

    def _learn(self, config: Config) -> None:
        for member, address in private_addresses(config).items():
            name = client_name_of(member.number)
            if member.is_server and member.number < self._own:
                if name not in self._addresses:
                    self._lifecycle.spawn(self._dial(name))
                elif address != self._addresses[name]:
                    self._record("peer_moved", member=name, address=address.text)
                self._addresses[name] = address

    async def _dial(self, name: str) -> None:
        backoff, is_reported = Backoff(random.Random()), False
        while True:
            try:
                if not self._links.is_paused(name):
                    link = await self._connect(name, self._addresses[name])
                    await asyncio.shield(link.closed)
                    if link.proof is not None:
                        backoff.reset()
                        is_reported = False
            except (OSError, TransportError) as error:
                if not is_reported:
                    self._record("peer_unreachable", member=name, detail=str(error) or "no answer")
                is_reported = True
            await asyncio.sleep(backoff.pause_s())

    async def _connect(self, name: str, address: Address) -> Link:
        context, links = self._context(is_dialer=True), self._links
        factory = partial(Link, links, context, links.on_frame, is_of_client=False, dialed=(name, address))
        async with asyncio.timeout(DIAL_TIMEOUT_S):
            return (await asyncio.get_running_loop().create_connection(factory, *address))[1]


class _Refusal(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()
