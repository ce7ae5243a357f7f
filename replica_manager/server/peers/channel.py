"""Sends and receives messages between members, by combining the codec and the transport.

The messages posted to a member in one event loop iteration are sent as one frame, if they fit.
"""

import asyncio
from collections.abc import Callable
from typing import Any

from agreement.identifiers import MemberId
from replica_manager.server.peers.codec import PeerCodec
from replica_manager.server.peers.errors import LinkRefused
from replica_manager.server.peers.interface import ChannelHandler, PeerHandler, PeerTransport
from replica_manager.server.peers.transport import FRAME_BYTES_MAX


class PeerChannel[MessageT]:
    """A member's channel to all other members."""

    def __init__(
        self,
        message_type: Any,
        handler: ChannelHandler[MessageT],
        make_transport: Callable[[PeerHandler], PeerTransport],
        frame_bytes_max: int = FRAME_BYTES_MAX,
    ) -> None:
        """`message_type` is the union of all messages. `make_transport` creates the transport, given its callbacks."""
        self._codec: PeerCodec[MessageT] = PeerCodec(message_type, frame_bytes_max)
        self._handler = handler
        self._posted: dict[MemberId, list[bytes]] = {}
        self._flush_handle: asyncio.Handle | None = None
        self._last: tuple[MessageT | None, bytes] = (None, b"")
        self.transport = make_transport(
            PeerHandler(
                on_frames=self._frames_arrived,
                on_up=handler.on_up,
                on_down=handler.on_down,
                on_event=handler.on_event,
            )
        )

    def post(self, member: MemberId, message: MessageT) -> None:
        """Queue a message until the next flush. It is dropped if the link to the member is down.

        Raises:
            MessageTooLarge: the message does not fit into a frame, which is a bug in the caller.
        """
        self.queue(member, message)
        if self._flush_handle is None:
            self._flush_handle = asyncio.get_running_loop().call_soon(self.flush)

    def queue(self, member: MemberId, message: MessageT) -> None:
        """Like `post`, for a caller that calls `flush` itself. This saves an iteration of the event loop."""
        last, encoded = self._last
        if message is not last:
            # A broadcast posts the same object for each member. Encode it only once.
            encoded = self._codec.encode(message)
            self._last = (message, encoded)
        posted = self._posted.get(member)
        if posted is None:
            self._posted[member] = [encoded]
        else:
            posted.append(encoded)

    def drop_posted(self, member: MemberId) -> None:
        """Drop the unsent messages for a member, so that the next one is the first on its new link."""
        self._posted.pop(member, None)

    def flush(self) -> None:
        """Send the queued messages now, instead of in the next event loop iteration."""
        if self._flush_handle is not None:
            self._flush_handle.cancel()
            self._flush_handle = None
        if not self._posted:
            return
        posted, self._posted = self._posted, {}
        self._last = (None, b"")
        for member, encoded in posted.items():
            for frame in self._codec.frames(encoded):
                self.transport.send(member, frame)
        self.transport.flush()

    def _frames_arrived(self, member: MemberId, frames: list[bytes]) -> None:
        messages: list[MessageT] = []
        refusal: LinkRefused | None = None
        for frame in frames:
            try:
                messages += self._codec.decode(frame)
            except LinkRefused as error:
                refusal = error
                break
        if messages:
            self._handler.on_messages(member, messages)
        if refusal is not None:
            self.transport.disconnect(member, refusal.reason, refusal.detail)
