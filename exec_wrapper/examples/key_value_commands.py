"""The client protocol of the key-value service.

A request is `operation: u8 | field…`, a reply is `status: u8 | field…`, and an update is `change: u8 | field…`. A field
is `length: u32 | bytes`, big-endian. Keys and values are arbitrary bytes.

The error texts of `decode_fields` and `decode_count` become part of replies, on which replicas vote. Do not change
them.
"""

import struct
from collections.abc import Iterable, Iterator
from typing import NamedTuple

GET = b"G"
SET = b"S"
DELETE = b"D"
APPEND = b"A"
COMPARE_AND_SET = b"C"
SCAN = b"N"
ECHO = b"E"
STAMP = b"T"

OK = b"\x00"
NOT_FOUND = b"\x01"
MISMATCH = b"\x02"
BAD_REQUEST = b"\x03"
TOO_LARGE = b"\x04"

KEY_BYTES_MAX = 1024
VALUE_BYTES_MAX = 1024 * 1024
SCAN_ENTRIES_MAX = 1000
SCAN_BYTES_MAX = 1024 * 1024
"""A scan stops early so that its reply does not exceed this size, but returns at least one entry."""

_LENGTH = struct.Struct(">I")
_FIELD_LENGTH_BYTES = _LENGTH.size


class Reply(NamedTuple):
    """A decoded reply."""

    status: bytes
    """`OK`, `NOT_FOUND`, `MISMATCH`, `BAD_REQUEST` or `TOO_LARGE`."""
    fields: list[bytes]


def encode_get(key: bytes) -> bytes:
    """Encode a read of `key`. The reply is `OK` with the value, or `NOT_FOUND`."""
    return GET + encode_field(key)


def encode_set(key: bytes, value: bytes) -> bytes:
    """Encode a write of `value` to `key`. The reply is `OK`."""
    return SET + encode_field(key) + encode_field(value)


def encode_delete(key: bytes) -> bytes:
    """Encode the deletion of `key`. The reply is `OK` or `NOT_FOUND`."""
    return DELETE + encode_field(key)


def encode_append(key: bytes, value: bytes) -> bytes:
    """Encode an append to `key`, which is created if missing. The reply is `OK` with the new length as 8 bytes."""
    return APPEND + encode_field(key) + encode_field(value)


def encode_compare_and_set(key: bytes, value: bytes, expected: bytes | None) -> bytes:
    """Encode a write that succeeds only if the current value is `expected` (`None`: only if the key is missing).

    The reply is `OK`, or `MISMATCH` with the current value if there is one.
    """
    condition = b"" if expected is None else encode_field(expected)
    return COMPARE_AND_SET + encode_field(key) + encode_field(value) + condition


def encode_scan(start: bytes, count: int) -> bytes:
    """Encode a scan of up to `count` entries in key order from `start`. The reply is `OK` with keys and values."""
    return SCAN + encode_field(start) + encode_field(_LENGTH.pack(count))


def encode_echo(data: bytes) -> bytes:
    """Encode a request that changes nothing. The reply is `OK` with `data`."""
    return ECHO + encode_field(data)


def encode_stamp(key: bytes) -> bytes:
    """Encode a write of the agreed time (8 bytes, µs) and 8 random bytes to `key`. The reply is `OK` with the value."""
    return STAMP + encode_field(key)


def decode_reply(data: bytes) -> Reply:
    """Decode a reply into its status and fields.

    Raises:
        ValueError: `data` is not a valid reply.
    """
    if not data:
        raise ValueError("the reply is empty")
    return Reply(data[:1], decode_fields(data, 1))


def encode_field(data: bytes) -> bytes:
    """Return `data` prefixed with its length."""
    return _LENGTH.pack(len(data)) + data


def read_fields(parts: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the fields of data that was cut into parts at arbitrary positions, without joining the parts.

    Raises:
        ValueError: the last field is truncated.
    """
    rest = bytearray()
    for part in parts:
        rest += part
        while len(rest) >= _FIELD_LENGTH_BYTES:
            end = _FIELD_LENGTH_BYTES + _LENGTH.unpack_from(rest)[0]
            if end > len(rest):
                break
            yield bytes(rest[_FIELD_LENGTH_BYTES:end])
            del rest[:end]
    yield from decode_fields(bytes(rest), 0)


def decode_fields(data: bytes, position: int) -> list[bytes]:
    """Return the fields of `data` from `position` to its end.

    Raises:
        ValueError: the last field is truncated.
    """
    fields: list[bytes] = []
    end = len(data)
    while position < end:
        begin = position + _FIELD_LENGTH_BYTES
        if begin > end:
            raise ValueError("the end is within a length")
        position = begin + _LENGTH.unpack_from(data, begin - _FIELD_LENGTH_BYTES)[0]
        if position > end:
            raise ValueError("the end is within a field")
        fields.append(data[begin:position])
    return fields


def decode_count(data: bytes) -> int:
    """Return the integer in a 4-byte field.

    Raises:
        ValueError: the field has a different length.
    """
    if len(data) != _LENGTH.size:
        raise ValueError(f"a count has {_LENGTH.size} bytes, not {len(data)}")
    count: int = _LENGTH.unpack(data)[0]
    return count
