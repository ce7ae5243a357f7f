"""Rewrites replies whose content is the same on every replica, but whose framing depends on timing. No I/O."""

import re
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from exec_wrapper.protocol.http_messages import HttpReply, header_name, header_value

_OWN_HEADER = re.compile(rb"(?:^|[\r\n])[ \t]*x-spare-(?:error|exit-status|outside|stream)(?![\w-])", re.IGNORECASE)
_GIT_LENGTH = re.compile(rb"[0-9a-f]{4}")
_GIT_DATA, _GIT_PROGRESS, _GIT_ERROR = b"\1", b"\2", b"\3"
_GIT_PAYLOAD_BYTES = 995
"""The limit of the capability `side-band`, which also suits `side-band-64k`."""


def reframe_git(body: bytes) -> bytes:
    """Join the packets of each side band, and cut them at fixed sizes. Remove keep-alives and progress meters.

    git sends a packet for each read from a pipe. Source: gitprotocol-pack(5), "Packfile Data".
    """
    pieces: list[bytes] = []
    bands: dict[bytes, list[bytes]] = {_GIT_PROGRESS: [], _GIT_DATA: [], _GIT_ERROR: []}
    position = 0
    while _GIT_LENGTH.match(body, position):
        end = position + max(int(body[position : position + 4], 16), 4)
        if end > len(body):
            break
        band = bands.get(body[position + 4 : min(position + 5, end)])
        if band is None:
            pieces += [*_git_packets(bands), body[position:end]]
        else:
            band.append(body[position + 5 : end])
        position = end
    return b"".join([*pieces, *_git_packets(bands), body[position:]])


def _git_packets(bands: dict[bytes, list[bytes]]) -> Iterator[bytes]:
    """Yield the packets for the content of the bands, and empty them."""
    for band, parts in bands.items():
        data = b"".join(parts)
        parts.clear()
        if band == _GIT_PROGRESS:  # A meter overwrites its line; keep what the terminal shows in the end.
            data = b"\n".join(line.rstrip(b"\r").rpartition(b"\r")[2].rstrip(b" ") for line in data.split(b"\n"))
        for start in range(0, len(data), _GIT_PAYLOAD_BYTES):
            payload = data[start : start + _GIT_PAYLOAD_BYTES]
            yield b"%04x%s%s" % (len(payload) + 5, band, payload)


class Framing(NamedTuple):
    """How to rewrite the bodies of some content types."""

    content_types: tuple[bytes, ...]
    rewrite: Callable[[bytes], bytes]


FRAMINGS = {
    "git": Framing((b"application/x-git-upload-pack-result", b"application/x-git-receive-pack-result"), reframe_git)
}


def has_framing(reply: HttpReply, framings: Sequence[str]) -> bool:
    """Return whether `rewrite_reply` may need the whole body."""
    content_type = header_value(reply.header_lines, b"content-type")
    return any(content_type in FRAMINGS[name].content_types for name in framings)


def rewrite_reply(reply: HttpReply, dropped_headers: Sequence[str], framings: Sequence[str]) -> HttpReply:
    """Remove headers from a reply, and apply the framing for its content type.

    Only the adapter may send its own headers. A gateway acts on them, for example by submitting a request again.
    """
    if b"x-spare-" in b"".join(reply.header_lines).lower():
        reply = reply._replace(header_lines=[line for line in reply.header_lines if not _OWN_HEADER.search(line)])
    if dropped_headers:
        names = {name.lower().encode() for name in dropped_headers}
        reply = reply._replace(header_lines=[line for line in reply.header_lines if header_name(line) not in names])
    for content_types, rewrite in map(FRAMINGS.__getitem__, framings):
        is_plain = header_value(reply.header_lines, b"content-encoding") is None
        if reply.body and is_plain and header_value(reply.header_lines, b"content-type") in content_types:
            reply = reply._replace(body=[rewrite(b"".join(reply.body))])
    return reply
