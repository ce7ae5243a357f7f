"""Scripted servers with real keys, for a voting client."""

import asyncio
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from hashlib import sha256
from pathlib import Path

import msgspec

from agreement.identifiers import MemberId
from agreement.pbft.membership import Membership
from agreement.pbft.messages import Handover
from replica_manager.admin.pki.cell_keys import ensure_keys
from replica_manager.admin.pki.signing_keys import ensure_membership
from replica_manager.byzantine.client_messages import Reply, Result, Submit, ToServer
from replica_manager.byzantine.link_proof import CLIENT_PROTOCOLS, LENGTH, LinkProof, frame_of, prove
from replica_manager.byzantine.signing import Ed25519Signer
from replica_manager.client.voting_client import VotingClient, client_ports
from replica_manager.client.voting_core import Noted
from replica_manager.config.key_files import member_files
from replica_manager.config.paths import key_directory
from replica_manager.config.signing_files import read_secrets
from replica_manager.deploy.machine.cell import config_text, loopback_members, write_config
from replica_manager.protocol.addresses import Address
from replica_manager.protocol.requests import Outcome
from replica_manager.system import event_loop
from tests.agreement.pbft.fake_signer import handover_of
from tests.waiting import eventually

TIMEOUT_S = 60.0
PAGE = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nhi"
GET = b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"


def cell_text() -> str:
    cell = {"name": "voting", "mode": "pbft", "state_dir": "cell", "network": "loopback"}
    service = {"command": ["/bin/true", "{channel}"], "listen": "http"}
    document = {"cell": cell, "hypervisor": {"driver": "subprocess", "isolation": "none"}, "service": service}
    return config_text(document) + loopback_members(4, 0, is_http=True)


class FakeCell:
    """Four servers with real keys. A request that reaches one of them is answered by all, with `PAGE`."""

    def __init__(self, directory: Path) -> None:
        self.config = write_config(directory / "cell.toml", cell_text())
        self.keys = key_directory(self.config)
        ensure_keys(self.config, self.keys)
        self.first = self.membership = ensure_membership(self.config, self.keys)
        self.signers = [Ed25519Signer(read_secrets(self.keys, f"s{server}")) for server in range(4)]
        self.greet: Callable[[int, bytes], bytes] = self.proof
        self.answering = set(range(4))
        self.writers: dict[int, asyncio.StreamWriter] = {}
        self.received: list[tuple[int, LinkProof | ToServer]] = []
        self.notes: list[Noted] = []

    def proof(self, server: int, binding: bytes) -> bytes:
        return frame_of(prove(self.membership, self.signers[server], f"s{server}", binding))

    def hand_over(self, successor: Membership) -> Handover:
        names = ("s0", "s1", "s2", "operator")
        signer = Ed25519Signer(secret for name in names for secret in read_secrets(self.keys, name))
        return handover_of(self.first, successor, signer)

    def client(self, memory: Path | None = None) -> VotingClient:
        return VotingClient.of(self.config, memory=memory, on_note=self.notes.append)

    def noted(self, kind: str) -> set[int]:
        return {note.server for note in self.notes if note.kind == kind}

    async def _serve(self, server: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writers[server] = writer
        with closing(writer), suppress(EOFError, OSError):
            writer.write(self.greet(server, writer.get_extra_info("ssl_object").get_channel_binding()))
            while True:
                frame = await reader.readexactly(LENGTH.unpack(await reader.readexactly(LENGTH.size))[0])
                message = msgspec.msgpack.decode(frame, type=LinkProof | ToServer)
                self.received.append((server, message))
                if isinstance(message, Submit):
                    results = (Result(Outcome.ANSWERED, sha256(PAGE).digest(), PAGE),) * len(message.request.operations)
                    for one in self.answering & {one for one, its in self.writers.items() if not its.is_closing()}:
                        self.writers[one].write(frame_of(Reply(0, message.request.digest, 0, results)))

    @asynccontextmanager
    async def _listening(self, server: int, address: Address) -> AsyncIterator[None]:
        files, tls = member_files(self.keys, MemberId.server(server)), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(files.certificate, files.key)
        tls.load_verify_locations(files.authority)
        tls.verify_mode = ssl.CERT_REQUIRED
        tls.set_alpn_protocols(CLIENT_PROTOCOLS)
        with closing(await asyncio.start_server(lambda *ends: self._serve(server, *ends), *address, ssl=tls)):
            yield

    def run(self, scenario: Callable[[], Awaitable[None]]) -> None:
        async def main() -> None:
            async with asyncio.timeout(TIMEOUT_S), AsyncExitStack() as stack:
                for server, address in client_ports(self.config).items():
                    await stack.enter_async_context(self._listening(server, address))
                await scenario()
                await eventually(lambda: all(writer.is_closing() for writer in self.writers.values()))

        event_loop.run(main())
