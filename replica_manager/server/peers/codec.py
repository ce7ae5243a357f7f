"""Converts messages to frames and back. A frame is a msgpack array of messages from one union.

Messages are tagged structs. Agreement uses the tags 1 to 39; `protocol.peer_messages` defines the others and the union.

Source: the msgpack specification, formats `fixarray`, `array 16`, `array 32`.
"""

import struct
from collections.abc import Sequence
from typing import Any, Final

import msgspec

from replica_manager.server.peers.errors import LinkRefused, MessageTooLarge, RefusalReason

MESSAGES_PER_FRAME_MAX = 0xFFFF
JOINED_BYTES_MAX = 512 * 1024
"""The size limit of a frame with several messages. A frame is only decoded once it is complete, so on a slow link a
larger one would delay its first message until the receiver times out.
"""
ARRAY_HEADER_BYTES_MAX = 3
_ARRAY_OF_ONE: Final = b"\x91"
_ARRAY_16 = struct.Struct(">BH")


class PeerCodec[MessageT]:
    """Encodes and decodes the messages of one channel.  Pure."""

    def __init__(self, message_type: Any, frame_bytes_max: int) -> None:
        """`message_type` is the union of all messages of the channel."""
        self._encoder = msgspec.msgpack.Encoder()
        self._decoder: msgspec.msgpack.Decoder[list[MessageT]] = msgspec.msgpack.Decoder(list[message_type])
        self._message_bytes_max = frame_bytes_max - ARRAY_HEADER_BYTES_MAX
        self._joined_bytes_max = min(JOINED_BYTES_MAX, self._message_bytes_max)

    def encode(self, message: MessageT) -> bytes:
        """Encode one message. `frames` joins encoded messages.

        Raises:
            MessageTooLarge: the message does not fit into a frame.
        """
        encoded = self._encoder.encode(message)
        if len(encoded) > self._message_bytes_max:
            kind = type(message).__name__
            raise MessageTooLarge(f"{kind} of {len(encoded)} bytes, limit {self._message_bytes_max}")
        return encoded

    def frames(self, encoded: Sequence[bytes]) -> list[bytes]:
        """Join encoded messages, in order, into as few frames as the limits allow."""
        if len(encoded) == 1:
            return [_ARRAY_OF_ONE + encoded[0]]
        if len(encoded) <= MESSAGES_PER_FRAME_MAX and sum(map(len, encoded)) <= self._joined_bytes_max:
            return [_frame(encoded)] if encoded else []
        frames: list[bytes] = []
        start = size = 0
        for index, message in enumerate(encoded):
            is_full = size + len(message) > self._joined_bytes_max or index - start == MESSAGES_PER_FRAME_MAX
            if is_full and index > start:
                frames.append(_frame(encoded[start:index]))
                start, size = index, 0
            size += len(message)
        frames.append(_frame(encoded[start:]))
        return frames

    def decode(self, frame: bytes) -> list[MessageT]:
        """Return the messages in a frame.

        Raises:
            LinkRefused: the frame is not an array of known messages.
        """
        try:
            return self._decoder.decode(frame)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise LinkRefused(RefusalReason.MESSAGE, str(error)) from error


def _frame(encoded: Sequence[bytes]) -> bytes:
    """Return the messages, preceded by a msgpack array header."""
    count = len(encoded)
    header = bytes((0x90 | count,)) if count < 16 else _ARRAY_16.pack(0xDC, count)
    return header + b"".join(encoded)
