"""What a listener and a kept server say to each other about *streams*. No I/O.

A stream is a client's connection that outlasts its request: a WebSocket, an event stream, or any reply that is not
complete when the server is idle. The listener *tags* a request with a new id. If the server makes a stream of it, the
reply has only the *token* of the listener's lease. The listener then orders *visits*, which bring its clients' input
and take their output. A *ring* tells it when a visit is worth while.

Source: docs/internals/rules/streams.md.
"""

import re
import struct
from collections.abc import Iterator
from typing import NamedTuple

from exec_wrapper.protocol.http_messages import HttpReply
from exec_wrapper.protocol.wire import OPERATOR_PREFIX

KEY = "streams"
"""Begins the keys of their records."""
STREAMS_MAX = 2000
LEASE_S, RENEWAL_S = 30, 5
"""The server closes the streams of a listener that has not visited for so long, and a listener visits this often."""

# ── a request and its reply ──

HEADER = b"X-Spare-Stream"
ID_CHARACTERS = 16
"""A listener and a stream each have a random id of this many hexadecimal digits."""
TAG_BYTES = len(HEADER) + 2 * ID_CHARACTERS + len(b":  \r\n")
_TAG = re.compile(rb"%b: ([0-9a-f]{16}) ([0-9a-f]{16})" % HEADER)
_OPENED = re.compile(rb"HTTP/1\.1 200 OK\r\nDate: [^\r]*\r\n%b: (\w+)\r\n" % HEADER)


class Tag(NamedTuple):
    """Allows the server to make a stream of a request."""

    listener: str
    stream: str


def tagged(request: bytes, tag: Tag) -> bytes:
    """Return the request with the tag as its first header."""
    line = b"\r\n%b: %b %b\r\n" % (HEADER, tag.listener.encode(), tag.stream.encode())
    return request.replace(b"\r\n", line, 1)


def tag_in(lines: list[bytes]) -> Tag | None:
    """Return the tag of a request, given its request line and its header lines."""
    found = _TAG.fullmatch(lines[1]) if len(lines) > 1 else None
    return Tag(found[1].decode(), found[2].decode()) if found else None


def opened_reply(token: str) -> HttpReply:
    """Return the reply to a request that has become a stream."""
    return HttpReply(200, b"OK", [b"%b: %b" % (HEADER, token.encode())], [])


def is_opened(reply: HttpReply) -> bool:
    """Return whether it is an `opened_reply`."""
    return any(line.startswith(HEADER + b":") for line in reply.header_lines)


def token_in(reply: bytes) -> str:
    """Return the token of an `opened_reply` in canonical form, and nothing for any other reply."""
    found = _OPENED.match(reply)
    return found[1].decode() if found else ""


# ── events ──

DATA, END, CUT, SHUT = 1, 2, 3, 4
"""`END` says that a reply is complete, or that a client has gone. `CUT` ends a reply that is not complete.

`SHUT` says that a client sends no more. It may still read, or have gone. A stream's first event from the server is
`DATA`, which may be empty.
"""
_EVENT = struct.Struct(f">B{ID_CHARACTERS}sI")
EVENT_BYTES = _EVENT.size


class Event(NamedTuple):
    """Something that has happened on one stream, in either direction."""

    kind: int
    stream: str
    data: bytes = b""

    def encode(self) -> bytes:
        """Encoded events can be joined."""
        return _EVENT.pack(self.kind, self.stream.encode(), len(self.data)) + self.data


def events_in(encoded: bytes) -> Iterator[Event]:
    """Yield the events, up to one that is cut off."""
    end = 0
    while (start := end + EVENT_BYTES) <= len(encoded):
        kind, stream, size = _EVENT.unpack_from(encoded, end)
        if (end := start + size) <= len(encoded):
            yield Event(kind, stream.decode("latin-1"), encoded[start:end])


# ── visits ──

PREFIX = OPERATOR_PREFIX + b"visit\r\n"
"""A visit begins like an operator's request, so every release refuses it from a client."""
_VISIT = re.compile(re.escape(PREFIX) + rb"([0-9a-f]{16}) ([01]) ([\w.]{0,64})\r\n")
_VISITED = re.compile(rb"HTTP/1\.1 200 OK\r\n.*?\r\n\r\n(\w*) (\d+) ([01]) ([01]) ([\w.]*)\r\n", re.DOTALL)


class Visit(NamedTuple):
    """An ordered request of a listener."""

    listener: str
    events: bytes = b""
    starts_over: bool = False
    """The listener may have missed output, so its lease must end, with all its streams."""
    receipt: str = ""
    """That of its last visit."""

    def encode(self) -> bytes:
        """Return the payload."""
        return PREFIX + f"{self.listener} {self.starts_over:d} {self.receipt}\r\n".encode() + self.events


def decode_visit(payload: bytes) -> Visit | None:
    """Return None for any other request."""
    found = _VISIT.match(payload)
    return Visit(found[1].decode(), payload[found.end() :], found[2] == b"1", found[3].decode()) if found else None


class Visited(NamedTuple):
    """The result of a visit."""

    token: str
    """That of the listener's lease, if it has one. A stream with another token gets no new output."""
    sequence: int
    has_taken_input: bool
    """If not, the listener must bring it again."""
    has_more: bool
    events: bytes
    receipt: str = ""
    """Says how much output the lease has handed out."""

    def reply(self) -> HttpReply:
        """Return the reply to the visit."""
        line = f"{self.token} {self.sequence} {self.has_taken_input:d} {self.has_more:d} {self.receipt}\r\n"
        return HttpReply(200, b"OK", [], [line.encode(), self.events])


def decode_visited(reply: bytes) -> Visited | None:
    """Return None if the visit has failed."""
    found = _VISITED.match(reply)
    if found is None:
        return None
    token, sequence, has_taken_input, has_more, receipt = (field.decode() for field in found.groups())
    return Visited(token, int(sequence), has_taken_input == "1", has_more == "1", bytes(reply[found.end() :]), receipt)


def origin_in(receipt: str) -> str:
    """Return the first token of the lease that has issued a receipt, or nothing if there was no lease."""
    return receipt.partition(".")[0]


# ── rings ──

RING = "ring"
"""The kind of `Notice` whose text is a `Ring`."""
_RING = re.compile(r"([0-9a-f]{16}) ([0-9]{1,20}) ([0-9]{1,3})")


class Ring(NamedTuple):
    """One domain's claim that a listener should visit. A wrong one costs a visit, and a missing one costs time."""

    listener: str
    sequence: int
    """A visit up to this position has come too early."""
    delay_ms: int

    def encode(self) -> str:
        """Return the text of the notice."""
        return " ".join(map(str, self))


def decode_ring(text: str) -> Ring | None:
    """Return None if the text is malformed."""
    found = _RING.fullmatch(text)
    return Ring(found[1], int(found[2]), int(found[3])) if found else None
