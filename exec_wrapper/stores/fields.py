"""Length-prefixed byte strings: the encoding that updates and states are built from."""

import struct
from collections.abc import Iterable, Iterator

from exec_wrapper.stores.store import StoreError

_LENGTH = struct.Struct(">I")


def pack_fields(fields: Iterable[bytes]) -> bytes:
    """Concatenate the fields, each prefixed with its length."""
    pieces = []
    for field in fields:
        pieces += [_LENGTH.pack(len(field)), field]
    return b"".join(pieces)


def unpack_fields(data: bytes) -> list[bytes]:
    """Reverse `pack_fields`.

    Raises:
        StoreError: the data ends inside a field.
    """
    fields = []
    position = 0
    while position < len(data):
        start = position + _LENGTH.size
        position = start + int.from_bytes(data[position:start], "big")
        if position > len(data):
            raise StoreError("an update or a record is truncated")
        fields.append(data[start:position])
    return fields


def read_fields(parts: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the fields of packed data that was cut into parts at arbitrary positions.

    Raises:
        StoreError: the data ends inside a field.
    """
    buffer = bytearray()
    for part in parts:
        buffer += part
        while len(buffer) >= _LENGTH.size:
            end = _LENGTH.size + _LENGTH.unpack_from(buffer)[0]
            if len(buffer) < end:
                break
            yield bytes(buffer[_LENGTH.size : end])
            del buffer[:end]
    if buffer:
        raise StoreError("the state is truncated")
