"""The *mark* of an SQL or NFS request whose sender a manager has checked, so that it needs no signature. No I/O.

    checked request = PREFIX, `R` or `W`, CRLF, `!`, two public keys (32 bytes each), the request without signatures

The mark says that the sender has the private halves of both keys. They are equal unless a rotation is under way. It
begins like an operator's request, so a manager refuses it from a client. The `!` is where such a
request has its JSON, so no image takes the rest for a management command.

Source: docs/internals/rules.md, N1 to N4.
"""

import re
from collections.abc import Sequence

from exec_wrapper.protocol.operator_requests import SCHEDULE, OperatorRequest
from exec_wrapper.protocol.wire import OPERATOR_PREFIX

PREFIX = OPERATOR_PREFIX + b"checked "
READ_PREFIX, WRITE_PREFIX = PREFIX + b"R\r\n!", PREFIX + b"W\r\n!"
"""Only a request with the second may change the state."""
KEY_BYTES = 32
MARK_BYTES = len(READ_PREFIX) + 2 * KEY_BYTES

KEY_QUESTION = OperatorRequest(SCHEDULE, "front-key").encode()
"""A manager asks which key the image accepts in a mark. An image that knows no marks answers with its periodic jobs, or
with an error. Any other kind of request would make an older SQL image drop its connections."""
_KEY_REPLY = b"HTTP/1.1 204 No Content\r\nX-Spare-Front-Key: %s\r\n\r\n"


def encode_mark(keys: Sequence[bytes], *, is_read: bool) -> bytes:
    """Return the mark for a sender with one or two keys."""
    return (READ_PREFIX if is_read else WRITE_PREFIX) + keys[0] + keys[-1]


def is_checked(payload: bytes) -> bool:
    """Return whether a payload begins like a mark."""
    return payload[: len(PREFIX)] == PREFIX


def is_checked_for(key: bytes, payload: bytes) -> bool:
    """Return whether a payload has a mark with this key."""
    second = MARK_BYTES - KEY_BYTES
    return is_checked(payload) and key in (payload[second - KEY_BYTES : second], payload[second:MARK_BYTES])


def without_mark(payload: bytes) -> bytes:
    """Return the request in a payload, or in the beginning of one, whether or not it has a mark."""
    return payload[MARK_BYTES:] if is_checked(payload) else payload


def encode_key_reply(key: bytes) -> bytes:
    """Return the reply to `KEY_QUESTION`."""
    return _KEY_REPLY % key.hex().encode()


def decode_key_reply(reply: bytes) -> bytes:
    """Return the key, or nothing if the reply is from an image that knows no marks."""
    match = re.fullmatch(_KEY_REPLY % b"([0-9a-f]{64})", reply)
    return bytes.fromhex(match[1].decode()) if match else b""
