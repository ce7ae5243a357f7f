"""The first frame of either end of a link: which versions it speaks.  Pure.

Version 1 knows no negotiation: its greeting is `spare-peer 1`, and it refuses every other one.  So an end that can say
more must learn from something else whether the other one can.  TLS has a place for this: whoever says `Hello` offers
`HELLO_PROTOCOL` in the handshake, and only if both did is it selected.  A version 1 end offers and selects nothing.

Source: RFC 7301 (application-layer protocol negotiation); `docs/decisions/0026-manager-upgrade.md`.
"""

import msgspec

from replica_manager.protocol.version import NEWEST_VERSION, OLDEST_VERSION, VersionRange
from replica_manager.server.peers.errors import LinkRefused, RefusalReason

HELLO_PROTOCOL = "spare-hello"
HELLO_SINCE = 2
"""The version whose ends say `Hello`."""
FIRST_GREETING = b"spare-peer 1"
"""What an end says that does not: it speaks version 1."""
GREETING_BYTES_MAX = 64
_PREFIX = b"spare-peer "
RELEASE_LENGTH_MAX = 24
"""Longer ones are cut."""


class Hello(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a member says of itself.  Further fields are ignored: a later version may append some."""

    oldest: int
    """The oldest version that it speaks at present: a cell never goes back behind the one that it has agreed on."""
    newest: int
    """The newest."""
    release: str
    """The program's version, for operators; empty: not said."""

    @property
    def range(self) -> VersionRange:
        """What it can speak."""
        return VersionRange(self.oldest, self.newest)


DEFAULT_HELLO = Hello(OLDEST_VERSION, NEWEST_VERSION, "")
FIRST_HELLO = Hello(1, 1, "")
"""What `FIRST_GREETING` says."""


def greeting_of(own: Hello, *, is_hello_known: bool) -> bytes:
    """Return the first frame to send; `is_hello_known`: the handshake has selected `HELLO_PROTOCOL`.

    Raises:
        LinkRefused: the other end speaks version 1 alone, and this one does not (any more).
    """
    if not is_hello_known:
        _common(own, FIRST_HELLO)
        return FIRST_GREETING
    release = own.release.encode("ascii", "replace")[:RELEASE_LENGTH_MAX].decode()
    return _PREFIX + msgspec.msgpack.encode(Hello(own.oldest, own.newest, release))


def read_greeting(frame: bytes, own: Hello, *, is_hello_known: bool) -> tuple[Hello, int]:
    """Return what the other end said, and the version of the link.

    Raises:
        LinkRefused: it is no greeting, or there is no version that both ends speak.
    """
    if not is_hello_known:
        if frame != FIRST_GREETING:
            raise LinkRefused(RefusalReason.PROTOCOL, f"greeting {frame!r} instead of {FIRST_GREETING!r}")
        return FIRST_HELLO, _common(own, FIRST_HELLO)
    if not frame.startswith(_PREFIX):
        raise LinkRefused(RefusalReason.PROTOCOL, f"greeting {frame!r} instead of a hello")
    try:
        other = msgspec.msgpack.decode(frame[len(_PREFIX) :], type=Hello)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise LinkRefused(RefusalReason.PROTOCOL, f"greeting {frame!r} is no hello: {error}") from error
    return other, _common(own, other)


def _common(own: Hello, other: Hello) -> int:
    version = own.range.common_with(other.range)
    if version is None:
        raise LinkRefused(RefusalReason.VERSION, f"it speaks {other.range}, this member {own.range}")
    return version
