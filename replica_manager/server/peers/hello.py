"""The greeting: the first frame from each end of a link, with the protocol versions that it supports. Pure.

Each end offers `HELLO_PROTOCOL` in the TLS handshake. After the greeting, it sends an `Announcement` of its addresses.
That is a frame of its own, because a greeting has at most 64 bytes.

Source: RFC 7301 (application-layer protocol negotiation); docs/internals/decisions.md, 0026.
"""

import msgspec

from replica_manager.protocol.addresses import Address, parse_address
from replica_manager.protocol.version import FLOOR_VERSION, NEWEST_VERSION, PREVIOUS_RELEASE, VersionRange
from replica_manager.server.peers.errors import LinkRefused, RefusalReason

HELLO_PROTOCOL = "spare-hello"
GREETING_BYTES_MAX = 64
ANNOUNCEMENT_BYTES_MAX = 4096
_PREFIX = b"spare-peer "
RELEASE_LENGTH_MAX = 24
"""Longer release names are truncated."""


class Hello(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A member's supported versions. Additional fields are ignored, so that a later version may append some."""

    oldest: int
    """The oldest version that the member accepts now. A server never goes below the version that its cell agreed on."""
    newest: int
    """The newest version that the member supports."""
    release: str
    """The member's release, for operators; empty if unknown."""
    announces: bool = False
    """Whether the member exchanges announcements. They are sent only if both ends do."""

    @property
    def range(self) -> VersionRange:
        """The supported versions."""
        return VersionRange(self.oldest, self.newest)


class Announcement(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The addresses at which a member listens, according to its own file. Additional fields are ignored."""

    private: Address
    framed: Address | None
    """None for a witness, and for a server without a port for framed clients."""
    processor: tuple[str, ...] = ()
    """See `system.processor.visible_features`. Empty for a witness, and up to release 0.5.0."""


DEFAULT_HELLO = Hello(FLOOR_VERSION, NEWEST_VERSION, "")


def greeting_of(own: Hello) -> bytes:
    """Return the first frame to send."""
    release = own.release.encode("ascii", "replace")[:RELEASE_LENGTH_MAX].decode()
    return _PREFIX + msgspec.msgpack.encode(Hello(own.oldest, own.newest, release, own.announces))


def read_greeting(frame: bytes, own: Hello) -> tuple[Hello, int]:
    """Return the peer's greeting and the protocol version of the link.

    Raises:
        LinkRefused: the frame is not a greeting, or the two ends have no version in common.
    """
    if not frame.startswith(_PREFIX):
        raise LinkRefused(RefusalReason.PROTOCOL, f"expected a SPARE greeting, got {frame!r}")
    try:
        other = msgspec.msgpack.decode(frame[len(_PREFIX) :], type=Hello)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise LinkRefused(RefusalReason.PROTOCOL, f"greeting {frame!r} cannot be decoded: {error}") from error
    return other, _common(own, other)


def read_announcement(frame: bytes) -> Announcement:
    """Return the peer's announcement.

    Raises:
        LinkRefused: the frame is not an announcement of valid addresses.
    """
    try:
        announcement = msgspec.msgpack.decode(frame, type=Announcement)
        for address in filter(None, (announcement.private, announcement.framed)):
            parse_address(address.text)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise LinkRefused(RefusalReason.PROTOCOL, f"the announcement cannot be decoded: {error}") from error
    return announcement


def _common(own: Hello, other: Hello) -> int:
    version = own.range.common_with(other.range)
    if version is None:
        detail = f"the peer supports {other.range}, this member supports {own.range}"
        if other.newest < FLOOR_VERSION:
            detail += f"; upgrade the cell to release {PREVIOUS_RELEASE} and protocol version {FLOOR_VERSION} first"
        raise LinkRefused(RefusalReason.VERSION, detail)
    return version
