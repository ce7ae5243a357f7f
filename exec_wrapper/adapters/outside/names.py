"""The name server of a domain that may call any public host, or has Go programs. No I/O.

Source: RFC 1035, section 4.1.
"""

import socket
import struct
from typing import Callable

from exec_wrapper.protocol.outside_messages import is_public_name

_HEADER = struct.Struct("!6H")
_IS_ANSWER, _OPERATION, _WANTS_RECURSION = 0x8000, 0x7800, 0x0100
_ANSWER_FLAGS = _IS_ANSWER | 0x0400 | 0x0080  # It is authoritative, and recursion is available.
_FORMAT_ERROR, _NO_SUCH_NAME = 1, 3
_IPV4_QUESTION = b"\0\1\0\1"
_LABEL_BYTES_MAX = 63


def answer_query(query: bytes, address: str, on_unknown: Callable[[str], None] = lambda _name: None) -> bytes:
    """Give every public name one IPv4 address and no other record. Return nothing for a packet that is no query.

    Without an `address`, no name exists, and `on_unknown` gets the public ones.
    """
    if len(query) < _HEADER.size:
        return b""
    identity, flags, question_count = _HEADER.unpack_from(query)[:3]
    if flags & _IS_ANSWER:
        return b""
    labels, end = [], _HEADER.size
    while end < len(query) and 0 < query[end] <= _LABEL_BYTES_MAX:
        labels.append(query[end + 1 : end + 1 + query[end]].decode("latin-1"))
        end += 1 + query[end]
    own_flags = _ANSWER_FLAGS | flags & (_OPERATION | _WANTS_RECURSION)
    if flags & _OPERATION or question_count != 1 or len(query) < end + 5 or query[end]:
        return _HEADER.pack(identity, own_flags | _FORMAT_ERROR, 0, 0, 0, 0)
    question, record = query[_HEADER.size : end + 5], b""
    if not is_public_name(".".join(labels)):
        own_flags |= _NO_SUCH_NAME
    elif not address:
        own_flags |= _NO_SUCH_NAME
        on_unknown(".".join(labels).lower())
    elif question.endswith(_IPV4_QUESTION):
        # Its lifetime is 0, so that a process that has asked before does the same as a new one.
        record = b"\xc0\x0c" + _IPV4_QUESTION + struct.pack("!IH", 0, 4) + socket.inet_aton(address)
    return _HEADER.pack(identity, own_flags, 1, bool(record), 0, 0) + question + record
