"""Finds where one HTTP/1.1 request ends and the next begins, strictly.  Pure.

Bodies are forwarded unchanged; `http_head` says what may change in a head.  Every replica must see the same message
boundaries, so anything two parsers could read differently is refused: bare line feeds, folded lines, several or signed
lengths, a length beside a transfer coding, codings other than `chunked`.  A request must pass two independent readers:
this one and `httptools` (llhttp in strict mode).

Source: RFC 9112 sections 2, 6, 7.1, 11.2.
"""

import re

import httptools

from replica_manager.intake.http_head import (
    CHUNKED,
    HEAD_BYTES_MAX,
    HEADERS_MAX,
    TARGET_BYTES_MAX,
    EditHeaders,
    Head,
    HttpRejected,
    HttpRequest,
    read_head,
)
from replica_manager.large_values import PIECE_BYTES, MemoryBuffer, NewBuffer, ValueBuffer

__all__ = ["CHUNKS_MAX", "HEADERS_MAX", "HEAD_BYTES_MAX", "HttpFramer", "HttpRejected", "HttpRequest"]

CHUNKS_MAX = 8192
"""Small chunks of one request: a megabyte in single bytes took 0.15 s to check."""
SMALL_CHUNK_BYTES = 512
_CHUNK_LINE_BYTES_MAX = 256

_EMPTY_LINES = re.compile(rb"(?:\r\n)++")
_CHUNK_LINE = re.compile(rb"([0-9A-Fa-f]{1,8})(?:[ \t]*;[\x20-\x7e\t]*)?")
_UNENDED_TARGET = re.compile(rb"[A-Z]{1,16} [^ \r\n]*+")
_NO_LINE_END = re.compile(rb"\x00|(?<!\r)\n")


class HttpFramer:
    """Cuts one client's byte stream into requests."""

    def __init__(
        self, request_bytes_max: int, new_buffer: NewBuffer = MemoryBuffer, edit: EditHeaders | None = None
    ) -> None:
        """Accept requests of at most `request_bytes_max` bytes as the client sends them, head included.

        Args:
            request_bytes_max: the limit.
            new_buffer: collects a long body while it arrives.
            edit: changes the header lines of every request.
        """
        self._request_bytes_max = request_bytes_max
        self._new_buffer = new_buffer
        self.edit = edit
        self._buffer = bytearray()
        self._request: _Request | None = None
        # Where to go on when more bytes come: read again from the start for every piece, a head in small pieces costs
        # the square of its size.
        self._head_searched = 0
        self.wants_continue = False
        """Whether the client waits for `100 Continue`; the reader of this clears it."""
        self.is_verbatim = True
        """Whether every byte so far is passed on as it came."""

    @property
    def is_between_requests(self) -> bool:
        """Whether no request has begun."""
        return not self.pending_bytes

    @property
    def pending_bytes(self) -> int:
        """Bytes of the request that is not complete."""
        return len(self._buffer) + (0 if self._request is None else self._request.taken_bytes)

    @property
    def spooled_bytes(self) -> int:
        """Those of them that occupy no memory."""
        collected = None if self._request is None else self._request.collected
        return 0 if collected is None else len(collected) - collected.memory_bytes

    def feed(self, data: bytes, count_max: int | None = None) -> list[HttpRequest]:
        """Take bytes; return the requests that are complete, at most `count_max`: what is behind these is not read yet.

        Raises:
            HttpRejected: no request that is forwarded, behind its `requests`; feed nothing more.
        """
        self._buffer += data
        requests: list[HttpRequest] = []
        try:
            while len(requests) != count_max and (request := self._next()) is not None:
                requests.append(request)
        except HttpRejected as rejected:
            rejected.requests = tuple(requests)
            raise
        return requests

    def _next(self) -> HttpRequest | None:
        if self._request is None:
            self._request = self._begin()
            if self._request is None:
                return None
            self.wants_continue = self._request.head.expects_continue
        raw = self._request.take(self._buffer, self._new_buffer)
        if raw is None:
            return None
        request = HttpRequest(raw, self._request.head.is_last)
        self._request = None
        self.wants_continue = False
        return request

    def _begin(self) -> "_Request | None":
        buffer = self._buffer
        if (empty := _EMPTY_LINES.match(buffer)) is not None:  # RFC 9112 section 2.2: ignored before a request line
            del buffer[: empty.end()]
            self._head_searched = 0
            self.is_verbatim = False
        begin = max(0, self._head_searched - 3)
        end = buffer.find(b"\r\n\r\n", begin, HEAD_BYTES_MAX)
        if end < 0:
            self._refuse_hopeless_head(begin)
            self._head_searched = len(buffer)
            return None
        self._head_searched = 0
        head = read_head(bytes(buffer[:end]), self.edit)
        self.is_verbatim &= buffer.startswith(head.raw)
        del buffer[: end + 4]
        return _Request(head, end + 4, self._request_bytes_max)

    def _refuse_hopeless_head(self, begin: int) -> None:
        buffer = self._buffer
        if len(buffer) >= HEAD_BYTES_MAX:
            if _UNENDED_TARGET.fullmatch(buffer, 0, HEAD_BYTES_MAX):
                raise HttpRejected(414, f"the target exceeds {TARGET_BYTES_MAX} bytes")
            raise HttpRejected(431, f"the head exceeds {HEAD_BYTES_MAX} bytes")
        if _NO_LINE_END.search(buffer, begin):
            raise HttpRejected(400, "a line does not end in CR LF")


class _Request:
    """A request whose head is read.  Positions count from the start of the framer's buffer."""

    __slots__ = (
        "_bytes_max",
        "_is_in_chunk",
        "_position",
        "_reader",
        "_small_chunks",
        "collected",
        "head",
        "taken_bytes",
    )

    def __init__(self, head: Head, head_bytes: int, bytes_max: int) -> None:
        self.head = head
        self.taken_bytes = head_bytes
        """What the client has sent of it before the start of the buffer."""
        self.collected: ValueBuffer | None = None
        self._bytes_max = bytes_max
        self._position = max(0, head.body_bytes)
        """Everything before it belongs to the body, whether it has arrived or not."""
        self._is_in_chunk = False
        """Whether the end of a chunk is expected at `_position`, or else a chunk line."""
        self._small_chunks = 0
        self._reader = _SecondReader()

    def take(self, buffer: bytearray, new_buffer: NewBuffer) -> bytes | None:
        """Remove from `buffer` what belongs to this request; return the request if that completes it."""
        is_complete = self._scan_chunks(buffer) if self.head.body_bytes == CHUNKED else len(buffer) >= self._position
        self._require_fit()
        count = min(self._position, len(buffer))
        if not is_complete and count < PIECE_BYTES:
            return None
        piece = bytes(buffer[:count]) if self.collected is not None else self.head.raw + buffer[:count]
        del buffer[:count]
        self._position -= count
        self.taken_bytes += count
        self._reader.check(piece, is_complete=is_complete)
        if self.collected is None:
            if is_complete:
                return piece
            self.collected = new_buffer()
        self.collected.append(piece)
        return self.collected.value() if is_complete else None

    def _require_fit(self) -> None:
        """Refuse a request as soon as it is known to be too large, however its bytes arrive."""
        if self.taken_bytes + self._position > self._bytes_max:
            raise HttpRejected(413, f"the request exceeds {self._bytes_max} bytes")

    def _scan_chunks(self, buffer: bytearray) -> bool:
        """Move `_position` as far as `buffer` tells; return whether it is at the end of the body."""
        while not self._is_in_chunk or self._leave_chunk(buffer):
            start = self._position
            line_end = buffer.find(b"\r\n", start, start + _CHUNK_LINE_BYTES_MAX)
            if line_end < 0:
                if len(buffer) - start >= _CHUNK_LINE_BYTES_MAX:
                    raise HttpRejected(400, "a chunk line is too long")
                return False
            found = _CHUNK_LINE.fullmatch(buffer, start, line_end)
            if found is None:
                raise HttpRejected(400, "a chunk line is malformed")
            size = int(found[1], 16)
            if size == 0:
                return self._end_chunks(buffer, line_end)
            self._small_chunks += size < SMALL_CHUNK_BYTES
            if self._small_chunks > CHUNKS_MAX:
                raise HttpRejected(413, f"the request has more than {CHUNKS_MAX} small chunks")
            self._position, self._is_in_chunk = line_end + 2 + size, True
            self._require_fit()
        return False

    def _leave_chunk(self, buffer: bytearray) -> bool:
        end = self._position + 2
        if len(buffer) < end:
            return False
        if buffer[self._position : end] != b"\r\n":
            raise HttpRejected(400, "a chunk does not end in CR LF")
        self._position, self._is_in_chunk = end, False
        return True

    def _end_chunks(self, buffer: bytearray, line_end: int) -> bool:
        if len(buffer) < line_end + 4:
            return False
        if buffer[line_end : line_end + 4] != b"\r\n\r\n":
            raise HttpRejected(400, "trailers are not served")
        self._position = line_end + 4
        return True


class _Completions:
    def __init__(self) -> None:
        self.count = 0

    def on_message_complete(self) -> None:
        self.count += 1


class _SecondReader:
    """Reads one request, piece by piece."""

    def __init__(self) -> None:
        self._completions = _Completions()
        self._parser = httptools.HttpRequestParser(self._completions)

    def check(self, piece: bytes, *, is_complete: bool) -> None:
        try:
            self._parser.feed_data(piece)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            raise HttpRejected(400, "the request is malformed") from error
        if self._completions.count != int(is_complete):
            raise HttpRejected(400, "the end of the request is ambiguous")
