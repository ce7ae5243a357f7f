"""The operator's request for the quota of a record store, and its reply. No I/O.

Servers refuse such a payload from clients. The reply is HTTP, like that to every operator request.
"""

import re
from typing import Optional, Tuple

from exec_wrapper.protocol.wire import OPERATOR_PREFIX

QUOTA_BYTES_MAX = 10**18 - 1
UNKNOWN_REQUEST = b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n"

_REQUEST = OPERATOR_PREFIX + b"quota %d\r\n"
_REPLY = b"HTTP/1.1 204 No Content\r\nX-Spare-Usage: %d/%d\r\n\r\n"
_NUMBER = rb"(\d{1,18})"


def encode_quota_request(quota_bytes: int) -> bytes:
    """Return the payload that sets the quota. With 0, it only asks."""
    return _REQUEST % quota_bytes


def decode_quota_request(payload: bytes) -> Optional[int]:
    """Return the wanted quota, or None for any other request."""
    match = re.fullmatch(_REQUEST.replace(b"%d", _NUMBER), payload)
    return int(match[1]) if match else None


def encode_usage(used_bytes: int, quota_bytes: int) -> bytes:
    """Return the reply."""
    return _REPLY % (used_bytes, quota_bytes)


def decode_usage(reply: bytes) -> Optional[Tuple[int, int]]:
    """Return the used bytes and the quota, or None if the reply is from another kind of service."""
    match = re.fullmatch(_REPLY.replace(b"%d", _NUMBER), reply)
    return (int(match[1]), int(match[2])) if match else None
