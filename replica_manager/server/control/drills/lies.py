"""Falsifies a reply the way an intruder would: it stays well-formed, but a price, a number or a word differs. Pure.

The length never changes, so neither does the framing of any protocol.
"""

import re
from typing import NamedTuple

SEARCHED_BYTES_MAX = 64 * 1024
"""Replies are untrusted, and the search blocks the event loop."""
_HTTP_HEAD = re.compile(rb"HTTP/1\.[01] (?P<status>\d{3}).*?\r\n\r\n", re.DOTALL)
_OPAQUE = re.compile(
    rb"(?im)^(?:content-encoding|transfer-encoding):|^content-type: *(?!text/|[^\r]{0,80}(?:json|xml))\S"
)
_CONTENT_STARTS = (b"<main", b"<h1", b"<body")
_TEXT_NODE = re.compile(rb"<(?!script|style)[^<>]{1,500}>([^<>]+)")
_PRICE = re.compile(rb"(?<![\w.,])\d[\d,]{0,12}\.\d\d(?![\w.])")
_WORD = re.compile(rb"(?<![\w&\\%])[A-Za-z]{4,9}\b(?!\"\s*:)")
_JSON_LITERALS = (b"true", b"false", b"null")
_WORDS = {len(word): word for word in (b"fake", b"bogus", b"forged", b"altered", b"tampered", b"falsified")}


class Lie(NamedTuple):
    """A falsified reply."""

    reply: bytes
    can_improve: bool
    """Whether another reply of this service may give a lie that is easier to recognize."""


def falsify(reply: bytes) -> Lie | None:
    """Return a reply that differs from `reply` in one place; None if `reply` is empty."""
    searched = reply[:SEARCHED_BYTES_MAX]
    head = _HTTP_HEAD.match(searched)
    if head is None:
        return Lie(_with_other_byte(reply, len(reply) - 1), can_improve=False) if reply else None
    spans = [] if _OPAQUE.search(head[0]) else _text_spans(searched, head.end())
    for span in spans:
        if price := _PRICE.search(searched, *span):
            return Lie(_with_other_byte(reply, price.start()), can_improve=False)
    for span in spans:
        for word in _WORD.finditer(searched, *span):
            other = _WORDS[len(word[0])]
            if word[0] not in (other, *_JSON_LITERALS):
                return Lie(reply[: word.start()] + other + reply[word.end() :], can_improve=True)
    return Lie(_with_other_byte(reply, head.end("status") - 1), can_improve=True)


def _text_spans(reply: bytes, body_start: int) -> list[tuple[int, int]]:
    """Return where the body has text that a reader sees: between the tags of a page's content, or else all of it."""
    for tag in _CONTENT_STARTS:
        if (start := reply.find(tag, body_start)) >= 0:
            return [node.span(1) for node in _TEXT_NODE.finditer(reply, start)]
    return [(body_start, len(reply))]


def _with_other_byte(reply: bytes, offset: int) -> bytes:
    """Replace a digit by a digit, a letter by a letter, and anything else by its neighbour."""
    old = reply[offset : offset + 1]
    if old.isdigit():
        new = b"3" if old == b"9" else b"9"
    elif old.isalpha():
        new = b"y" if old == b"x" else b"x"
    else:
        new = bytes([old[0] ^ 1])
    return reply[:offset] + new + reply[offset + 1 :]
