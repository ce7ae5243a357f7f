"""The requests of a proxy to the cell, and their replies. docs/internals/design/fabric.md lists their fields."""

import struct
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from fabric_protos.common import common_pb2

from images.fabric_orderer.blocks import Header
from images.fabric_orderer.messages import Refused, Status, encode, parse

JOIN, APPEND, CUT, SIGN, CONFIGURE, CONFIRM, STATUS, BLOCK = (bytes([letter]) for letter in b"jacsukHB")
READS = (STATUS, BLOCK)
ITEMS_MAX = 256
"""The envelopes of one `APPEND`, and the blocks of one `SIGN`."""
NO_OPEN_BLOCK = 2**64 - 1
_NUMBER = struct.Struct(">Q")
_START = struct.Struct(">c32sQ32s")
_HEADER = struct.Struct(">QQ32s")
_ANSWERED, _REFUSED = b"\0", b"\1"


class Anchor(NamedTuple):
    """A block that the proxy has seen. The cell refuses a request unless the channel has that block."""

    channel_id: bytes
    """The hash of the genesis block's header."""
    number: int
    hash: bytes


def pack(fields: Iterable[bytes | int]) -> bytes:
    """Encode a list as Fabric's `BlockData`. Two such encodings, joined, are the encoding of both lists."""
    return encode(common_pb2.BlockData(data=[_NUMBER.pack(one) if isinstance(one, int) else one for one in fields]))


def unpack(data: bytes) -> list[bytes]:
    """Reverse `pack`, but leave numbers to `number_of`. Raises `Refused`."""
    return list(parse(common_pb2.BlockData, data).data)


def number_of(field: bytes) -> int:
    """Decode a number. Raises `Refused`."""
    if len(field) != _NUMBER.size:
        raise Refused("the request is malformed")
    return int.from_bytes(field, "big")


def pack_header(header: Header) -> bytes:
    """Encode a header as one field."""
    return _HEADER.pack(header.number, header.last_config, header.data_hash) + header.previous_hash


def header_of(field: bytes) -> Header:
    """Reverse `pack_header`."""
    number, last_config, data_hash = _HEADER.unpack_from(field)
    return Header(number, field[_HEADER.size :], data_hash, last_config)


def encode_request(kind: bytes, anchor: Anchor, fields: Iterable[bytes | int]) -> bytes:
    """Return the payload of a request."""
    return _START.pack(kind, *anchor) + pack(fields)


def decode_request(request: bytes) -> tuple[bytes, Anchor, list[bytes]]:
    """Reverse `encode_request`. Raises `Refused`."""
    if len(request) < _START.size:
        raise Refused("the request is malformed")
    kind, *anchor = _START.unpack_from(request)
    return kind, Anchor(*anchor), unpack(request[_START.size :])


def encode_reply(result: Sequence[bytes | int] | Refused) -> bytes:
    """Return the reply to a request."""
    if isinstance(result, Refused):
        return _REFUSED + pack([result.status, str(result).encode()])
    return _ANSWERED + pack(result)


def decode_reply(reply: bytes) -> list[bytes]:
    """Return the fields of a reply, or raise the cell's `Refused`."""
    if reply[:1] == _ANSWERED:
        return unpack(reply[1:])
    if reply[:1] == _REFUSED:
        status, reason = unpack(reply[1:])
        raise Refused(reason.decode(), Status(number_of(status)))
    reason_text = reply[:200].decode("ascii", "replace")  # The record store's own, or that of another service.
    raise Refused(f"the cell has replied {reason_text!a}", Status.SERVICE_UNAVAILABLE)
