"""Byte strings that are too large to be copied freely: uploads, their updates, and large replies. Pure.

A large value is collected in a `ValueBuffer`. In a running server the buffer is a file (`intake.value_spool`), and the
value is a read-only `memoryview` of its mapping, which is passed wherever `bytes` are expected. A view supports `len`,
slices, `==`, hashing, `join` and msgspec. Code that needs a method of `bytes` copies the part that it reads:
`bytes(value[:n])`.

See docs/internals/decisions.md, 0031.
"""

from collections.abc import Callable, Iterator
from typing import Protocol, cast

import msgspec

LARGE_BYTES = 1024 * 1024
"""A value above this size is kept in a file."""
PIECE_BYTES = 256 * 1024
"""A large value is copied, compared and sent in pieces of this size."""

_FIXARRAY, _FIXARRAY_MASK = 0x90, 0xF0
_BIN_32 = 0xC6
_BIN_32_HEADER_BYTES = 5
"""Source: the msgpack specification, `bin 32`: the format of byte strings from 64 KiB on."""


_fields_decoder = msgspec.msgpack.Decoder(list[msgspec.Raw])


class ValueBuffer(Protocol):
    """Collects one value. No method raises."""

    def __len__(self) -> int:
        """Return the number of bytes collected."""

    @property
    def memory_bytes(self) -> int:
        """The number of collected bytes that are held in memory."""

    def append(self, data: bytes) -> None:
        """Add a copy of `data`."""

    def value(self) -> bytes:
        """Return the bytes collected so far; later calls of `append` do not change the result."""


NewBuffer = Callable[[], ValueBuffer]


class MemoryBuffer:
    """A `ValueBuffer` in memory."""

    def __init__(self) -> None:
        """Start empty."""
        self._pieces: list[bytes] = []
        self.memory_bytes = 0

    def __len__(self) -> int:
        """Return the number of bytes collected."""
        return self.memory_bytes

    def append(self, data: bytes) -> None:
        """Add a copy of `data`."""
        self._pieces.append(bytes(data))
        self.memory_bytes += len(data)

    def value(self) -> bytes:
        """Return the bytes collected so far."""
        self._pieces = [b"".join(self._pieces)]
        return self._pieces[0]


def is_view(value: object) -> bool:
    """Return whether a value is a view, which normally occupies disk space and no memory."""
    return type(value) is memoryview


def view_of(value: bytes) -> bytes:
    """Return `value` as a view, so that slicing it does not copy."""
    return cast(bytes, memoryview(value))


def compact(value: bytes) -> bytes:
    """Copy a small slice of a large value to `bytes`, so that it does not keep the whole value alive."""
    return value if len(value) > LARGE_BYTES else bytes(value)


def collect(new_buffer: NewBuffer, *parts: bytes) -> bytes:
    """Return the parts as one value."""
    buffer = new_buffer()
    for part in parts:
        buffer.append(part)
    return buffer.value()


def pieces_of(value: bytes) -> Iterator[bytes]:
    """Yield copies of consecutive pieces of `value`."""
    for start in range(0, len(value), PIECE_BYTES):
        yield bytes(value[start : start + PIECE_BYTES])


def is_equal(one: bytes, other: bytes) -> bool:
    """Compare two values; `==` compares views byte by byte, which is twenty times slower."""
    if len(one) != len(other):
        return False
    if len(one) <= PIECE_BYTES:
        return one == other
    return all(left == right for left, right in zip(pieces_of(one), pieces_of(other), strict=True))


def decode_in_place[StructT: msgspec.Struct](decode: Callable[[bytes], StructT], data: bytes) -> StructT:
    """Decode a tagged, array-like struct; its large byte strings are views of `data` instead of copies.

    Raises:
        msgspec.DecodeError: as `decode` does.
    """
    if not data or data[0] & _FIXARRAY_MASK != _FIXARRAY:
        return decode(data)  # no message of ours is a longer array, and one could have millions of items
    raws = _fields_decoder.decode(data)
    views = {
        index: memoryview(raw)[_BIN_32_HEADER_BYTES:]
        for index, raw in enumerate(raws)
        if len(raw) > LARGE_BYTES + _BIN_32_HEADER_BYTES and memoryview(raw)[0] == _BIN_32
    }
    decoded = decode(msgspec.msgpack.encode([b"" if index in views else raw for index, raw in enumerate(raws)]))
    names = ("tag", *decoded.__struct_fields__)
    return msgspec.structs.replace(decoded, **{names[index]: view for index, view in views.items()})


def encode_in_parts(message: msgspec.Struct) -> list[bytes]:
    """Return the encoding of a tagged, array-like struct as consecutive parts; large byte strings are not copied."""
    fields = (message.__struct_config__.tag, *msgspec.structs.astuple(message))
    assert len(fields) < 16, "the header of a longer array has more than one byte"
    parts = [bytes((_FIXARRAY | len(fields),))]
    for value in fields:
        if isinstance(value, bytes | memoryview) and len(value) > LARGE_BYTES:
            parts += [bytes((_BIN_32,)) + len(value).to_bytes(4), cast(bytes, value)]
        else:
            parts.append(msgspec.msgpack.encode(value))
    return parts


ENTRY_BYTES_MAX = 1000 * 1024
"""Maximum size of an agreement entry, so that every agreement message fits into 1 MiB."""
ENTRY_OVERHEAD_BYTES = 1024
"""Space reserved in an entry for the fields around a client's request: ids, numbers and random bytes."""
UNFRAGMENTED_BYTES_MAX = ENTRY_BYTES_MAX - ENTRY_OVERHEAD_BYTES
"""The largest request that a cell below protocol version 3 accepts."""
