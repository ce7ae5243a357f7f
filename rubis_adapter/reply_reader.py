"""Cuts HTTP replies out of a byte stream, for the adapter and for the emulated users.

It accepts only what the site sends: one reply at a time, with a Content-Length. Both callers' CPU time goes into
measurements, and h11 or `http.client` would need several times as much for each reply.

Source: RFC 9112.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

HEAD_BYTES_MAX: Final = 32 * 1024
"""The size limit for the status line and headers. Web servers normally send less than 1 KiB."""
BODY_BYTES_MAX: Final = 8 * 1024 * 1024
"""The size limit for a page. The site's largest have a few hundred KiB, and a frame of the wrapper holds 16 MiB."""
_STATUS_LINE: Final = re.compile(r"HTTP/1\.([01]) ([2-5][0-9]{2})( .*)?")
_LENGTH: Final = re.compile(r"[0-9]{1,9}")
_WITHOUT_BODY: Final = (204, 304)


class MalformedReply(Exception):
    """Raised when the server sends data that is not a reply in the accepted form. The server is at fault."""


@dataclass(frozen=True, slots=True)
class Reply:
    """A complete reply."""

    status: int
    body: bytes
    closes: bool
    """Whether the server closes the connection after it."""
    headers: Mapping[str, str] = field(default_factory=dict, compare=False)
    """Keyed by lower-case name."""


@dataclass(frozen=True, slots=True)
class _Head:
    status: int
    headers: Mapping[str, str]
    closes: bool
    body_start: int
    body_end: int


class ReplyReader:
    """Parses one reply at a time. Data after the end of the reply is an error."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._head: _Head | None = None

    @property
    def is_empty(self) -> bool:
        """Whether no byte of the reply has arrived yet."""
        return not self._buffer

    def feed(self, data: bytes) -> Reply | None:
        """Add the next bytes of the stream, and return the reply if it is now complete.

        Raises:
            MalformedReply: The data is not a reply with a Content-Length, is too long, or continues after the reply.
        """
        self._buffer += data
        self._head = head = self._head or _read_head(self._buffer)
        if head is None or len(self._buffer) < head.body_end:
            return None
        if len(self._buffer) > head.body_end:
            raise MalformedReply(f"{len(self._buffer) - head.body_end} bytes after the end of the reply")
        body = bytes(self._buffer[head.body_start :])
        self._buffer.clear()
        self._head = None
        return Reply(head.status, body, head.closes, head.headers)


def _read_head(buffer: bytearray) -> _Head | None:
    end = buffer.find(b"\r\n\r\n", 0, HEAD_BYTES_MAX)
    if end < 0:
        if len(buffer) >= HEAD_BYTES_MAX:
            raise MalformedReply(f"header of more than {HEAD_BYTES_MAX} bytes")
        return None
    first, *lines = buffer[:end].decode("latin-1").split("\r\n")
    match = _STATUS_LINE.fullmatch(first)
    if match is None:
        raise MalformedReply(f"no status line: {first[:40]!r}")
    status = int(match[2])
    headers: dict[str, str] = {}
    for line in lines:
        name, _, value = line.partition(":")
        name = name.lower()
        value = value.strip()
        if name == "content-length" and headers.get(name, value) != value:
            raise MalformedReply("no single Content-Length")
        headers[name] = value
    closes = match[1] == "0" or headers.get("connection", "").lower() == "close"
    length = 0 if status in _WITHOUT_BODY else _content_length(headers)
    return _Head(status, headers, closes, end + 4, end + 4 + length)


def _content_length(headers: Mapping[str, str]) -> int:
    text = headers.get("content-length", "")
    if not _LENGTH.fullmatch(text) or "transfer-encoding" in headers:
        raise MalformedReply("no single Content-Length")
    if int(text) > BODY_BYTES_MAX:
        raise MalformedReply(f"the page has {text} bytes, but at most {BODY_BYTES_MAX} are accepted")
    return int(text)
