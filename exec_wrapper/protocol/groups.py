"""The *envelope*, in which several HTTP requests are ordered as one, and its reply. No I/O.

    envelope = PREFIX, a description for the operator, CRLF, member*
    reply    = _REPLIES, the reply to a member*

A *member* is one of the requests. Each member and each reply has its length on a line before it. There may be fewer
replies than members: the members without a reply are the last ones, and have had no effect. An envelope begins like an
operator's request, so every release refuses it from a client.

Source: docs/internals/rules.md, W1 to W4.
"""

import re
from collections.abc import Sequence

from exec_wrapper.protocol.wire import GATEWAY_PREFIX, OPERATOR_PREFIX

PREFIX = OPERATOR_PREFIX + b"group "
MEMBERS_MAX = 16
MEMBER_BYTES_MAX = 16 * 1024
TOTAL_BYTES_MAX = 63 * 1024
"""Of all members. A server keeps 64 KiB of a disputed request, and can mask only the credentials in those."""
STEP_US = 101
"""The time between two members. Each call of PHP's uniqid() advances the clock, which must not reach the next."""
METHODS = (b"POST ", b"PUT ", b"PATCH ", b"DELETE ")
"""Requests that usually write."""
_REPLIES = b"SPARE-GROUP\r\n"
_DESCRIPTION_BYTES_MAX = 170
"""A manager reads the first 200 bytes of a request to name it."""
_LENGTH = re.compile(rb"\r\n([0-9]{1,10})\r\n")


def is_envelope(payload: bytes) -> bool:
    """Return whether a payload begins like an envelope."""
    return payload[: len(PREFIX)] == PREFIX


def can_be_member(payload: bytes) -> bool:
    """Return whether a request may travel in an envelope. Those of an operator or a gateway may not."""
    start = bytes(payload[: len(GATEWAY_PREFIX)])
    return len(payload) <= MEMBER_BYTES_MAX and start.startswith(METHODS) and start != GATEWAY_PREFIX


def encode_envelope(members: Sequence[bytes], names: Sequence[str] = ()) -> bytes:
    """Return an envelope. Events and the archive show the `names` of its members, which must hold no secret."""
    description = (f"of {len(members)}: {', '.join(dict.fromkeys(names))}").encode()
    return PREFIX + description[:_DESCRIPTION_BYTES_MAX] + b"\r\n" + _join(members)


def decode_envelope(payload: bytes) -> list[bytes] | None:
    """Return the members, or None unless the payload is a valid envelope."""
    if not is_envelope(payload) or len(payload) > TOTAL_BYTES_MAX + 1024:
        return None
    body = bytes(payload).partition(b"\r\n")[2]
    members = _split(body)
    return members if members and _join(members) == body and all(map(can_be_member, members)) else None


def encode_replies(replies: Sequence[bytes]) -> bytes:
    """Return the reply to an envelope."""
    return _REPLIES + _join(replies)


def decode_replies(reply: bytes) -> list[bytes]:
    """Return the replies to the members that were executed. An adapter that refuses an envelope replies in HTTP."""
    return _split(reply[len(_REPLIES) :]) if reply[: len(_REPLIES)] == _REPLIES else []


def messages_in(data: bytes) -> list[bytes]:
    """Return the HTTP messages in an envelope or in its reply, which may be cut off; none for any other data."""
    return _split(data.partition(b"\r\n")[2]) if is_envelope(data) else decode_replies(data)


def _join(messages: Sequence[bytes]) -> bytes:
    return b"".join(part for message in messages for part in (b"\r\n%d\r\n" % len(message), message))


def _split(data: bytes) -> list[bytes]:
    messages: list[bytes] = []
    position = 0
    while len(messages) < MEMBERS_MAX and (length := _LENGTH.match(data, position)):
        position = length.end() + int(length[1])
        messages.append(data[length.end() : position])
    return messages
