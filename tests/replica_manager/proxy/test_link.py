"""A proxy's link to a server's framed port, with real keys and sockets. The service behind the port is a fake."""

import asyncio
import datetime
import ssl
from collections.abc import Awaitable, Callable
from ipaddress import ip_address
from pathlib import Path

import pytest
from msgspec.structs import replace

from agreement.identifiers import MemberId
from exec_wrapper.protocol.operator_requests import PREFIX
from replica_manager.admin.pki import keys, operators
from replica_manager.admin.pki.errors import KeysError
from replica_manager.admin.pki.proxies import ensure_proxy_key, list_proxies, proxy_name, revoke_proxy_key
from replica_manager.client.failover_client import Dial, FailoverClient
from replica_manager.config.loader import load
from replica_manager.config.schema import FrontSection
from replica_manager.intake.framed_listener import FramedListener
from replica_manager.intake.link_admission import HANDSHAKE_MS_MAX, PLAIN_TEXT, STRANGERS_MAX
from replica_manager.protocol.addresses import Address
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.protocol.identifiers import ClientId
from replica_manager.protocol.large_values import LARGE_BYTES, MemoryBuffer
from replica_manager.protocol.requests import Outcome
from replica_manager.proxy.link import LinkKey, dial_plain
from replica_manager.proxy.server_finder import list_servers
from replica_manager.server.listeners import ServerListeners
from replica_manager.server.peers.proxy_judge import CellProxies
from replica_manager.server.peers.tls import peer_credentials
from replica_manager.system import event_loop
from tests.replica_manager.intake.served_port import ServicePort
from tests.waiting import eventually

CELL = "shop"
SERVER, WITNESS = MemberId.server(0), MemberId.witness(0)
FILE = f"""[cell]
name = "{CELL}"
network = "loopback"
[service]
image = "key-value"
listen = "http"
[http]
forwarded_headers = true
[limits]
request_bytes_max = {4 * LARGE_BYTES}
"""
REQUEST = b"GET / HTTP/1.1\r\nHost: x\r\nX-Forwarded-For: 192.0.2.9\r\n\r\n"
ADDRESSES = {0: Address("192.0.2.1", 7701)}


def create_keys(directory: Path) -> Path:
    keys.init(directory, CELL)
    operators.init_operators(directory, CELL, "admin")
    for member in (SERVER, WITNESS):
        keys.issue(directory, CELL, member)
    return directory


class Port:
    """The framed port of one server."""

    listener: FramedListener
    address: Address

    def __init__(self, directory: Path) -> None:
        self.keys, self.service, self.rejected = create_keys(directory / "keys"), ServicePort(), list[str]()
        self.dial = self.dial_with(ensure_proxy_key(self.keys, CELL, "web"))
        self.last_request = (0, 0)
        (directory / "spare.toml").write_text(FILE)
        self._config = load(directory / "spare.toml")

    def dial_with(self, file: Path) -> Dial:
        return LinkKey(file, CELL).dial

    def run(self, scenario: Callable[[], Awaitable[None]], *, has_front: bool = True, own: MemberId = SERVER) -> None:
        config = replace(self._config, front=FrontSection(domains=["shop.test"] * has_front))
        judge = CellProxies(CELL, peer_credentials(self.keys, CELL, own))

        def record(_kind: str, reason: str = "", address: str = "") -> None:
            self.rejected.append(reason or address)

        async def main() -> None:
            uncaught: list[object] = []
            asyncio.get_running_loop().set_exception_handler(lambda _, context: uncaught.append(context))
            listeners = ServerListeners(
                config, MemoryBuffer, record, lambda: ADDRESSES, judge, lambda _: self.last_request, lambda _: False
            )
            self.listener = listeners.framed(self.service, 1000)
            server = await asyncio.get_running_loop().create_server(self.listener.connection, "127.0.0.1", 0)
            self.address = Address(*server.sockets[0].getsockname())
            try:
                async with asyncio.timeout(30):
                    await scenario()
            finally:
                server.close()
                self.listener.close()
            assert not uncaught

        event_loop.run(main())

    async def outcomes(self, dial: Dial, *payloads: bytes) -> list[Outcome]:
        async with FailoverClient([self.address], dial=dial) as client:
            session = await client.open_session()
            return [(await session.request(payload))[0] for payload in payloads]

    async def refusal(self, dial: Dial) -> str:
        with pytest.raises(ConnectionError) as raised:
            await dial(asyncio.Protocol(), self.address)
        return str(raised.value)


@pytest.fixture
def port(tmp_path: Path) -> Port:
    return Port(tmp_path)


@pytest.mark.parametrize("has_front", [True, False])
def test_the_requests_of_a_proxy_with_a_key_are_not_parsed(port: Port, has_front: bool) -> None:
    payloads = [REQUEST, b"no HTTP", bytes(range(256)) * (LARGE_BYTES // 100)]

    async def scenario() -> None:
        assert await port.outcomes(port.dial, *payloads) == [Outcome.ANSWERED] * 3
        assert await port.outcomes(port.dial, PREFIX + b"command x\r\n{}") == [Outcome.MALFORMED]
        assert await list_servers(port.address, port.dial) == ADDRESSES

    port.run(scenario, has_front=has_front)
    assert [bytes(one.payload) for one in port.service.submissions] == payloads


def test_without_a_front_plain_clients_are_served_and_checked(port: Port) -> None:
    async def scenario() -> None:
        assert await port.outcomes(dial_plain, REQUEST, b"no HTTP") == [Outcome.ANSWERED, Outcome.MALFORMED]

    port.run(scenario, has_front=False)


def test_an_untrusted_proxy_is_logged_once(port: Port) -> None:
    async def scenario() -> None:
        for last in (1, 1, 2, 1):
            port.listener.port_for(ip_address(f"192.0.2.{last}"))

    port.run(scenario, has_front=False)
    assert port.rejected == ["192.0.2.1", "192.0.2.2"]


def test_with_a_front_plain_text_is_refused(port: Port) -> None:
    async def scenario() -> None:
        with pytest.raises((EOFError, ConnectionError)):
            await list_servers(port.address)

    port.run(scenario)
    assert port.rejected == [f"127.0.0.1: {PLAIN_TEXT}"]


def test_a_proxy_with_a_key_never_falls_back_to_plain_text(port: Port) -> None:
    async def scenario() -> None:
        port.listener.links = None  # as in release 0.2.0
        assert "too old" in await port.refusal(port.dial)

    port.run(scenario, has_front=False)


def test_only_a_valid_certificate_of_a_proxy_is_admitted(port: Port, tmp_path: Path) -> None:
    authority = (port.keys / "authority.crt").read_text()
    member, foreign = tmp_path / "member.pem", ensure_proxy_key(create_keys(tmp_path / "other"), CELL, "web")
    member.write_text((port.keys / "server-0.crt").read_text() + (port.keys / "server-0.key").read_text() + authority)
    trusting = tmp_path / "trusting.pem"
    trusting.write_text(foreign.read_text().replace((tmp_path / "other" / "authority.crt").read_text(), authority))
    expired = ensure_proxy_key(port.keys, CELL, "old", keys.utc_now() - datetime.timedelta(days=3651))

    async def scenario() -> None:
        assert "spare://shop/server-0 is not a proxy" in await port.refusal(port.dial_with(member))
        assert "its certificate is not accepted" in await port.refusal(port.dial_with(foreign))
        for file in (trusting, expired, port.keys / "operator.pem"):
            assert "does not accept the certificate" in await port.refusal(port.dial_with(file))

    port.run(scenario)
    assert "127.0.0.1: TLS failed: certificate has expired" in port.rejected


def test_a_proxy_accepts_only_a_server(port: Port) -> None:
    async def scenario() -> None:
        assert "names spare://shop/witness-0, not a server" in await port.refusal(port.dial)

    port.run(scenario, own=WITNESS)


def test_a_proxy_cannot_pose_as_a_server(port: Port) -> None:
    async def scenario() -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(port.keys / "proxies" / "web.pem")
        server = await asyncio.get_running_loop().create_server(asyncio.Protocol, "127.0.0.1", 0, ssl=context)
        port.address = Address(*server.sockets[0].getsockname())
        assert "purpose" in await port.refusal(port.dial)
        server.close()

    port.run(scenario)


def test_a_revocation_closes_open_links_and_refuses_new_ones(port: Port) -> None:
    async def scenario() -> None:
        link = await port.dial(asyncio.Protocol(), port.address)
        port.listener.sweep()
        assert not port.rejected
        revoke_proxy_key(port.keys, CELL, "web")
        port.listener.sweep()
        await eventually(link.is_closing)
        assert "this key of spare://shop/proxy/web is revoked" in await port.refusal(port.dial)
        renewed = port.dial_with(ensure_proxy_key(port.keys, CELL, "web"))
        assert await port.outcomes(renewed, REQUEST) == [Outcome.ANSWERED]

    port.run(scenario)


def test_idle_connections_cannot_lock_a_proxy_out(port: Port) -> None:
    async def scenario() -> None:
        link = await port.dial(asyncio.Protocol(), port.address)
        idle = [await dial_plain(asyncio.Protocol(), port.address) for _ in range(STRANGERS_MAX + 5)]
        await eventually(lambda: sum(one.is_closing() for one in idle) == 5)
        assert await port.outcomes(port.dial, REQUEST) == [Outcome.ANSWERED]
        later_ms = port.listener.now_ms() + HANDSHAKE_MS_MAX + 1
        port.listener.now_ms = lambda: later_ms
        port.listener.sweep()
        await eventually(lambda: all(one.is_closing() for one in idle))
        assert not link.is_closing()
        link.abort()

    port.run(scenario)


@pytest.mark.parametrize("has_key", [True, False])
def test_a_client_that_asks_learns_the_sequence_numbers_of_ordered_requests(port: Port, has_key: bool) -> None:
    ordered: list[tuple[bytes, int]] = []

    async def scenario() -> None:
        dial = port.dial if has_key else dial_plain
        port.last_request = (1, 70)
        assert await port.outcomes(dial, REQUEST) == [Outcome.ANSWERED]  # it would take `Ordered` for garbage
        async with FailoverClient([port.address], dial=dial, on_ordered=lambda *one: ordered.append(one)) as client:
            session = await client.open_session()
            for _ in range(2):  # the second one stands for an unordered read
                assert (await session.request(REQUEST))[0] is Outcome.ANSWERED

    port.run(scenario, has_front=False)
    assert ordered == [(REQUEST, 70)]
    assert ClientId(b"sequences") not in [one.client for one in port.service.submissions]


def test_a_renewal_keeps_the_key(tmp_path: Path) -> None:
    create_keys(tmp_path)
    name = proxy_name("2001:DB8::1")
    content = ensure_proxy_key(tmp_path, CELL, name).read_bytes()
    (first,) = list_proxies(tmp_path)
    assert ensure_proxy_key(tmp_path, CELL, name).read_bytes() == content
    ensure_proxy_key(tmp_path, CELL, name, keys.utc_now() + datetime.timedelta(days=3000))
    (second,) = list_proxies(tmp_path)
    assert (second.name, second.key_id, second.expires > first.expires) == ("front-2001-db8--1", first.key_id, True)
    with pytest.raises(KeysError, match="not a valid name"):
        ensure_proxy_key(tmp_path, CELL, "../authority")


def test_an_unusable_key_file_is_named(port: Port) -> None:
    for name, reason in (("missing.pem", "No such file"), ("authority.crt", "not the key file of a proxy")):
        with pytest.raises(ProcessError, match=f"{name} cannot be used: .*{reason}"):
            LinkKey(port.keys / name, CELL)
