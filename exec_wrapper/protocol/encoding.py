"""Encodes messages as frames. This is a hot path, so each encoder is straight-line code around `struct`."""

from typing import Any, Callable, Dict, Union

from exec_wrapper.protocol.layout import (
    APPLY_UPDATES_LAYOUT,
    COUNT_LAYOUT,
    EXECUTE_LAYOUT,
    EXECUTED_LAYOUT,
    HEADER_LAYOUT,
    HELLO_LAYOUT,
    KIND_APPLIED,
    KIND_APPLY_UPDATES,
    KIND_CANCEL_STATE,
    KIND_EXECUTE,
    KIND_EXECUTED,
    KIND_FAILED,
    KIND_HELLO,
    KIND_NEXT_PART,
    KIND_NOTICE,
    KIND_OMIT_UPDATES,
    KIND_PING,
    KIND_PONG,
    KIND_READ,
    KIND_READ_DONE,
    KIND_READABLE,
    KIND_REWIND,
    KIND_REWOUND,
    KIND_SET_PART,
    KIND_SET_STATE,
    KIND_STATE_PART,
    KIND_STATE_SET,
    KIND_SYNC,
    KIND_SYNC_BEFORE,
    KIND_SYNCED,
    KIND_TAKE_STATE,
    KIND_WRAPPER_HELLO,
    LENGTH_BYTES,
    MAGIC,
    NUMBER_LAYOUT,
    READ_DONE_LAYOUT,
    READABLE_LAYOUT,
    SET_PART_LAYOUT,
    SET_STATE_LAYOUT,
    STATE_PART_LAYOUT,
    TAKE_STATE_LAYOUT,
    TEXT_LENGTH_LAYOUT,
    UPDATE_LAYOUT,
    WRAPPER_HELLO_LAYOUT,
)
from exec_wrapper.protocol.wire import (
    EPOCH_BYTES,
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
    ReadDone,
    Rewind,
    Rewound,
    SetPart,
    SetState,
    StatePart,
    StateSet,
    Sync,
    SyncBefore,
    Synced,
    TakeState,
    ToWrapper,
    WrapperHello,
)


def encode_execute(previous: int, sequence: int, timestamp_us: int, seed: bytes, payload: bytes) -> bytes:
    """Return the same frame as `encode_frame(Execute(…))`, without allocating the message object.

    Raises:
        ValueError: `seed` is not `SEED_BYTES` long.
    """
    if len(seed) != SEED_BYTES:
        raise ValueError("a seed must have %d bytes, not %d" % (SEED_BYTES, len(seed)))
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
        raise ValueError("a seed must have %d bytes, not %d" % (SEED_BYTES, len(seed)))
    return EXECUTE_LAYOUT.pack(57 + len(payload), KIND_READ, token, sequence, timestamp_us, seed) + payload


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
        raise ValueError("a text field may have at most %d bytes, not %d" % (TEXT_BYTES_MAX, len(data)))
    return TEXT_LENGTH_LAYOUT.pack(len(data)) + data


def _exactly(data: bytes, size: int, name: str) -> bytes:
    # `struct` would silently pad or truncate the value.
    if len(data) != size:
        raise ValueError("%s must have %d bytes, not %d" % (name, size, len(data)))
    return data


def bounded_text(text: str) -> str:
    """Return `text`, truncated to at most `TEXT_BYTES_MAX` bytes of valid UTF-8."""
    return text.encode("utf-8", "replace")[:TEXT_BYTES_MAX].decode("utf-8", "ignore")


_ENCODERS: Dict[type, Callable[[Any], bytes]] = {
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
    ReadDone: lambda m: encode_read_done(*m),
}


def encode_frame(message: Union[ToWrapper, FromWrapper]) -> bytes:
    """Return the frame of `message`.

    Raises:
        ValueError: a field has the wrong length.
        struct.error: a number does not fit its field.
    """
    return _ENCODERS[type(message)](message)
