"""The voting client and its proxy over real TLS links, against servers that answer without agreement."""

import asyncio
import socket
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from agreement.pbft.membership import Client, Server
from replica_manager.byzantine.link_proof import LENGTH, LinkProof, frame_of
from replica_manager.byzantine.signing import public_key_of
from replica_manager.cli.exit_codes import ExitCode
from replica_manager.client.errors import ClientClosed
from replica_manager.client.failover_client import FailoverClient
from replica_manager.client.voting_client import client_ports
from replica_manager.config.signing_files import SigningFileError, write_secret
from replica_manager.protocol.addresses import Address
from replica_manager.protocol.requests import Outcome
from replica_manager.proxy.voting_server import VotingProxy, VotingProxySettings
from tests.replica_manager.client.voting_servers import GET, PAGE, FakeCell
from tests.replica_manager.config.examples import SMALLEST
from tests.replica_manager.proxy.refused_start import refusal
from tests.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def cell(tmp_path: Path) -> FakeCell:
    return FakeCell(tmp_path)


@pytest.mark.parametrize("lie", ["replayed proof", "other name", "garbage", "huge frame", "many proofs"])
def test_a_server_that_misbehaves_on_its_link_is_not_counted(cell: FakeCell, lie: str) -> None:
    def greet(server: int, binding: bytes) -> bytes:
        lies = {
            "replayed proof": cell.proof(3, b"another session"),
            "other name": cell.proof(2, binding),
            "garbage": LENGTH.pack(2) + b"\xc1\xc1",
            "huge frame": LENGTH.pack(2**31),
            "many proofs": 3 * frame_of(LinkProof("s3", 0, bytes(32), b"")),
        }
        return lies[lie] if server == 3 else cell.proof(server, binding)

    async def scenario() -> None:
        async with cell.client() as client:
            assert await client.request(GET) == (Outcome.ANSWERED, PAGE)
            await eventually(lambda: cell.noted("misbehaved") and len(client.core.connected) == 3)

    cell.greet = greet
    cell.run(scenario)
    assert (cell.noted("misbehaved"), cell.noted("connected")) == ({3}, {0, 1, 2})


def test_a_handover_is_remembered_and_passed_on_and_its_replaced_key_is_not_heard(
    cell: FakeCell, tmp_path: Path
) -> None:
    handover = cell.hand_over(cell.first.successor(servers=(*cell.first.servers[:3], Server(3, bytes(32)))))

    async def scenario() -> None:
        async with cell.client(tmp_path) as client:
            await eventually(lambda: len(client.core.connected) == 4)
            cell.writers[0].write(frame_of(handover))
            await eventually(lambda: (1, handover) in cell.received)
            assert client.core.connected == {0, 1, 2}
        async with cell.client(tmp_path) as client:
            assert client.membership.epoch == 1
            assert await client.request(GET) == (Outcome.ANSWERED, PAGE)

    cell.run(scenario)
    (file,) = tmp_path.glob("handovers-*")
    file.write_bytes(msgspec.msgpack.encode([replace(handover, certificate=replace(handover.certificate, slot=2))]))
    with pytest.raises(SigningFileError, match="not certified"):
        cell.client(tmp_path)


def test_a_key_that_is_copied_after_its_handover_is_used_without_a_restart(cell: FakeCell) -> None:
    secret = bytes(range(32))
    key = public_key_of(secret)
    handover = cell.hand_over(cell.first.successor(clients=(Client("proxy", key),)))

    def proved() -> set[int]:
        return {to for to, one in cell.received if isinstance(one, LinkProof) and one.key == key and one.signature}

    async def scenario() -> None:
        async with cell.client() as client:
            await eventually(lambda: len(client.core.connected) == 4)
            cell.writers[0].write(frame_of(handover))
            await eventually(lambda: client.membership.epoch)
            write_secret(cell.keys, "proxy", key, secret)
            client.look_for_key()
            await eventually(lambda: len(proved()) == len(client.core.connected) == 4)
            assert await client.request(GET) == (Outcome.ANSWERED, PAGE)

    cell.run(scenario)


def test_a_closed_link_is_opened_again_and_closing_the_client_ends_its_requests(cell: FakeCell) -> None:
    async def scenario() -> None:
        async with cell.client() as client:
            await eventually(lambda: len(client.core.connected) == 4)
            cell.answering = {0, 1}
            cell.writers[1].transport.abort()
            assert await client.request(GET) == (Outcome.ANSWERED, PAGE)
            cell.answering = {0}
            unanswered = asyncio.create_task(client.request(GET))
            await eventually(lambda: client.core.open_count)
        with pytest.raises(ClientClosed):
            await unanswered

    cell.run(scenario)
    assert cell.noted("lost") == {1}


def test_the_proxy_serves_http_clients_and_framed_clients(cell: FakeCell) -> None:
    lines: list[str] = []

    async def scenario() -> None:
        http, framed = (socket.create_server(("127.0.0.1", 0)) for _ in range(2))
        proxy = VotingProxy(VotingProxySettings(cell.config), lines.append)
        serving = asyncio.create_task(proxy.serve(http, framed))
        reader, writer = await asyncio.open_connection(*http.getsockname())
        with closing(writer):
            writer.write(GET)
            assert await reader.read() == PAGE
        async with FailoverClient([Address(*framed.getsockname())]) as client:
            session = await client.open_session()
            assert await session.request(GET) == (Outcome.ANSWERED, PAGE)
            assert await session.request(GET + GET) == (Outcome.MALFORMED, b"")
        proxy.stop()
        await serving

    cell.run(scenario)
    assert lines[-1].startswith("stopped: 2 requests answered")


def test_the_proxy_loads_nothing_that_believes_a_single_server() -> None:
    program = "import sys, replica_manager.cli.proxy, replica_manager.proxy_startup.voting; print(*sys.modules)"
    modules = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.split()
    assert "replica_manager.client.voting_core" in modules
    assert not [name for name in modules if "failover" in name or "paxos" in name]


@pytest.mark.parametrize(
    ("is_byzantine", "options", "code", "words"),
    [
        (True, ("--client", "../operator"), ExitCode.USAGE, "the file lists proxy"),
        (True, ("--client", "other"), ExitCode.ERROR, "the client other has no signing key"),
        (False, ("--client", "proxy"), ExitCode.USAGE, 'do not apply to mode = "spare"'),
    ],
)
def test_the_proxy_command_explains_a_wrong_client(
    cell: FakeCell, tmp_path: Path, is_byzantine: bool, options: tuple[str, ...], code: int, words: str
) -> None:
    text = cell.config.path.read_text() if is_byzantine else SMALLEST
    said, found = refusal(tmp_path, text, "--listen", client_ports(cell.config)[0].text, *options)
    assert (found, words in said) == (code, True), said


def test_a_memory_that_cannot_be_reached_does_not_count_as_empty(cell: FakeCell, tmp_path: Path) -> None:
    (tmp_path / "loop").symlink_to("loop")

    async def scenario() -> None:
        cell.client(tmp_path / "missing")
        with pytest.raises(SigningFileError, match="cannot be used"):
            cell.client(tmp_path / "loop")

    asyncio.run(scenario())
