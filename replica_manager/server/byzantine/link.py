"""One connection to a server or client: TLS, frames, and the limits on what it buffers in either direction."""

import asyncio
import ssl
import time
from collections.abc import Callable
from typing import cast

from agreement.identifiers import MemberId
from replica_manager.byzantine.link_proof import UNPROVEN_FRAME_BYTES_MAX, VERSION_2, LinkProof
from replica_manager.protocol.addresses import Address
from replica_manager.server.peers.connection import ConnectionOwner, PeerConnection
from replica_manager.server.peers.link import LENGTH, PeerLink, split_frames
from replica_manager.server.peers.tls import peer_identity

HANDSHAKE_TIMEOUT_S = 10.0
"""The time allowed from connecting to the first proof."""
READ_AHEAD_BYTES = 256 * 1024
"""A link is not read while it has a whole frame and more than this to process."""


class _Session(PeerLink):
    """A TLS session without a greeting. Its frames stay in `plain` until it is the link's turn."""

    def __init__(self, context: ssl.SSLContext, *, is_dialer: bool) -> None:
        super().__init__(context, is_dialer=is_dialer, accept=cast(Callable[[str], MemberId], None), frame_bytes_max=0)
        self.plain = self._plain
        self.identity, self.binding, self.reads_version_2 = "", b"", False

    def _greet(self) -> None:
        self.identity, self.binding = peer_identity(self._tls), self._tls.get_channel_binding() or b""
        self.reads_version_2 = self._tls.selected_alpn_protocol() == VERSION_2
        self.is_open = True

    def _take_frames(self) -> list[bytes]:
        return []


class Link(PeerConnection):
    """A connection, and what its other end has proved."""

    def __init__(
        self,
        owner: ConnectionOwner,
        context: ssl.SSLContext,
        on_frame: Callable[["Link"], None],
        *,
        is_of_client: bool,
        dialed: tuple[str, Address] | None = None,
    ) -> None:
        """`on_frame` is called when a frame waits. `dialed` is the name and address of a server that this one calls."""
        self.session = _Session(context, is_dialer=dialed is not None)
        super().__init__(owner, self.session, HANDSHAKE_TIMEOUT_S)
        self._on_frame = on_frame
        self.is_of_client, self.dialed = is_of_client, dialed
        self.began_s = time.monotonic()
        self.proof: LinkProof | None = None
        """The last proof, which is valid or unsigned."""
        self.name = ""
        """Who is speaking; empty unless the proof fits the current membership."""
        self.must_fit = False
        """Whether only a proof that fits is kept, because the certificate is shut out."""
        self.unfit_epoch = -1
        """With `must_fit`: the epoch of the last proof, after which one of the ends has to catch up."""
        self.epoch = 0
        """The other end has, or was sent, the handovers up to this epoch."""
        self.frame_bytes_max = UNPROVEN_FRAME_BYTES_MAX
        self._is_reading = True
        self._queued: list[bytes] = []
        self._queued_bytes = 0

    def buffer_updated(self, nbytes: int) -> None:
        """Decrypt what has arrived, and stop reading if enough waits."""
        super().buffer_updated(nbytes)
        if self.is_open and self._has_frame():
            self._set_reading(len(self.session.plain) <= READ_AHEAD_BYTES)
            self._on_frame(self)

    def _has_frame(self) -> bool:
        """An oversized frame counts as soon as its length is known, so that `take_frame` refuses it."""
        plain = self.session.plain
        if len(plain) < LENGTH.size:
            return False
        length: int = LENGTH.unpack_from(plain)[0]
        return length > self.frame_bytes_max or len(plain) >= LENGTH.size + length

    def take_frame(self) -> bytes | None:
        """Return the next frame, if it is complete.

        Raises:
            LinkRefused: the frame is empty or too large.
        """
        if not self.is_open:
            return None
        if not self._has_frame():
            self._set_reading(True)
            return None
        return split_frames(self.session.plain, self.frame_bytes_max, count_max=1)[0]

    def _set_reading(self, is_reading: bool) -> None:
        assert self._transport is not None
        if is_reading != self._is_reading:
            self._is_reading = is_reading
            (self._transport.resume_reading if is_reading else self._transport.pause_reading)()

    @property
    def unsent_bytes(self) -> int:
        """What waits for `flush` or for the socket."""
        return self._queued_bytes + cast(asyncio.Transport, self._transport).get_write_buffer_size()

    def post(self, frame: bytes) -> None:
        """Queue a frame until `flush`."""
        self._queued.append(frame)
        self._queued_bytes += len(frame)

    def flush(self) -> int:
        """Send the queued frames in one write, and return the number of encrypted bytes."""
        frames, self._queued, self._queued_bytes = self._queued, [], 0
        return self.send(frames) if frames and self.is_open else 0
