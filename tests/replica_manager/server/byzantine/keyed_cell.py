"""The configuration and keys of a cell with `pbft`, without its processes, and links to its first server."""

import asyncio
import contextlib
from pathlib import Path
from typing import Any

import msgspec

from agreement.identifiers import MemberId
from agreement.pbft.membership import Value
from replica_manager.admin.connections import client_context
from replica_manager.admin.pki.cell_keys import ensure_keys
from replica_manager.admin.pki.signing_keys import ensure_membership
from replica_manager.byzantine.link_proof import CLIENT_PROTOCOL, LENGTH, PEER_PROTOCOL, LinkProof, frame_of
from replica_manager.byzantine.messages import PeerMessage
from replica_manager.config.byzantine_rules import client_port
from replica_manager.config.key_files import member_files
from replica_manager.config.member_addresses import private_addresses
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.config.signing_files import client_certificate
from replica_manager.server.domains.disks import make_directories
from tests.operations.live_cell import LiveCell


def keyed_config(directory: Path, cell: str = "", mode: str = "pbft") -> Config:
    """Return a cell of four servers and the clients `proxy` and `other`. `cell` has more lines of `[cell]`."""
    config = LiveCell(directory, cell, mode=mode, byzantine={"clients": ["proxy", "other"]}).config
    ensure_keys(config, CellPaths.of(config).keys)
    ensure_membership(config, CellPaths.of(config).keys)
    make_directories(config, 0)
    return config


class End:
    """The test's end of a link."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self.binding: bytes = writer.get_extra_info("ssl_object").get_channel_binding()

    def send(self, *messages: Value) -> None:
        self.writer.write(b"".join(map(frame_of, messages)))

    async def receive(self, kind: Any = LinkProof | PeerMessage) -> Any:
        (length,) = LENGTH.unpack(await self.reader.readexactly(LENGTH.size))
        return msgspec.msgpack.decode(await self.reader.readexactly(length), type=kind)

    async def closed(self) -> None:
        with contextlib.suppress(OSError):
            await self.reader.read()


async def dial(
    config: Config,
    name: str,
    stack: contextlib.AsyncExitStack,
    *,
    offers: list[str] | None = None,
) -> End:
    """Connect to server 0 with the certificate of a client or of `sN`."""
    keys = CellPaths.of(config).keys
    if name in config.byzantine.clients:
        certificate = key = client_certificate(keys, name)
        address = client_port(config, 0)
    else:
        files = member_files(keys, MemberId.server(int(name[1:])))
        certificate, key, address = files.certificate, files.key, private_addresses(config)[MemberId.server(0)]
    context = client_context(certificate, key, keys / "authority.crt")
    usual = CLIENT_PROTOCOL if name in config.byzantine.clients else PEER_PROTOCOL
    context.set_alpn_protocols([usual] if offers is None else offers)
    end = End(*await asyncio.open_connection(*address, ssl=context))
    stack.callback(lambda: end.writer.transport.abort())  # This keeps the writer, whose end would close the link.
    return end
