"""Parses the PROXY protocol header (versions 1 and 2) that a load balancer sends first on a connection. No I/O.

Source: HAProxy, "The PROXY protocol", sections 2.1 and 2.2.
"""

import re
import struct
from ipaddress import ip_address

from replica_manager.intake.forwarding import Origin, parse_ip

_V1_START = b"PROXY "
_V1_BYTES_MAX = 107
_V1_LINE = re.compile(rb"PROXY (?:TCP[46] ([0-9A-Fa-f.:]+) [0-9A-Fa-f.:]+ [0-9]{1,5} [0-9]{1,5}|UNKNOWN.*)", re.DOTALL)
_V2_START = b"\r\n\r\n\x00\r\nQUIT\n"
_V2_HEAD = struct.Struct(">12sBBH")
_V2_LOCAL, _V2_PROXY = 0x20, 0x21
_V2_ADDRESS_BYTES = {0x1: 4, 0x2: 16}
"""The address size by address family. The source address comes first, then the destination, then both ports."""
_TLV_HEAD = struct.Struct(">BH")
_TLV_SSL, _CLIENT_SSL = 0x20, 0x01


class ProxyHeaderError(Exception):
    """Raised when a connection from a trusted proxy does not start with a valid header. The proxy is misconfigured."""


def read_proxy_header(data: bytes) -> tuple[Origin, int] | None:
    """Parse the header at the start of `data`. Return the client and the header's length, or None if it is incomplete.

    The client's address is None if the proxy connects on its own behalf, as in a health check.

    Raises:
        ProxyHeaderError: `data` does not start with a valid header.
    """
    if _V1_START.startswith(data[: len(_V1_START)]):
        return _read_version_1(data)
    if _V2_START.startswith(data[: len(_V2_START)]):
        return _read_version_2(data)
    raise ProxyHeaderError("a trusted proxy sent no PROXY protocol header")


def _read_version_1(data: bytes) -> tuple[Origin, int] | None:
    end = data.find(b"\r\n", 0, _V1_BYTES_MAX)
    if end < 0 and len(data) < _V1_BYTES_MAX:
        return None
    found = _V1_LINE.fullmatch(data, 0, max(end, 0))
    address = parse_ip(found[1].decode()) if found is not None and found[1] else None
    if found is None or (found[1] and address is None):
        raise ProxyHeaderError("the PROXY protocol line is malformed")
    return Origin(address), end + 2


def _read_version_2(data: bytes) -> tuple[Origin, int] | None:
    if len(data) < _V2_HEAD.size:
        return None
    _, command, family, length = _V2_HEAD.unpack_from(data)
    if command not in (_V2_LOCAL, _V2_PROXY):
        raise ProxyHeaderError("the PROXY protocol header has an unknown version or command")
    end = _V2_HEAD.size + length
    if len(data) < end:
        return None
    size = _V2_ADDRESS_BYTES.get(family >> 4)
    if command == _V2_LOCAL or size is None:
        return Origin(None), end
    body = data[_V2_HEAD.size : end]
    if length < 2 * size + 4:
        raise ProxyHeaderError("the PROXY protocol header is too short for its addresses")
    return Origin(parse_ip(str(ip_address(body[:size]))), _has_used_tls(body[2 * size + 4 :])), end


def _has_used_tls(fields: bytes) -> bool:
    position = 0
    while position + _TLV_HEAD.size < len(fields):
        kind, length = _TLV_HEAD.unpack_from(fields, position)
        position += _TLV_HEAD.size
        if kind == _TLV_SSL and length:
            return bool(fields[position] & _CLIENT_SSL)
        position += length
    return False
