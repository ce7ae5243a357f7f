"""The proxy of a cell and its standby over real TLS links, against servers that answer without agreement."""

import asyncio
import os
import socket
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, closing
from pathlib import Path

import msgspec
import pytest

from agreement.pbft.membership import Copied, Pairing, Role, Source
from agreement.pbft.messages import AnyHandover
from replica_manager.byzantine.client_messages import Confirmed, Ordered, Reply, Submit
from replica_manager.byzantine.link_proof import LENGTH, frame_of
from replica_manager.byzantine.signing import Ed25519Signer
from replica_manager.client.paired_client import Access, PairedClient
from replica_manager.client.paired_core import STANDBY
from replica_manager.client.voting_client import client_ports
from replica_manager.config.key_files import HANDOVERS, MEMBERSHIP
from replica_manager.config.signing_files import read_secrets, write_membership
from replica_manager.protocol.requests import Outcome
from replica_manager.proxy.paired_server import PairedProxy
from replica_manager.proxy.postgresql.part import PostgresSettings
from replica_manager.proxy.voting_server import VotingProxySettings
from replica_manager.proxy_startup.standby import lasting_memory, sockets_of
from tests.replica_manager.client.core_driver import promotion, whole
from tests.replica_manager.client.voting_servers import GET, PAGE, FakeCell
from tests.replica_manager.config.examples import SMALLEST
from tests.replica_manager.proxy.refused_start import refusal
from tests.waiting import eventually

pytestmark = pytest.mark.slow


class Cells:
    def __init__(self, directory: Path) -> None:
        for name in "ab":
            (directory / name).mkdir()
        self.primary, self.standby = primary, standby = FakeCell(directory / "a"), FakeCell(directory / "b")
        pairing = Pairing(Role.STANDBY, Source(primary.first.cell_id, Copied(0), bytes(32)))
        standby.first = standby.membership = standby.first.with_pairing(pairing)
        for name in (MEMBERSHIP, HANDOVERS):
            (standby.keys / name).unlink(missing_ok=True)
        write_membership(standby.keys, standby.first)
        self.accesses = Access(primary.config, "proxy"), Access(standby.config, "proxy")
        self.http, self.sql = (socket.create_server(("127.0.0.1", 0)) for _ in range(2))
        self.lines: list[str] = []

    def promotion(self, cut: int) -> bytes:
        secrets = [one for name in ("s0", "s1", "s2", "operator") for one in read_secrets(self.standby.keys, name)]
        return frame_of(promotion(self.standby.first, cut, Ed25519Signer(secrets)))

    async def get(self) -> bytes:
        reader, writer = await asyncio.open_connection(*self.http.getsockname())
        with closing(writer):
            writer.write(GET.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n"))
            return await reader.read()

    def run_proxy(self, scenario: Callable[[], Awaitable[None]]) -> None:
        async def main() -> None:
            async with AsyncExitStack() as stack:
                for server, address in client_ports(self.primary.config).items():
                    await stack.enter_async_context(self.primary._listening(server, address))
                sockets = stack.enter_context(sockets_of(self.standby.config, is_leaving=True))
                accesses = self.accesses[0], self.accesses[1]._replace(new_socket=sockets)
                settings = VotingProxySettings(self.primary.config, postgres=PostgresSettings(self.sql, b"k" * 32, 10))
                self.proxy = PairedProxy(settings, accesses, self.lines.append)
                serving = asyncio.create_task(self.proxy.serve(self.http))
                await eventually(lambda: sum(line.endswith("connected") for line in self.lines) == 8)
                await scenario()
                self.proxy.stop()
                await serving
                await eventually(lambda: all(writer.is_closing() for writer in self.primary.writers.values()))

        self.standby.run(main)


@pytest.fixture
def cells(tmp_path: Path) -> Iterator[Cells]:
    made = Cells(tmp_path)
    with made.http, made.sql:
        yield made


def send_from_all(cell: FakeCell, frames: bytes) -> None:
    for writer in cell.writers.values():
        writer.write(frames)


def test_the_proxy_holds_replies_and_moves_to_the_promoted_standby(cells: Cells) -> None:
    primary, standby = cells.primary, cells.standby
    handover = primary.hand_over(primary.first.successor(pairing=Pairing(awaits=standby.first.cell_id)))
    primary.greet = lambda server, binding: frame_of(handover) + primary.proof(server, binding)
    primary.answering = set()

    def requests() -> list[bytes]:
        return list({one.request.digest: None for _, one in primary.received if isinstance(one, Submit)})

    async def held(position: int) -> asyncio.Task[bytes]:
        task = asyncio.create_task(cells.get())
        await eventually(lambda: len(requests()) == position)
        last = requests()[-1]
        send_from_all(primary, frame_of(Ordered(last, position)) + frame_of(Reply(0, last, 0, (whole(PAGE),))))
        await eventually(lambda: cells.proxy._pair.core.held_count == position)
        return task

    async def scenario() -> None:
        confirmed, copied, erased = await held(1), await held(2), await held(3)
        send_from_all(standby, frame_of(Confirmed(primary.first.cell_id, Copied(1))))
        assert (await confirmed, copied.done()) == (PAGE, False)
        send_from_all(standby, cells.promotion(2))
        assert (await copied, (await erased)[:12], await cells.get()) == (PAGE, b"HTTP/1.1 503", PAGE)

    cells.run_proxy(scenario)


def test_a_promotion_that_may_lose_writes_ends_the_connections_of_postgresql(cells: Cells) -> None:
    async def scenario() -> None:
        assert await cells.get() == PAGE
        _, writer = await asyncio.open_connection(*cells.sql.getsockname())
        with closing(writer):
            listener = cells.proxy._parts[-1]
            await eventually(lambda: listener.connection_count)
            send_from_all(cells.standby, cells.promotion(0))
            await eventually(lambda: not listener.connection_count)
        assert "it may lack writes" in "".join(cells.lines)
        assert "refused" not in "".join(cells.lines)

    cells.run_proxy(scenario)


def test_a_client_that_starts_after_the_promotion_needs_no_primary_and_remembers(cells: Cells, tmp_path: Path) -> None:
    cells.standby.greet = lambda server, binding: cells.standby.proof(server, binding) + cells.promotion(7)

    async def scenario() -> None:
        async with PairedClient(*cells.accesses, memory=tmp_path) as client:
            assert await client.request(GET) == (Outcome.ANSWERED, PAGE)

    cells.standby.run(scenario)
    core = PairedClient(cells.accesses[1], cells.accesses[0], memory=tmp_path).core
    assert (core.serving, core.cut) == (STANDBY, 7)


@pytest.mark.netns
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")  # with a thread of pytest-xdist
def test_a_gateway_remembers_the_promotion_although_it_has_given_up_root(cells: Cells, tmp_path: Path) -> None:
    handover = msgspec.msgpack.decode(cells.promotion(7)[LENGTH.size :], type=AnyHandover)
    with lasting_memory(tmp_path / "state") as memory:
        pair = PairedClient(*cells.accesses, memory=memory)
        pair.core.receive(STANDBY, 0, handover, 0)
        if (child := os.fork()) == 0:
            try:
                os.setuid(65534)
                pair.clients[STANDBY].perform([handover])
            finally:
                os._exit(0)
        os.waitpid(child, 0)
    with lasting_memory(tmp_path / "state") as memory:
        assert PairedClient(*cells.accesses, memory=memory).core.cut == 7


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("--standby-client proxy", "--standby-client needs --standby"),
        ("--standby {}/b --standby-client ../operator", "cannot be a client"),
        ("--standby {}/b/cell.toml", "the client proxy-remote has no signing key"),
        ("--standby {}/a/cell.toml --standby-client proxy", "is no standby of cell"),
        ("--standby {}/default.toml", "both cells need pbft or rebft"),
        ("--standby {}/absent", "absent"),
    ],
)
def test_the_proxy_command_explains_a_wrong_standby(cells: Cells, tmp_path: Path, options: str, words: str) -> None:
    (tmp_path / "default.toml").write_text(SMALLEST)
    config = cells.primary.config
    listen = ("--listen", client_ports(config)[0].text)
    said, code = refusal(tmp_path / "a", config.path.read_text(), *listen, *options.format(tmp_path).split())
    assert (code != 0, words in said) == (True, True), said
