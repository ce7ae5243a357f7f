"""The byte format of frames: their layout, the encoder, and the decoder of a byte stream.

A frame is `length: u32 | kind: u8 | body`, big-endian; `length` counts `kind` and `body`. Each `…_LAYOUT` covers a
frame from `length` up to its first variable-size field, so that encoding or decoding needs one `struct` call. The two
directions use different kind codes, so a frame that is echoed back to its sender is detected.

A wrapper reads with `decode_to_wrapper`, a replica manager with `decode_from_wrapper`. This is a hot path: each encoder
is straight-line code around `struct`, and decoding a frame costs one call and one slice per variable-size field.
Sizes are therefore often literals. In an encoder, the literal is the layout's size without the 4 bytes of `length`. In
a decoder, it is the layout's size without the 5 bytes of the header, which begins at `start - 5`.

Source: docs/internals/formats/wrapper-protocol.md.
"""

import struct
from collections.abc import Callable, Mapping
from typing import Any, Generic, TypeVar

from exec_wrapper.protocol.wire import (
    EPOCH_BYTES,
    FRAME_BYTES_MAX,
    READ_PREFIXES_MAX,
    SEED_BYTES,
    TEXT_BYTES_MAX,
    Applied,
    ApplyUpdates,
    CancelState,
    Execute,
    Executed,
    Failed,
    FromWrapper,
    Hello,
    NextPart,
    Notice,
    OmitUpdates,
    Ping,
    Pong,
    Read,
    Readable,
    ReadDetached,
    ReadDone,
    Rewind,
    Rewound,
    SetPart,
    SetState,
    Stage,
    StatePart,
    StateSet,
    Sync,
    SyncBefore,
    Synced,
    TakeState,
    ToWrapper,
    Triable,
    Tried,
    Try,
    WireError,
    WrapperHello,
    new_tuple,
)

MAGIC = b"\xf5SPARE\r\n"
"""Starts the body of `Hello`, so that a wrapper can find the frame in a stream whose start it missed."""

KIND_HELLO = 0x01
KIND_PING = 0x02
KIND_EXECUTE = 0x03
KIND_APPLY_UPDATES = 0x04
KIND_TAKE_STATE = 0x05
KIND_NEXT_PART = 0x06
KIND_CANCEL_STATE = 0x07
KIND_SET_STATE = 0x08
KIND_SET_PART = 0x09
KIND_SYNC = 0x0A
KIND_OMIT_UPDATES = 0x0B
KIND_SYNC_BEFORE = 0x0C
KIND_REWIND = 0x0D
KIND_READ = 0x0E
KIND_TRY = 0x0F
KIND_STAGE = 0x10
KIND_WRAPPER_HELLO = 0x41
KIND_PONG = 0x42
KIND_EXECUTED = 0x43
KIND_APPLIED = 0x44
KIND_SYNCED = 0x45
KIND_STATE_PART = 0x46
KIND_STATE_SET = 0x47
KIND_FAILED = 0x48
KIND_REWOUND = 0x49
KIND_READABLE = 0x4A
KIND_READ_DONE = 0x4B
KIND_NOTICE = 0x4C
KIND_READ_DETACHED = 0x4D
KIND_TRIABLE = 0x4E
KIND_TRIED = 0x4F

HEADER_LAYOUT = struct.Struct(">IB")
HELLO_LAYOUT = struct.Struct(">IB8s16s16sHII")
EXECUTE_LAYOUT = struct.Struct(">IBQQQ32s")
TRY_LAYOUT = struct.Struct(">IBQQ32s")
APPLY_UPDATES_LAYOUT = struct.Struct(">IBQQI")
UPDATE_LAYOUT = struct.Struct(">QI")
TAKE_STATE_LAYOUT = struct.Struct(">IBQQI")
NUMBER_LAYOUT = struct.Struct(">IBQ")
COUNT_LAYOUT = struct.Struct(">IBI")
SET_STATE_LAYOUT = struct.Struct(">IBQI")
SET_PART_LAYOUT = struct.Struct(">IBIB")
WRAPPER_HELLO_LAYOUT = struct.Struct(">IB16sHQIB")
EXECUTED_LAYOUT = struct.Struct(">IBQI")
STATE_PART_LAYOUT = struct.Struct(">IBQIB")
READABLE_LAYOUT = struct.Struct(">IBH")
READ_DONE_LAYOUT = struct.Struct(">IBQB")
TEXT_LENGTH_LAYOUT = struct.Struct(">H")

HEADER_BYTES = HEADER_LAYOUT.size
LENGTH_BYTES = 4
HELLO_PREFIX = HEADER_LAYOUT.pack(HELLO_LAYOUT.size - LENGTH_BYTES, KIND_HELLO) + MAGIC
"""The first bytes of every `Hello` frame."""
HELLO_BYTES = HELLO_LAYOUT.size
WRAPPER_HELLO_BYTES_MAX = WRAPPER_HELLO_LAYOUT.size + 3 * (TEXT_LENGTH_LAYOUT.size + TEXT_BYTES_MAX)
"""Size of the longest `WrapperHello` frame."""
EXECUTED_OVERHEAD_BYTES = EXECUTED_LAYOUT.size - LENGTH_BYTES
"""Bytes that an `Executed` frame adds to its reply and update, excluding the `length` field."""

# ── encoding ──


def encode_execute(previous: int, sequence: int, timestamp_us: int, seed: bytes, payload: bytes) -> bytes:
    """Return the same frame as `encode_frame(Execute(…))`, without allocating the message object.

    Raises:
        ValueError: `seed` is not `SEED_BYTES` long.
    """
    if len(seed) != SEED_BYTES:
        raise ValueError(f"a seed must have {SEED_BYTES} bytes, not {len(seed)}")
    length = 57 + len(payload)
    return EXECUTE_LAYOUT.pack(length, KIND_EXECUTE, previous, sequence, timestamp_us, seed) + payload


def encode_executed(sequence: int, reply: bytes, update: bytes) -> bytes:
    """Return the same frame as `encode_frame(Executed(…))`, without allocating the message object."""
    reply_bytes = len(reply)
    length = 13 + reply_bytes + len(update)
    return b"".join((EXECUTED_LAYOUT.pack(length, KIND_EXECUTED, sequence, reply_bytes), reply, update))


def encode_read_done(token: int, is_answered: bool, reply: bytes) -> bytes:
    """Return the same frame as `encode_frame(ReadDone(…))`, without allocating the message object."""
    return READ_DONE_LAYOUT.pack(10 + len(reply), KIND_READ_DONE, token, is_answered) + reply


def _encode_read(message: Read) -> bytes:
    token, sequence, timestamp_us, seed, payload = message
    if len(seed) != SEED_BYTES:
        raise ValueError(f"a seed must have {SEED_BYTES} bytes, not {len(seed)}")
    return EXECUTE_LAYOUT.pack(57 + len(payload), KIND_READ, token, sequence, timestamp_us, seed) + payload


def _encode_try(message: Try) -> bytes:
    sequence, timestamp_us, seed, request = message
    seed = _exactly(seed, SEED_BYTES, "a seed")
    return TRY_LAYOUT.pack(49 + len(request), KIND_TRY, sequence, timestamp_us, seed) + request


def _encode_tried(message: Tried) -> bytes:
    sequence, reply, update = message
    length = 13 + len(reply) + len(update)
    return b"".join((EXECUTED_LAYOUT.pack(length, KIND_TRIED, sequence, len(reply)), reply, update))


def _encode_readable(message: Readable) -> bytes:
    prefixes = b"".join(TEXT_LENGTH_LAYOUT.pack(len(prefix)) + prefix for prefix in message.prefixes)
    return READABLE_LAYOUT.pack(3 + len(prefixes), KIND_READABLE, message.lanes) + prefixes


def _encode_hello(message: Hello) -> bytes:
    epoch = _exactly(message.epoch, EPOCH_BYTES, "an epoch")
    former_epoch = _exactly(message.former_epoch, EPOCH_BYTES, "an epoch")
    limits = (message.protocol, message.frame_bytes_max, message.state_part_bytes_max)
    return HELLO_LAYOUT.pack(HELLO_LAYOUT.size - LENGTH_BYTES, KIND_HELLO, MAGIC, former_epoch, epoch, *limits)


def _encode_apply_updates(message: ApplyUpdates) -> bytes:
    chunks = [b""]
    length = APPLY_UPDATES_LAYOUT.size - LENGTH_BYTES
    for sequence, update in message.updates:
        update_bytes = len(update)
        chunks.append(UPDATE_LAYOUT.pack(sequence, update_bytes))
        chunks.append(update)
        length += 12 + update_bytes
    header = (length, KIND_APPLY_UPDATES, message.previous, message.up_to, len(message.updates))
    chunks[0] = APPLY_UPDATES_LAYOUT.pack(*header)
    return b"".join(chunks)


def _encode_set_part(message: SetPart) -> bytes:
    length = SET_PART_LAYOUT.size - LENGTH_BYTES + len(message.data)
    return SET_PART_LAYOUT.pack(length, KIND_SET_PART, message.index, message.is_last) + message.data


def _encode_wrapper_hello(message: WrapperHello) -> bytes:
    epoch = _exactly(message.epoch, EPOCH_BYTES, "an epoch")
    texts = b"".join(_encode_text(text) for text in (message.service, message.version, message.image))
    length = WRAPPER_HELLO_LAYOUT.size - LENGTH_BYTES + len(texts)
    numbers = (message.protocol, message.cursor, message.state_format, message.is_snapshot_concurrent)
    return WRAPPER_HELLO_LAYOUT.pack(length, KIND_WRAPPER_HELLO, epoch, *numbers) + texts


def _encode_state_part(message: StatePart) -> bytes:
    length = STATE_PART_LAYOUT.size - LENGTH_BYTES + len(message.data)
    header = (length, KIND_STATE_PART, message.point, message.index, message.is_last)
    return STATE_PART_LAYOUT.pack(*header) + message.data


def _encode_failed(message: Failed) -> bytes:
    text = bounded_text(message.text).encode()
    return HEADER_LAYOUT.pack(1 + len(text), KIND_FAILED) + text


def _encode_notice(message: Notice) -> bytes:
    texts = _encode_text(message.kind) + _encode_text(bounded_text(message.text))
    return HEADER_LAYOUT.pack(1 + len(texts), KIND_NOTICE) + texts


def _encode_text(text: str) -> bytes:
    data = text.encode()
    if len(data) > TEXT_BYTES_MAX:
        raise ValueError(f"a text field may have at most {TEXT_BYTES_MAX} bytes, not {len(data)}")
    return TEXT_LENGTH_LAYOUT.pack(len(data)) + data


def _exactly(data: bytes, size: int, name: str) -> bytes:
    # `struct` would silently pad or truncate the value.
    if len(data) != size:
        raise ValueError(f"{name} must have {size} bytes, not {len(data)}")
    return data


def bounded_text(text: str) -> str:
    """Return `text`, truncated to at most `TEXT_BYTES_MAX` bytes of valid UTF-8."""
    return text.encode("utf-8", "replace")[:TEXT_BYTES_MAX].decode("utf-8", "ignore")


_ENCODERS: dict[type, Callable[[Any], bytes]] = {
    Hello: _encode_hello,
    Ping: lambda m: NUMBER_LAYOUT.pack(9, KIND_PING, m.token),
    Execute: lambda m: encode_execute(*m),
    ApplyUpdates: _encode_apply_updates,
    TakeState: lambda m: TAKE_STATE_LAYOUT.pack(21, KIND_TAKE_STATE, m.previous, m.point, m.state_format),
    NextPart: lambda m: COUNT_LAYOUT.pack(5, KIND_NEXT_PART, m.count),
    CancelState: lambda m: NUMBER_LAYOUT.pack(9, KIND_CANCEL_STATE, m.point),
    SetState: lambda m: SET_STATE_LAYOUT.pack(13, KIND_SET_STATE, m.point, m.state_format),
    SetPart: _encode_set_part,
    Sync: lambda m: HEADER_LAYOUT.pack(1, KIND_SYNC),
    OmitUpdates: lambda m: HEADER_LAYOUT.pack(1, KIND_OMIT_UPDATES),
    SyncBefore: lambda m: NUMBER_LAYOUT.pack(9, KIND_SYNC_BEFORE, m.cursor),
    Rewind: lambda m: NUMBER_LAYOUT.pack(9, KIND_REWIND, m.cursor),
    Rewound: lambda m: NUMBER_LAYOUT.pack(9, KIND_REWOUND, m.cursor),
    WrapperHello: _encode_wrapper_hello,
    Pong: lambda m: NUMBER_LAYOUT.pack(9, KIND_PONG, m.token),
    Executed: lambda m: encode_executed(*m),
    Applied: lambda m: NUMBER_LAYOUT.pack(9, KIND_APPLIED, m.up_to),
    Synced: lambda m: NUMBER_LAYOUT.pack(9, KIND_SYNCED, m.cursor),
    StatePart: _encode_state_part,
    StateSet: lambda m: NUMBER_LAYOUT.pack(9, KIND_STATE_SET, m.point),
    Failed: _encode_failed,
    Notice: _encode_notice,
    Read: _encode_read,
    Readable: _encode_readable,
    ReadDetached: lambda m: NUMBER_LAYOUT.pack(9, KIND_READ_DETACHED, m.token),
    ReadDone: lambda m: encode_read_done(*m),
    Try: _encode_try,
    Stage: lambda m: NUMBER_LAYOUT.pack(9 + len(m.update), KIND_STAGE, m.sequence) + m.update,
    Triable: lambda m: HEADER_LAYOUT.pack(1, KIND_TRIABLE),
    Tried: _encode_tried,
}


def encode_frame(message: ToWrapper | FromWrapper) -> bytes:
    """Return the frame of `message`.

    Raises:
        ValueError: a field has the wrong length.
        struct.error: a number does not fit its field.
    """
    return _ENCODERS[type(message)](message)


# ── decoding ──

BodyDecoder = Callable[[bytes, int, int], Any]
"""Decodes the frame whose body is `data[start:stop]`; its length field is at `start - HEADER_BYTES`."""


def _wrong_length(kind: str, size: int) -> WireError:
    return WireError(f"a {kind} frame cannot have a body of {size} bytes")


def _flag(value: int) -> bool:
    if value > 1:
        raise WireError(f"a flag must be 0 or 1, not {value}")
    return value == 1


def _fixed(layout: struct.Struct, make: Callable[..., Any], name: str) -> BodyDecoder:
    """Return the decoder for a fixed-size frame."""
    body_bytes = layout.size - HEADER_BYTES
    unpack_from = layout.unpack_from

    def decode(data: bytes, start: int, stop: int) -> Any:
        if stop - start != body_bytes:
            raise _wrong_length(name, stop - start)
        return make(*unpack_from(data, start - 5)[2:])

    return decode


def _decode_hello(data: bytes, start: int, stop: int) -> Hello:
    if stop - start != HELLO_LAYOUT.size - HEADER_BYTES:
        raise _wrong_length("Hello", stop - start)
    _, _, magic, former_epoch, epoch, *limits = HELLO_LAYOUT.unpack_from(data, start - HEADER_BYTES)
    if magic != MAGIC:
        raise WireError("a Hello frame has the wrong magic bytes")
    protocol, frame_bytes_max, part_bytes_max = limits
    return Hello(epoch, frame_bytes_max, part_bytes_max, protocol, former_epoch)


def _decode_execute(data: bytes, start: int, stop: int) -> Execute:
    if stop - start < 56:
        raise _wrong_length("Execute", stop - start)
    _, _, previous, sequence, timestamp_us, seed = EXECUTE_LAYOUT.unpack_from(data, start - 5)
    return new_tuple(Execute, (previous, sequence, timestamp_us, seed, data[start + 56 : stop]))


def _decode_read(data: bytes, start: int, stop: int) -> Read:
    if stop - start < 56:
        raise _wrong_length("Read", stop - start)
    _, _, token, sequence, timestamp_us, seed = EXECUTE_LAYOUT.unpack_from(data, start - 5)
    return new_tuple(Read, (token, sequence, timestamp_us, seed, data[start + 56 : stop]))


def _decode_try(data: bytes, start: int, stop: int) -> Try:
    if stop - start < 48:
        raise _wrong_length("Try", stop - start)
    _, _, sequence, timestamp_us, seed = TRY_LAYOUT.unpack_from(data, start - 5)
    return new_tuple(Try, (sequence, timestamp_us, seed, data[start + 48 : stop]))


def _decode_stage(data: bytes, start: int, stop: int) -> Stage:
    if stop - start < 8:
        raise _wrong_length("Stage", stop - start)
    return new_tuple(Stage, (NUMBER_LAYOUT.unpack_from(data, start - 5)[2], data[start + 8 : stop]))


def _decode_apply_updates(data: bytes, start: int, stop: int) -> ApplyUpdates:
    if stop - start < 20:
        raise _wrong_length("ApplyUpdates", stop - start)
    _, _, previous, up_to, count = APPLY_UPDATES_LAYOUT.unpack_from(data, start - 5)
    position = start + 20
    if count * 12 > stop - position:
        raise WireError(f"an ApplyUpdates frame announces {count} updates, which cannot fit in {stop - position} bytes")
    updates: list[tuple[int, bytes]] = []
    for _ in range(count):
        if stop - position < 12:
            raise WireError("an ApplyUpdates frame ends within an update")
        sequence, update_bytes = UPDATE_LAYOUT.unpack_from(data, position)
        begin = position + 12
        position = begin + update_bytes
        if position > stop:
            raise WireError("an ApplyUpdates frame ends within an update")
        updates.append((sequence, data[begin:position]))
    if position != stop:
        raise WireError("an ApplyUpdates frame has extra bytes after its last update")
    return ApplyUpdates(previous, up_to, tuple(updates))


def _decode_set_part(data: bytes, start: int, stop: int) -> SetPart:
    if stop - start < 5:
        raise _wrong_length("SetPart", stop - start)
    _, _, index, is_last = SET_PART_LAYOUT.unpack_from(data, start - 5)
    return SetPart(index, _flag(is_last), data[start + 5 : stop])


def _decode_wrapper_hello(data: bytes, start: int, stop: int) -> WrapperHello:
    fixed_bytes = WRAPPER_HELLO_LAYOUT.size - HEADER_BYTES
    if stop - start < fixed_bytes:
        raise _wrong_length("WrapperHello", stop - start)
    _, _, epoch, protocol, cursor, state_format, is_concurrent = WRAPPER_HELLO_LAYOUT.unpack_from(
        data, start - HEADER_BYTES
    )
    position = start + fixed_bytes
    service, position = _decode_text(data, position, stop)
    version, position = _decode_text(data, position, stop)
    image, position = _decode_text(data, position, stop)
    if position != stop:
        raise WireError("a WrapperHello frame has extra bytes after its last text field")
    return WrapperHello(epoch, cursor, state_format, _flag(is_concurrent), service, version, image, protocol)


def _decode_text(data: bytes, position: int, stop: int) -> tuple[str, int]:
    field, end = _decode_short(data, position, stop)
    return _utf8(field), end


def _decode_short(data: bytes, position: int, stop: int) -> tuple[bytes, int]:
    begin = position + TEXT_LENGTH_LAYOUT.size
    if begin > stop:
        raise WireError("a frame ends within a text field")
    end = begin + TEXT_LENGTH_LAYOUT.unpack_from(data, position)[0]
    if end > stop or end - begin > TEXT_BYTES_MAX:
        raise WireError(f"a text field of {end - begin} bytes exceeds its frame or the size limit")
    return data[begin:end], end


def _utf8(data: bytes) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        raise WireError("a text field is not UTF-8") from error


def _decode_executed(data: bytes, start: int, stop: int) -> Executed:
    if stop - start < 12:
        raise _wrong_length("Executed", stop - start)
    _, _, sequence, reply_bytes = EXECUTED_LAYOUT.unpack_from(data, start - 5)
    middle = start + 12 + reply_bytes
    if middle > stop:
        raise WireError("an Executed frame ends within its reply")
    return new_tuple(Executed, (sequence, data[start + 12 : middle], data[middle:stop]))


def _decode_tried(data: bytes, start: int, stop: int) -> Tried:
    if stop - start < 12:
        raise _wrong_length("Tried", stop - start)
    _, _, sequence, reply_bytes = EXECUTED_LAYOUT.unpack_from(data, start - 5)
    middle = start + 12 + reply_bytes
    if middle > stop:
        raise WireError("a Tried frame ends within its reply")
    return new_tuple(Tried, (sequence, data[start + 12 : middle], data[middle:stop]))


def _decode_readable(data: bytes, start: int, stop: int) -> Readable:
    if stop - start < 2:
        raise _wrong_length("Readable", stop - start)
    position = start + 2
    prefixes: list[bytes] = []
    while position < stop:
        if len(prefixes) == READ_PREFIXES_MAX:
            raise WireError(f"a Readable frame has more than {READ_PREFIXES_MAX} prefixes")
        prefix, position = _decode_short(data, position, stop)
        prefixes.append(prefix)
    return Readable(READABLE_LAYOUT.unpack_from(data, start - 5)[2], tuple(prefixes))


def _decode_read_done(data: bytes, start: int, stop: int) -> ReadDone:
    if stop - start < 9:
        raise _wrong_length("ReadDone", stop - start)
    _, _, token, is_answered = READ_DONE_LAYOUT.unpack_from(data, start - 5)
    return new_tuple(ReadDone, (token, is_answered == 1 or _flag(is_answered), data[start + 9 : stop]))


def _decode_state_part(data: bytes, start: int, stop: int) -> StatePart:
    if stop - start < 13:
        raise _wrong_length("StatePart", stop - start)
    _, _, point, index, is_last = STATE_PART_LAYOUT.unpack_from(data, start - 5)
    return StatePart(point, index, _flag(is_last), data[start + 13 : stop])


def _decode_failed(data: bytes, start: int, stop: int) -> Failed:
    if stop - start > TEXT_BYTES_MAX:
        raise _wrong_length("Failed", stop - start)
    return Failed(_utf8(data[start:stop]))


def _decode_notice(data: bytes, start: int, stop: int) -> Notice:
    kind, position = _decode_text(data, start, stop)
    text, position = _decode_text(data, position, stop)
    if position != stop:
        raise WireError("a Notice frame has extra bytes after its last text field")
    return Notice(kind, text)


_TO_WRAPPER: dict[int, BodyDecoder] = {
    KIND_HELLO: _decode_hello,
    KIND_PING: _fixed(NUMBER_LAYOUT, Ping, "Ping"),
    KIND_EXECUTE: _decode_execute,
    KIND_APPLY_UPDATES: _decode_apply_updates,
    KIND_TAKE_STATE: _fixed(TAKE_STATE_LAYOUT, TakeState, "TakeState"),
    KIND_NEXT_PART: _fixed(COUNT_LAYOUT, NextPart, "NextPart"),
    KIND_CANCEL_STATE: _fixed(NUMBER_LAYOUT, CancelState, "CancelState"),
    KIND_SET_STATE: _fixed(SET_STATE_LAYOUT, SetState, "SetState"),
    KIND_SET_PART: _decode_set_part,
    KIND_SYNC: _fixed(HEADER_LAYOUT, Sync, "Sync"),
    KIND_OMIT_UPDATES: _fixed(HEADER_LAYOUT, OmitUpdates, "OmitUpdates"),
    KIND_SYNC_BEFORE: _fixed(NUMBER_LAYOUT, SyncBefore, "SyncBefore"),
    KIND_REWIND: _fixed(NUMBER_LAYOUT, Rewind, "Rewind"),
    KIND_READ: _decode_read,
    KIND_TRY: _decode_try,
    KIND_STAGE: _decode_stage,
}

_FROM_WRAPPER: dict[int, BodyDecoder] = {
    KIND_WRAPPER_HELLO: _decode_wrapper_hello,
    KIND_PONG: _fixed(NUMBER_LAYOUT, Pong, "Pong"),
    KIND_EXECUTED: _decode_executed,
    KIND_APPLIED: _fixed(NUMBER_LAYOUT, Applied, "Applied"),
    KIND_SYNCED: _fixed(NUMBER_LAYOUT, Synced, "Synced"),
    KIND_STATE_PART: _decode_state_part,
    KIND_STATE_SET: _fixed(NUMBER_LAYOUT, StateSet, "StateSet"),
    KIND_FAILED: _decode_failed,
    KIND_REWOUND: _fixed(NUMBER_LAYOUT, Rewound, "Rewound"),
    KIND_READABLE: _decode_readable,
    KIND_READ_DONE: _decode_read_done,
    KIND_NOTICE: _decode_notice,
    KIND_READ_DETACHED: _fixed(NUMBER_LAYOUT, ReadDetached, "ReadDetached"),
    KIND_TRIABLE: _fixed(HEADER_LAYOUT, Triable, "Triable"),
    KIND_TRIED: _decode_tried,
}

Message = TypeVar("Message")


class FrameDecoder(Generic[Message]):
    """Incrementally decodes the frames of one direction.

    Input may be split anywhere. The decoder buffers at most one incomplete frame, so its memory use is bounded by
    `frame_bytes_max` plus one read.
    """

    def __init__(self, decoders: Mapping[int, BodyDecoder], frame_bytes_max: int = FRAME_BYTES_MAX) -> None:
        """Start at a frame boundary; `frame_bytes_max` bounds the `length` field."""
        self._decoders = decoders
        self.frame_bytes_max = frame_bytes_max
        self._pieces: list[bytes] = []
        self._pieces_bytes = 0
        self._needed_bytes = HEADER_BYTES
        self._error = ""

    @property
    def pending_bytes(self) -> int:
        """Number of buffered bytes of the current incomplete frame."""
        return self._pieces_bytes

    def feed(self, data: bytes) -> list[Message]:
        """Return the messages that `data` completes.

        Raises:
            WireError: the stream is malformed. The error's `messages` holds the valid messages before the offending
                bytes. Every later call raises too.
        """
        if self._error:
            raise WireError(self._error)
        if self._pieces:
            # Join only when the frame is complete, so that a long frame arriving in short reads takes linear time.
            self._pieces.append(data)
            self._pieces_bytes += len(data)
            if self._pieces_bytes < self._needed_bytes:
                return []
            data = b"".join(self._pieces)
        messages: list[Message] = []
        try:
            rest = self._decode(data, messages)
        except WireError as error:
            self._error = str(error)
            self._pieces = []
            self._pieces_bytes = 0
            error.messages = tuple(messages)
            raise
        self._pieces = [data[rest:]] if rest < len(data) else []
        self._pieces_bytes = len(data) - rest
        return messages

    def _decode(self, data: bytes, messages: list[Message]) -> int:
        """Append every complete message of `data`; return where the first incomplete frame begins."""
        decoders = self._decoders
        unpack_from = HEADER_LAYOUT.unpack_from
        frame_bytes_max = self.frame_bytes_max
        end = len(data)
        position = 0
        while end - position >= 5:
            length, kind = unpack_from(data, position)
            decode = decoders.get(kind)
            if decode is None:
                raise WireError(f"a frame of unknown kind 0x{kind:02x}")
            if not 1 <= length <= frame_bytes_max:
                raise WireError(f"a frame has {length} bytes; the allowed range is 1 to {frame_bytes_max}")
            stop = position + 4 + length
            if stop > end:
                self._needed_bytes = 4 + length
                return position
            messages.append(decode(data, position + 5, stop))
            position = stop
        self._needed_bytes = HEADER_BYTES
        return position


def decode_to_wrapper(frame_bytes_max: int = FRAME_BYTES_MAX) -> "FrameDecoder[ToWrapper]":
    """Return a decoder for the frames that a replica manager sends."""
    return FrameDecoder(_TO_WRAPPER, frame_bytes_max)


def decode_from_wrapper(frame_bytes_max: int = FRAME_BYTES_MAX) -> "FrameDecoder[FromWrapper]":
    """Return a decoder for the frames that a wrapper sends."""
    return FrameDecoder(_FROM_WRAPPER, frame_bytes_max)
