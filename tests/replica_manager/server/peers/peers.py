"""Members with real keys on loopback, and a recorder of what their transport reports."""

import datetime
import random
from collections.abc import Iterable
from functools import partial
from pathlib import Path

from agreement.identifiers import MemberId
from replica_manager.admin.pki import keys
from replica_manager.config.key_files import identity_uri, member_files
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.server.peers.address_lookup import AddressLookup
from replica_manager.server.peers.hello import DEFAULT_HELLO, Hello
from replica_manager.server.peers.interface import PeerEvent, PeerHandler
from replica_manager.server.peers.tls import PeerCredentials, PeerTls
from replica_manager.server.peers.transport import TlsPeerTransport

S0, S1, W0 = MemberId.server(0), MemberId.server(1), MemberId.witness(0)
TIMEOUT_S = 60.0


class Recorder:
    """Keeps everything a transport reports, in order."""

    def __init__(self) -> None:
        self.log: list[tuple[str, MemberId]] = []
        self.frames: dict[MemberId, list[bytes]] = {}
        self.events: list[PeerEvent] = []

    def handler(self) -> PeerHandler:
        """A handler that records."""
        return PeerHandler(
            on_frames=lambda member, frames: self.frames.setdefault(member, []).extend(frames),
            on_up=lambda member: self.log.append(("up", member)),
            on_down=lambda member: self.log.append(("down", member)),
            on_event=self.events.append,
        )


def make_keys(directory: Path, cell: str = "shop", members: Iterable[MemberId] = (S0, S1, W0)) -> Path:
    """Make an authority and good certificates for `members`."""
    keys.init(directory, cell)
    for member in members:
        keys.issue(directory, cell, member)
    return directory


def make_expired(directory: Path, member: MemberId, cell: str = "shop") -> None:
    """Replace the member's certificate by one that ran out a minute ago."""
    now = datetime.datetime.now(datetime.UTC)
    yesterday = now - datetime.timedelta(days=1)
    keys.issue(directory, cell, member, now=yesterday, days=1 - 1 / 1440, always=True)


def tls_of(directory: Path, member: MemberId, cell: str = "shop", *, says_hello: bool = True) -> PeerTls:
    """The TLS contexts of one member."""
    files = member_files(directory, member)
    credentials = PeerCredentials(files.authority, files.certificate, files.key, partial(identity_uri, cell))
    return PeerTls(credentials, says_hello=says_hello)


def addresses(*members: MemberId) -> dict[MemberId, tuple[str, int]]:
    """Loopback addresses for members."""
    return {member: ("127.0.0.1", free_port()) for member in members}


def make_transport(
    own: MemberId,
    members: dict[MemberId, tuple[str, int]],
    directory: Path,
    recorder: Recorder,
    *,
    frame_bytes_max: int = 1024 * 1024,
    queue_bytes_max: int = 8 * 1024 * 1024,
    handshake_timeout_s: float = 30.0,
    hello: Hello = DEFAULT_HELLO,
    lookup: AddressLookup | None = None,
) -> TlsPeerTransport:
    """A real transport with the keys of `directory`."""
    return TlsPeerTransport(
        members,
        own,
        tls_of(directory, own, says_hello=hello.newest > 1),
        recorder.handler(),
        generator=random.Random(own.number),
        frame_bytes_max=frame_bytes_max,
        queue_bytes_max=queue_bytes_max,
        handshake_timeout_s=handshake_timeout_s,
        hello=lambda: hello,
        lookup=lookup,
    )
