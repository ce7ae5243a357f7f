"""One connection between two members, without I/O: converts bytes to frames and back.

The layers are TLS 1.3 (OpenSSL over memory buffers), then frames (a 4-byte big-endian length and that many bytes). The
first frame from each end is a greeting; see `hello`.

The link is open once the *peer's* greeting has arrived. In TLS 1.3, the dialer's handshake completes before its
certificate is verified. Without the greeting, the dialer would use a link that the acceptor is about to refuse. If the
ends exchange announcements, the link opens with the peer's announcement instead.
"""

import ssl
import struct
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from agreement.identifiers import MemberId
from replica_manager.protocol.version import TOO_OLD
from replica_manager.server.peers.errors import LinkRefused, RefusalReason
from replica_manager.server.peers.hello import (
    ANNOUNCEMENT_BYTES_MAX,
    DEFAULT_HELLO,
    GREETING_BYTES_MAX,
    HELLO_PROTOCOL,
    Announcement,
    Hello,
    greeting_of,
    read_announcement,
    read_greeting,
)
from replica_manager.server.peers.tls import peer_identity, peer_key_id

LENGTH: Final = struct.Struct(">I")
LENGTH_BYTES: Final = 4
READ_BYTES: Final = 16 * 1024
"""The largest TLS record. Each read returns at most one record, but allocates this much."""


class PeerLink:
    """The protocol state of one connection.

    Call `start`, then `receive` with all incoming bytes. After either, and after `send`, write the result of
    `take_outgoing` to the socket. An error ends the link; `take_outgoing` may then still return a TLS alert.
    """

    def __init__(
        self,
        context: ssl.SSLContext,
        *,
        is_dialer: bool,
        accept: Callable[[str], MemberId],
        frame_bytes_max: int,
        own: Hello = DEFAULT_HELLO,
        announcement: Announcement | None = None,
    ) -> None:
        """Create one end of a link.

        Args:
            context: has this member's keys, and offers `HELLO_PROTOCOL`.
            is_dialer: whether this end opened the connection.
            accept: maps the identity in the peer's certificate to a member, or raises `LinkRefused`.
            frame_bytes_max: the size limit of a frame.
            own: this end's greeting.
            announcement: this end's addresses, if it offers to exchange announcements.
        """
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=not is_dialer)
        self._accept = accept
        self._frame_bytes_max = frame_bytes_max
        self._own = msgspec.structs.replace(own, announces=bool(announcement))
        self._own_announcement = announcement
        self.is_dialer = is_dialer
        self._plain = bytearray()
        self._is_shaken = False
        self.member: MemberId | None = None
        """The peer, known after the handshake."""
        self.key_id = ""
        """The id of the peer's key, known after the handshake."""
        self.is_open = False
        """Whether the peer's greeting and any announcement have arrived, so that frames may be sent."""
        self.hello: Hello | None = None
        """The peer's greeting, once the link is open."""
        self.announcement: Announcement | None = None
        """The peer's addresses, if the link is open and the ends have exchanged them."""
        self.version = 0
        """The negotiated protocol version, once the link is open."""
        self.is_ended = False
        """Whether the peer has closed the TLS session cleanly."""

    def start(self) -> None:
        """Start the handshake."""
        self._shake()

    def receive(self, data: bytes | memoryview) -> list[bytes]:
        """Process bytes from the socket, and return the frames that they complete.

        Raises:
            LinkRefused: the peer violated the protocol.
        """
        self._incoming.write(data)
        if not self._is_shaken:
            self._shake()
            if not self._is_shaken:
                return []
        self._decrypt()
        if not self.is_open:
            self._take_greeting()
            if not self.is_open:
                return []
        return self._take_frames()

    def _take_frames(self) -> list[bytes]:
        return split_frames(self._plain, self._frame_bytes_max)

    def send(self, frames: Sequence[bytes]) -> None:
        """Encrypt `frames`, each 1 to `frame_bytes_max` bytes; the link must be open."""
        self._tls.write(join_frames(frames))

    def take_outgoing(self) -> bytes:
        """Remove and return the bytes to write to the socket."""
        return self._outgoing.read() if self._outgoing.pending else b""

    def _shake(self) -> None:
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return
        except ssl.SSLError as error:
            raise LinkRefused(RefusalReason.TLS, tls_reason(error)) from error
        self._is_shaken = True
        self.key_id = peer_key_id(self._tls.getpeercert(binary_form=True) or b"")
        self._greet()

    def _greet(self) -> None:
        self.member = self._accept(peer_identity(self._tls))
        if self._tls.selected_alpn_protocol() != HELLO_PROTOCOL:
            raise LinkRefused(RefusalReason.VERSION, f"the peer {TOO_OLD}")
        self._tls.write(join_frames([greeting_of(self._own)]))

    def _decrypt(self) -> None:
        """Decrypt all complete TLS records into `_plain`."""
        tls, incoming, plain = self._tls, self._incoming, self._plain
        try:
            while incoming.pending:  # `tls` keeps nothing back, because each read has room for a whole record
                piece = tls.read(READ_BYTES)
                if not piece:
                    self.is_ended = True
                    return
                plain += piece
        except ssl.SSLWantReadError:
            return
        except ssl.SSLError as error:
            raise LinkRefused(RefusalReason.TLS, tls_reason(error)) from error

    def _take_greeting(self) -> None:
        if self.hello is None:
            for frame in split_frames(self._plain, GREETING_BYTES_MAX, count_max=1):
                self.hello, self.version = read_greeting(frame, self._own)
                self.is_open = not (self._own.announces and self.hello.announces)
                if not self.is_open:
                    self.send([msgspec.msgpack.encode(self._own_announcement)])
        if self.hello is not None and not self.is_open:
            for frame in split_frames(self._plain, ANNOUNCEMENT_BYTES_MAX, count_max=1):
                self.announcement, self.is_open = read_announcement(frame), True


def join_frames(frames: Sequence[bytes]) -> bytes:
    """Return the frames, each preceded by its length, as one byte string."""
    pack = LENGTH.pack
    if len(frames) == 1:
        return pack(len(frames[0])) + frames[0]
    return b"".join([part for frame in frames for part in (pack(len(frame)), frame)])


def split_frames(buffer: bytearray, frame_bytes_max: int, count_max: int | None = None) -> list[bytes]:
    """Remove and return the complete frames, at most `count_max`, from the front of `buffer`.

    The limit is checked as soon as a length is known, so the buffer never holds more than one frame plus one read.

    Raises:
        LinkRefused: a length is zero or above the limit.
    """
    frames: list[bytes] = []
    position, size = 0, len(buffer)
    if LENGTH_BYTES < size <= min(READ_BYTES, frame_bytes_max) and LENGTH.unpack_from(buffer)[0] == size - LENGTH_BYTES:
        frames.append(bytes(buffer)[LENGTH_BYTES:])  # the common case, in which a copy is cheaper than a view
        buffer.clear()
        return frames
    with memoryview(buffer) as view:
        while size - position >= LENGTH_BYTES and len(frames) != count_max:
            (length,) = LENGTH.unpack_from(view, position)
            start = position + LENGTH_BYTES
            if not 0 < length <= frame_bytes_max:
                raise _bad_length(length, frame_bytes_max)
            if size - start < length:
                break
            position = start + length
            frames.append(bytes(view[start:position]))
    if position:
        del buffer[:position]
    return frames


def _bad_length(length: int, frame_bytes_max: int) -> LinkRefused:
    if length == 0:
        return LinkRefused(RefusalReason.FRAME_EMPTY, "frame of 0 bytes")
    return LinkRefused(RefusalReason.FRAME_TOO_LARGE, f"frame of {length} bytes, limit {frame_bytes_max}")


def tls_reason(error: ssl.SSLError) -> str:
    """Return OpenSSL's reason for a failed verification, or else the name of the error."""
    return getattr(error, "verify_message", None) or error.reason or str(error)
