"""Parses HTTP replies from a byte stream, and classifies them as successes or failures.

Source: RFC 9112 (message syntax); the original emulator's markers for a failure and for an empty result.
"""

import re
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from rubis_adapter.client_emulator.interactions import Interaction, page_mark

HEAD_BYTES_MAX: Final = 16 * 1024
"""The size limit for the status line and headers. Web servers normally send less than 1 KiB."""
BODY_BYTES_MAX: Final = 16 * 1024 * 1024
"""The size limit for a page. The site's largest pages have a few hundred KiB."""

SORRY: Final = b"Sorry"
ERROR: Final = b"ERROR"
DETAIL_CHARACTERS_MAX: Final = 160


class Failure(StrEnum):
    """Why a request failed."""

    CONNECT = "connect"
    """No connection could be opened."""
    CONNECTION_LOST = "connection_lost"
    """The connection closed before the first byte of the reply."""
    TRUNCATED = "truncated"
    """The connection closed in the middle of the reply."""
    TIMEOUT = "timeout"
    """The reply was not complete within the timeout."""
    MALFORMED = "malformed"
    """The data is not an HTTP/1.1 reply with a Content-Length."""
    STATUS = "status"
    """The status is neither 2xx nor 3xx."""
    ERROR_PAGE = "error_page"
    """The page contains `ERROR`."""
    MARK_MISSING = "mark_missing"
    """The page is not the one that was requested."""


class MalformedReply(Exception):
    """Raised when the server sends data that is not a reply in the accepted form. The server is at fault."""


@dataclass(frozen=True, slots=True)
class Reply:
    """A complete reply. `closes` means that the server closes the connection after it."""

    status: int
    body: bytes
    closes: bool


@dataclass(frozen=True, slots=True)
class FailedRequest:
    """A request without a usable reply. `detail` appears in the report."""

    failure: Failure
    detail: str


class ReplyReader:
    """Parses one reply at a time. Data after the end of the reply is an error."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._end = -1
        self._body_start = 0
        self._status = 0
        self._closes = False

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
        if self._end < 0 and not self._read_head():
            return None
        if len(self._buffer) < self._end:
            return None
        if len(self._buffer) > self._end:
            raise MalformedReply(f"{len(self._buffer) - self._end} bytes after the end of the reply")
        reply = Reply(self._status, bytes(self._buffer[self._body_start :]), self._closes)
        self._buffer.clear()
        self._end = -1
        return reply

    def _read_head(self) -> bool:
        end = self._buffer.find(b"\r\n\r\n")
        if end > HEAD_BYTES_MAX or (end < 0 and len(self._buffer) > HEAD_BYTES_MAX):
            raise MalformedReply(f"header of more than {HEAD_BYTES_MAX} bytes")
        if end < 0:
            return False
        head = bytes(self._buffer[: end + 2]).lower()
        self._status = _status(head)
        self._closes = b"\r\nconnection: close\r\n" in head or head.startswith(b"http/1.0")
        self._body_start = end + 4
        self._end = self._body_start + _content_length(head, self._status)
        return True


_STATUS_LINE: Final = re.compile(rb"http/1\.[01] ([2-5]\d\d)[ \r]")
_CONTENT_LENGTH: Final = re.compile(rb"\r\ncontent-length:[ \t]*(\d{1,9})[ \t]*(?=\r\n)")
_WITHOUT_BODY: Final = (204, 304)


def _status(head: bytes) -> int:
    match = _STATUS_LINE.match(head)
    if match is None:
        raise MalformedReply(f"no status line: {head[:40]!r}")
    return int(match[1])


def _content_length(head: bytes, status: int) -> int:
    if status in _WITHOUT_BODY:
        return 0
    lengths = set(_CONTENT_LENGTH.findall(head))
    if len(lengths) != 1 or b"\r\ntransfer-encoding:" in head:
        raise MalformedReply("no single Content-Length")
    length = int(lengths.pop())
    if length > BODY_BYTES_MAX:
        raise MalformedReply(f"the page has {length} bytes, but at most {BODY_BYTES_MAX} are accepted")
    return length


def judge(interaction: Interaction, reply: Reply) -> FailedRequest | None:
    """Return why `reply` is a failure for `interaction`, or None. An empty result counts as a success."""
    if not 200 <= reply.status < 400:
        return FailedRequest(Failure.STATUS, f"status {reply.status}")
    if ERROR in reply.body:
        return FailedRequest(Failure.ERROR_PAGE, _around_error(reply.body))
    if page_mark(interaction) not in reply.body:
        return FailedRequest(Failure.MARK_MISSING, f"status {reply.status}, {len(reply.body)} bytes")
    return None


def found_nothing(reply: Reply) -> bool:
    """Return whether the page reports an empty result, which makes the user go back."""
    return SORRY in reply.body


def _around_error(body: bytes) -> str:
    start = body.index(ERROR)
    text = body[start : start + 4 * DETAIL_CHARACTERS_MAX].decode("utf-8", "replace")
    return " ".join(re.sub(r"<[^>]*>?", " ", text).split())[:DETAIL_CHARACTERS_MAX]
