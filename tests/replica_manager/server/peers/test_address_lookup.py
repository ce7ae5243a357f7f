"""Members find one that has moved, whichever end dials."""

import asyncio
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec
import pytest

from agreement.identifiers import MemberId
from replica_manager.admin.pki import keys
from replica_manager.config.loader import load
from replica_manager.config.member_addresses import private_addresses
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.protocol.addresses import Address
from replica_manager.server.peers import transport
from replica_manager.server.peers.address_lookup import LEARNED_FILE, AddressLookup
from replica_manager.server.peers.errors import LinkRefused, RefusalReason
from replica_manager.server.peers.hello import DEFAULT_HELLO, Announcement, Hello, read_announcement
from replica_manager.server.peers.interface import PeerMoved, PeerRefused, ProcessorsDiffer
from tests.replica_manager.server.peers.peers import S0, S1, W0, Recorder, make_transport
from tests.waiting import eventually

pytestmark = pytest.mark.slow

CELL = """\
cell = {{name = "shop", f = 1, kind = "one-machine", network = "loopback", state_dir = "state"}}
hypervisor = {{driver = "subprocess", isolation = "none"}}
service = {{command = ["true", "{{channel}}"], listen = "framed"}}
server = [{{id = 0, private_address = "127.0.0.1:{0}"}}, {{id = 1, private_address = "127.0.0.1:{1}"}}]
witness = [{{id = 0, private_address = "127.0.0.1:{2}"}}]
"""


class Host:
    """One member with a file, keys and a state directory of its own."""

    def __init__(self, member: MemberId, directory: Path, text: str) -> None:
        self.member, self.directory, self.file = member, directory, directory / "cell.toml"
        self.file.write_text(text)
        self.seen = Recorder()

    def lookup(self, *, is_born: bool = False) -> AddressLookup:
        return AddressLookup(load(self.file), self.member, self.directory, is_born=is_born)

    async def start(self, hello: Hello = DEFAULT_HELLO) -> None:
        self.seen = Recorder()
        members = dict[MemberId, tuple[str, int]](private_addresses(load(self.file)))
        self.links = make_transport(self.member, members, self.directory, self.seen, hello=hello, lookup=self.lookup())
        await self.links.open()

    def refusals(self) -> set[RefusalReason]:
        return {one.reason for one in self.seen.events if isinstance(one, PeerRefused)}


class Site:
    """The operator's file and certificate authority. Each new host gets a copy, and a new certificate."""

    def __init__(self, directory: Path) -> None:
        self._directory, self._hosts = directory, list[Host]()
        self.ports = {member: free_port() for member in (S0, S1, W0)}
        keys.init(directory / "keys", "shop")

    @property
    def text(self) -> str:
        return CELL.format(*self.ports.values())

    def host(self, member: MemberId, *, is_moved: bool = False) -> Host:
        if is_moved:
            self.ports[member] = free_port()
        keys.issue(self._directory / "keys", "shop", member, always=True)
        directory = shutil.copytree(self._directory / "keys", self._directory / f"host{len(self._hosts)}")
        self._hosts.append(Host(member, directory, self.text))
        return self._hosts[-1]

    def run(self, scenario: Callable[[], Awaitable[None]]) -> None:
        async def run() -> None:
            try:
                await scenario()
            finally:
                for host in self._hosts:
                    if hasattr(host, "links"):
                        await host.links.close()

        asyncio.run(run())


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    monkeypatch.setattr(transport, "ANNOUNCE_INTERVAL_S", 0.02)
    return Site(tmp_path)


async def linked(one: Host, other: Host) -> None:
    await eventually(lambda: one.links.is_up(other.member) and other.links.is_up(one.member))


@pytest.mark.parametrize(("stays", "moves"), [(W0, S0), (S0, W0)], ids=["the dialed end moves", "the dialer moves"])
def test_a_member_with_a_stale_file_learns_and_remembers_a_new_address(
    site: Site, stays: MemberId, moves: MemberId
) -> None:
    stale, old = site.host(stays), site.host(moves)
    new = site.host(moves, is_moved=True)

    async def scenario() -> None:
        await stale.start()
        await old.start()
        await linked(stale, old)
        await old.links.close()
        await new.start()
        await linked(stale, new)
        assert stale.seen.log == [("up", moves), ("down", moves), ("up", moves)]
        assert PeerMoved(moves, f"127.0.0.1:{site.ports[moves]}") in stale.seen.events

    site.run(scenario)
    assert asyncio.run(stale.lookup().addresses_of(moves))[0].port == site.ports[moves]


@pytest.mark.parametrize(("flags", "features"), [("aes fma sha_ni", []), ("avx512f fma", ["aes, avx512f"])])
def test_servers_report_where_their_processors_differ(
    site: Site, monkeypatch: pytest.MonkeyPatch, flags: str, features: list[str]
) -> None:
    first, second, witness = hosts = [site.host(member) for member in (S0, S1, W0)]

    async def scenario() -> None:
        for host, own in zip(hosts, ("aes fma", flags, "avx"), strict=True):
            (cpu_info := host.directory / "cpuinfo").write_text(f"flags : {own}")
            monkeypatch.setattr("replica_manager.server.peers.address_lookup.CPU_INFO", cpu_info)
            await host.start()
        for one, other in ((first, second), (first, witness), (second, witness)):
            await linked(one, other)

    site.run(scenario)
    reported = [[one.features for one in host.seen.events if isinstance(one, ProcessorsDiffer)] for host in hosts]
    assert reported == [features, features, []]


def test_an_announcement_of_a_former_host_does_not_displace_a_working_link(site: Site) -> None:
    old = site.host(S0)
    new, witness = site.host(S0, is_moved=True), site.host(W0)

    async def scenario() -> None:
        await new.start()
        await witness.start()
        await linked(new, witness)
        await old.start()
        await eventually((old.directory / LEARNED_FILE).exists)
        assert (witness.seen.log, old.seen.log) == ([("up", S0)], [])

    site.run(scenario)
    assert {one.port for one in asyncio.run(witness.lookup().addresses_of(S0))} == {site.ports[S0]}


def test_a_member_that_was_down_during_two_replacements_finds_both(site: Site) -> None:
    witness = site.host(W0)
    first, second = site.host(S0, is_moved=True), site.host(S1, is_moved=True)

    async def scenario() -> None:
        for host in (first, second, witness):
            await host.start()
        for one, other in ((first, second), (witness, first), (witness, second)):
            await linked(one, other)
        assert first.refusals() == second.refusals() == witness.refusals() == set()

    site.run(scenario)


def at(port: int) -> Announcement:
    return Announcement(Address("127.0.0.1", port), Address("127.0.0.1", port % 1000 + 1000))


def test_proxies_are_told_only_of_linked_servers(site: Site) -> None:
    lookup = site.host(S0).lookup()

    async def scenario() -> None:
        assert [lookup.learn(S1, at(port)) for port in (site.ports[S1], 1, 1)] == [False, True, False]

    site.run(scenario)
    assert lookup.framed_addresses(lambda _: True)[1].port == 1001
    assert lookup.framed_addresses(lambda _: False).keys() == {0}


def test_a_new_cell_and_a_damaged_file_leave_only_the_configured_address(site: Site) -> None:
    host = site.host(S0)

    async def learn() -> None:
        host.lookup().learn(S1, at(1))

    def ports(*, is_born: bool) -> list[int]:
        return [one.port for one in asyncio.run(host.lookup(is_born=is_born).addresses_of(S1))]

    site.run(learn)
    assert (ports(is_born=False), ports(is_born=True)) == ([1, site.ports[S1]], [site.ports[S1]])
    (host.directory / LEARNED_FILE).write_bytes(b'{"s1": \xff')
    assert ports(is_born=False) == [site.ports[S1]]


def test_only_a_valid_file_of_the_same_cell_moves_a_member(site: Site) -> None:
    host, old = site.host(S0), site.ports[S1]
    lookup, moved = host.lookup(), site.text.replace(str(old), "1025")
    for text, port in ((moved + "[", old), (moved.replace("shop", "other"), old), (moved, 1025)):
        host.file.write_text(text)
        assert asyncio.run(lookup.addresses_of(S1)) == [("127.0.0.1", port)]
    host.file.unlink()
    assert asyncio.run(lookup.addresses_of(S1)) == [("127.0.0.1", 1025)]


@pytest.mark.parametrize("content", [[], [["h", 0], None], [["a\nb", 1], None], [["h", 1], ["h", 1 << 16]], "text"])
def test_an_invalid_announcement_ends_the_link(content: object) -> None:
    with pytest.raises(LinkRefused, match="announcement"):
        read_announcement(msgspec.msgpack.encode(content))
