"""Renders a listener's visit and its reply as text: one line for each event, and the messages in it. Pure.

Patterns find a credential only in whole, plain text. So compressed and binary data, and a part of a message, are
replaced by a marker. Source: RFC 6455, section 5.2, and `exec_wrapper.protocol.streams`.
"""

import re
from collections.abc import Iterator
from itertools import cycle, islice

from exec_wrapper.protocol import streams
from exec_wrapper.protocol.streams import CUT, DATA, END, EVENT_BYTES, SHUT, Event
from replica_manager.admin.masking import credentials_in, marker, mask

LINE = b"a visit for streams"
PARTS_MAX = 2000
"""The limit on the events that are shown, and on the messages in one of them."""
_ENDS = {END: b"ended", CUT: b"cut off", SHUT: b"stopped sending"}
_HEAD = re.compile(rb"HTTP/1\.1 \d{3} .{0,65536}?\r\n\r\n", re.DOTALL)
_CHUNK = re.compile(rb"([0-9a-f]{1,8})\r\n")
_WHOLE_FRAMES = (0x81, 0x82, 0x88, 0x89, 0x8A)
"""The first bytes of the frames that are neither compressed nor fragments."""
_LENGTH_BYTES = {126: 2, 127: 8}
_CONTROLS = re.compile(r"[\0-\x08\x0e-\x1f]")


class StreamEvidence:
    """One visit. The server may repeat its input, so output is shown only if all input can be searched."""

    def __init__(self, request: bytes | None, key: bytes) -> None:
        """`request` may be cut off, or missing."""
        self._key = key
        visit = streams.decode_visit(request or b"")
        events, rest = _split(visit.events if visit else b"")
        inputs = [_frames(event.data) for event in events]
        messages = [message for found in inputs for message in found or ()]
        self._is_searched = visit is not None and not rest and None not in inputs and all(map(_is_text, messages))
        self.known = credentials_in(b"\n".join(messages))
        self.request = LINE + b"\r\n" + (self._render(visit.events) if visit else marker(request or b"", key))

    def reply(self, reply: bytes) -> bytes | None:
        """Return the masked body of the reply, or None if that is not the result of a visit."""
        visited = streams.decode_visited(reply)
        if visited is None:
            return None
        facts = (f"{name}={value}" for name, value in visited._asdict().items() if name not in ("token", "events"))
        lease = marker(visited.token.encode(), self._key)
        return b"lease=%b %b\n%b" % (lease, " ".join(facts).encode(), self._render(visited.events))

    def _render(self, encoded: bytes) -> bytes:
        events, rest = _split(encoded)
        lines = [line for event in events for line in self._lines(event)]
        return b"\n".join([*lines, *[marker(rest, self._key)] * bool(rest)])

    def _lines(self, event: Event) -> Iterator[bytes]:
        name = b"stream %b: " % event.stream.encode()
        if event.kind != DATA:
            yield name + _ENDS.get(event.kind, b"event %d" % event.kind)
        head = _HEAD.match(event.data)
        body = event.data[head.end() :] if head else event.data
        known = self.known + credentials_in(head[0]) if head else self.known
        parts = _frames(body) or _chunks(body) or ([body] if head else None)
        for part in filter(None, [head and head[0], *(parts or ())]):
            yield name + (mask(part, self._key, known) if self._is_searched and _is_text(part) else self._hide(part))
        if body and not parts:
            yield name + self._hide(body)

    def _hide(self, data: bytes) -> bytes:
        return b"%b (%d bytes)" % (marker(data, self._key), len(data))


def _split(encoded: bytes) -> tuple[list[Event], bytes]:
    events = list(islice(streams.events_in(encoded), PARTS_MAX))
    return events, encoded[sum(EVENT_BYTES + len(event.data) for event in events) :]


def _is_text(data: bytes) -> bool:
    try:
        return not _CONTROLS.search(data.decode())
    except UnicodeDecodeError:
        return False


def _frames(data: bytes) -> list[bytes] | None:
    """Return the content of each frame, or None unless these are whole messages of a WebSocket."""
    contents: list[bytes] = []
    position = 0
    while position + 2 <= len(data) and data[position] in _WHOLE_FRAMES and len(contents) < PARTS_MAX:
        is_scrambled, length = divmod(data[position + 1], 0x80)
        key_at = position + 2 + _LENGTH_BYTES.get(length, 0)
        length = int.from_bytes(data[position + 2 : key_at]) if length in _LENGTH_BYTES else length
        start = key_at + 4 * is_scrambled
        content, position = data[start : start + length], start + length
        contents.append(bytes(map(int.__xor__, content, cycle(data[key_at:start]))) if is_scrambled else content)
    return contents if position == len(data) else None


def _chunks(data: bytes) -> list[bytes] | None:
    """Return their joined content, or None unless these are whole chunks."""
    contents: list[bytes] = []
    position = 0
    while (size := _CHUNK.match(data, position)) and len(contents) < PARTS_MAX:
        position = size.end() + int(size[1], 16) + 2
        contents.append(data[size.end() : position - 2])
    return [b"".join(contents)] if position == len(data) else None
