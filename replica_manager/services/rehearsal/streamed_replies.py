"""Puts together the replies that a kept server sends on streams, from the requests and the visits. No I/O."""

import re
from collections.abc import Callable, Iterator
from typing import Final

from exec_wrapper.protocol import streams
from exec_wrapper.protocol.streams import DATA, END, Event, Tag, Visit
from replica_manager.intake.streamed_reply import StreamedReply

_REPLY_BYTES_MAX: Final = 64 << 20
_FIRST_LINES_BYTES: Final = 128 << 10
_OWN_LISTENER: Final = "0" * streams.ID_CHARACTERS
_PAUSES_S: Final = (0.001, 0.1, 0.4, 1.5, 3, 5)
"""The agreed time that passes before each visit for a reply. One that takes longer is taken for a long poll."""
_CHUNKED: Final = b"\r\nTransfer-Encoding: chunked"
_CHUNK_SIZE: Final = re.compile(rb"(?:\r\n)?([0-9a-f]+)\r\n")


def tag_of(payload: bytes) -> Tag | None:
    """Return the tag of a request, if it has one."""
    return streams.tag_in(payload[:_FIRST_LINES_BYTES].split(b"\r\n", 2))


def untagged(payload: bytes) -> bytes:
    """Return a request as its client has sent it."""
    tag = tag_of(payload)
    return payload.replace(streams.tagged(b"\r\n", tag), b"\r\n", 1) if tag else payload


class StreamedReplies[Label]:
    """A reply is *known* once either side has ended it, or once its head shows that it has no end."""

    def __init__(self) -> None:
        self._awaited: dict[str, tuple[Label, StreamedReply, bytearray]] = {}

    def take(self, label: Label, payload: bytes, reply: bytes) -> list[tuple[Label, bytes]]:
        """Take the next request or visit with its reply. Return the replies that are now known, with their labels.

        A reply is empty if its stream has ended before its head.
        """
        if visit := streams.decode_visit(payload):
            visited = streams.decode_visited(reply)
            gone = [event for event in streams.events_in(visit.events) if event.kind == END]
            return list(self._follow([*streams.events_in(visited.events if visited else b""), *gone]))
        if (tag := tag_of(payload)) and streams.token_in(reply):
            self._awaited[tag.stream] = label, StreamedReply(), bytearray()
            return []
        return [(label, reply)]

    def _follow(self, events: list[Event]) -> Iterator[tuple[Label, bytes]]:
        for kind, name, data in events:
            if name in self._awaited:
                label, streamed, output = self._awaited[name]
                output += streamed.feed(data)
                if kind != DATA or streamed.is_endless or len(output) > _REPLY_BYTES_MAX:
                    del self._awaited[name]
                    yield label, _without_chunks(bytes(output))


class RepeatedReplies:
    """Pairs the replies to the same request in two runs. It may have become a stream in only one of them."""

    def __init__(self) -> None:
        self._runs = StreamedReplies[int](), StreamedReplies[int]()
        self._known: dict[int, dict[int, bytes]] = {}

    def take(self, number: int, payload: bytes, old: bytes, new: bytes) -> list[tuple[int, bytes, bytes]]:
        """Return the number and both replies of each request for which these are now known and not empty."""
        pairs = []
        for side, reply in enumerate((old, new)):
            for label, whole in self._runs[side].take(number, payload, reply):
                known = self._known.setdefault(label, {})
                known[side] = whole
                if len(known) == len(self._runs) and all(self._known.pop(label).values()):
                    pairs.append((label, known[0], known[1]))
        return pairs


def fetch_reply(
    request: bytes, number: int, order: Callable[[bytes], bytes], pass_time: Callable[[float], object]
) -> bytes:
    """Be the listener of one request, and hang up once its reply is known. That of a long poll is empty.

    `number` must be new. `order` executes a payload, and `pass_time` takes seconds.
    """
    name, replies, pauses_s = f"{number:0{streams.ID_CHARACTERS}x}", StreamedReplies[None](), iter(_PAUSES_S)
    request = streams.tagged(request, Tag(_OWN_LISTENER, name))
    if known := replies.take(None, request, order(request)):
        return known[0][1]
    visit, has_more = Visit(_OWN_LISTENER).encode(), False
    while not known and (pause_s := _PAUSES_S[0] if has_more else next(pauses_s, 0)):
        pass_time(pause_s)
        known = replies.take(None, visit, reply := order(visit))
        has_more = (visited := streams.decode_visited(reply)) is not None and visited.has_more
    pass_time(_PAUSES_S[0])
    farewell = Visit(_OWN_LISTENER, Event(END, name).encode()).encode()
    return [*known, *replies.take(None, farewell, order(farewell))][0][1]


def _without_chunks(reply: bytes) -> bytes:
    head, gap, body = reply.partition(b"\r\n\r\n")
    if not head.endswith(_CHUNKED):
        return reply
    joined, position = bytearray(), 0
    while size := _CHUNK_SIZE.match(body, position):
        position = size.end() + int(size[1], 16)
        joined += body[size.end() : position]
    return head.removesuffix(_CHUNKED) + b"\r\nContent-Length: %d" % len(joined) + gap + joined
