"""Encodes and decodes wrapper frames that carry a large value, without copying the value in memory. Pure."""

from exec_wrapper.protocol.framing import FrameDecoder, encode_frame
from exec_wrapper.protocol.layout import KIND_EXECUTED, LENGTH_BYTES, UPDATE_LAYOUT
from exec_wrapper.protocol.wire import ApplyUpdates, Execute, Executed, FromWrapper, ToWrapper, WireError
from replica_manager.protocol.large_values import LARGE_BYTES, NewBuffer, ValueBuffer, compact


def frame_parts(message: ToWrapper) -> list[bytes]:
    """Return the result of `encode_frame` in consecutive parts. Each large value is a part of its own."""
    if isinstance(message, Execute) and len(message.payload) > LARGE_BYTES:
        parts = [encode_frame(message._replace(payload=b"")), message.payload]
    elif isinstance(message, ApplyUpdates) and any(len(update) > LARGE_BYTES for _, update in message.updates):
        empty = encode_frame(message._replace(updates=tuple((sequence, b"") for sequence, _ in message.updates)))
        parts = [empty[: -UPDATE_LAYOUT.size * len(message.updates)]]
        for sequence, update in message.updates:
            parts += [UPDATE_LAYOUT.pack(sequence, len(update)), update]
    else:
        return [encode_frame(message)]
    length = sum(map(len, parts)) - LENGTH_BYTES
    return [length.to_bytes(LENGTH_BYTES) + parts[0][LENGTH_BYTES:], *parts[1:]]


class LargeFrameDecoder(FrameDecoder[FromWrapper]):
    """Collects a large `Executed` frame in a buffer while it arrives."""

    def __init__(self, plain: FrameDecoder[FromWrapper], new_buffer: NewBuffer) -> None:
        """Use the message types and the limit of `plain`, which must not have received any data."""
        super().__init__(plain._decoders, plain.frame_bytes_max)
        self._new_buffer = new_buffer
        self._large: ValueBuffer | None = None

    def feed(self, data: bytes) -> list[FromWrapper]:
        """See `FrameDecoder.feed`."""
        large = self._large
        if large is None:
            messages = super().feed(data)
            if self._needed_bytes > LARGE_BYTES and self._pieces[0][LENGTH_BYTES] == KIND_EXECUTED:
                self._large = self._new_buffer()
                self._large.append(b"".join(self._pieces))
                self._pieces, self._pieces_bytes = [], 0
            return messages
        missing = self._needed_bytes - len(large)
        large.append(data[:missing])
        if len(data) < missing:
            return []
        self._large = None
        (executed,) = super().feed(large.value())
        assert isinstance(executed, Executed)
        whole = Executed(executed.sequence, compact(executed.reply), compact(executed.update))
        try:
            return [whole, *self.feed(data[missing:])]
        except WireError as error:
            error.messages = (whole, *error.messages)
            raise
