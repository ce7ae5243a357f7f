"""Splits a byte stream into HTTP/1.1 requests, strictly. No I/O.

Every replica must see the same message boundaries, so anything that two parsers could read differently is refused: bare
line feeds, folded lines, multiple or signed lengths, a length together with a transfer coding, and codings other than
`chunked`. A request must also pass a second, independent parser: `httptools` (llhttp in strict mode). `http_head` and
the section on chunked bodies describe how a request is normalised.

Source: RFC 9112 sections 2, 6, 7.1, 11.2.
"""

import re

import httptools

from replica_manager.intake.http_head import (
    CHUNKED,
    DEFAULT_LIMITS,
    HEAD_BYTES_MAX,
    HEADER_LINE,
    HEADERS_MAX,
    EditHeaders,
    Head,
    HeadLimits,
    HttpRejected,
    HttpRequest,
    read_head,
)
from replica_manager.protocol.large_values import PIECE_BYTES, MemoryBuffer, NewBuffer, ValueBuffer

__all__ = ["CHUNKS_MAX", "HEADERS_MAX", "HEAD_BYTES_MAX", "HttpFramer", "HttpRejected", "HttpRequest"]

_EMPTY_LINES = re.compile(rb"(?:\r\n)++")
_UNENDED_TARGET = re.compile(rb"[A-Z_-]{1,32} [^ \r\n]*+")
_NO_LINE_END = re.compile(rb"\x00|(?<!\r)\n")


class HttpFramer:
    """Splits one client's byte stream into requests."""

    def __init__(
        self,
        request_bytes_max: int,
        new_buffer: NewBuffer = MemoryBuffer,
        edit: EditHeaders | None = None,
        limits: HeadLimits = DEFAULT_LIMITS,
    ) -> None:
        """Create a framer for one connection.

        `request_bytes_max` applies to a request as the client sends it, including its head. `new_buffer` creates the
        buffer that collects a long body. `edit` is applied to the header lines of every request.
        """
        self._limits = limits
        self._request_bytes_max = request_bytes_max
        self._new_buffer = new_buffer
        self.edit = edit
        self._buffer = bytearray()
        self._request: _Request | None = None
        # How far the buffer has been searched for the end of the head. Searching from the start each time would take
        # quadratic time for a head that arrives in small pieces.
        self._head_searched = 0
        self._empty_bytes = 0
        """The bytes of the empty lines that were dropped since the last request."""
        self.wants_continue = False
        """Whether the client is waiting for `100 Continue`. The caller clears this when it sends that reply."""
        self.is_verbatim = True
        """Whether all bytes so far were passed on unchanged."""
        self._has_handshake = False

    @property
    def is_between_requests(self) -> bool:
        """Whether no part of a further request has been received."""
        return not self.pending_bytes

    @property
    def is_in_body(self) -> bool:
        """Whether a head is complete and its body is not."""
        return self._request is not None

    @property
    def pending_bytes(self) -> int:
        """The bytes received but not yet returned as a request.

        One empty line does not count: some clients send it after a body, and it begins no request.
        """
        if self._request is not None:
            return len(self._buffer) + self._request.taken_bytes
        return len(self._buffer) + (self._empty_bytes if self._empty_bytes > 2 else 0)

    @property
    def spooled_bytes(self) -> int:
        """The part of `pending_bytes` that is in files, not in memory."""
        collected = None if self._request is None else self._request.collected
        return 0 if collected is None else len(collected) - collected.memory_bytes

    def feed(self, data: bytes, count_max: int | None = None) -> list[HttpRequest]:
        """Add received bytes and return the complete requests, at most `count_max`. Further bytes stay unparsed.

        Raises:
            HttpRejected: a request is invalid. Its `requests` holds the valid ones before it. Do not call `feed` again.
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

    def take_rest(self) -> bytes:
        """Remove and return the bytes that have followed the handshake of a WebSocket."""
        rest = bytes(self._buffer)
        self._buffer.clear()
        return rest

    def _next(self) -> HttpRequest | None:
        if self._has_handshake:
            if len(self._buffer) > self._limits.head_bytes_max:
                raise HttpRejected(400, "the client has not waited for the reply to its handshake")
            return None
        if self._request is None:
            self._request = self._begin()
            if self._request is None:
                return None
            self.wants_continue = self._request.head.expects_continue
        raw = self._request.take(self._buffer, self._new_buffer)
        self.is_verbatim &= self._request.is_verbatim
        if raw is None:
            return None
        request = HttpRequest(raw, self._request.head.is_last, self._request.head.wants_websocket)
        self._has_handshake = request.wants_websocket
        self._request = None
        self.wants_continue = False
        return request

    def _begin(self) -> _Request | None:
        """Consume and parse the next request's head. Return None if it is incomplete."""
        buffer = self._buffer
        if (empty := _EMPTY_LINES.match(buffer)) is not None:  # RFC 9112 section 2.2: ignored before a request line
            self._empty_bytes += empty.end()
            if self._empty_bytes > self._limits.head_bytes_max:
                raise HttpRejected(431, f"more than {self._limits.head_bytes_max} bytes of empty lines")
            del buffer[: empty.end()]
            self._head_searched = 0
            self.is_verbatim = False
        begin = max(0, self._head_searched - 3)
        end = buffer.find(b"\r\n\r\n", begin, self._limits.head_bytes_max)
        if end < 0:
            self._refuse_hopeless_head(begin)
            self._head_searched = len(buffer)
            return None
        self._head_searched = self._empty_bytes = 0
        head = read_head(bytes(buffer[:end]), self.edit, self._limits)
        self.is_verbatim &= buffer.startswith(head.raw)
        del buffer[: end + 4]
        return _Request(head, end + 4, self._request_bytes_max)

    def _refuse_hopeless_head(self, begin: int) -> None:
        """Raise `HttpRejected` if the incomplete head is already too long, or has an invalid line end or a NUL."""
        buffer, limits = self._buffer, self._limits
        if len(buffer) >= limits.head_bytes_max:
            if _UNENDED_TARGET.fullmatch(buffer, 0, limits.head_bytes_max):
                raise HttpRejected(414, f"the request target exceeds {limits.target_bytes_max} bytes")
            raise HttpRejected(431, f"the request head exceeds {limits.head_bytes_max} bytes")
        if _NO_LINE_END.search(buffer, begin):
            raise HttpRejected(400, "a line does not end in CR LF")


class _Request:
    """A request whose head has been parsed and whose body may still be arriving."""

    __slots__ = ("_bytes_max", "_chunks", "_due_bytes", "_piece", "_reader", "collected", "head", "taken_bytes")

    def __init__(self, head: Head, head_bytes: int, bytes_max: int) -> None:
        self.head = head
        self.taken_bytes = head_bytes
        """The bytes of this request that have been consumed from the framer's buffer."""
        self.collected: ValueBuffer | None = None
        self._bytes_max = bytes_max
        self._piece = bytearray(head.raw)
        """Parsed bytes that have not been moved to `collected` yet."""
        self._chunks = ChunkedBody(self._piece) if head.body_bytes == CHUNKED else None
        self._due_bytes = max(0, head.body_bytes)
        self._reader = _SecondReader()

    @property
    def is_verbatim(self) -> bool:
        return self._chunks is None or self._chunks.is_verbatim

    def take(self, buffer: bytearray, new_buffer: NewBuffer) -> bytes | None:
        """Consume this request's bytes from `buffer`. Return the request if it is now complete."""
        is_complete = self._read_body(buffer)
        # Refuse as soon as the announced size is too large, regardless of how the bytes are split across reads.
        if self.taken_bytes + self._due_bytes > self._bytes_max:
            raise HttpRejected(413, f"the request exceeds {self._bytes_max} bytes")
        if not is_complete and len(self._piece) < PIECE_BYTES:
            return None
        piece = bytes(self._piece)
        self._piece.clear()
        self._reader.check(piece, is_complete=is_complete)
        if self.collected is None:
            if is_complete:
                return piece
            self.collected = new_buffer()
        self.collected.append(piece)
        return self.collected.value() if is_complete else None

    def _read_body(self, buffer: bytearray) -> bool:
        """Move body bytes from `buffer` to `_piece`; return whether the body is complete."""
        if self._chunks is None:
            count = min(self._due_bytes, len(buffer))
            self._piece += buffer[:count]
            self._due_bytes -= count
        else:
            count = self._chunks.read(buffer, self._bytes_max - self.taken_bytes)
            self._due_bytes = self._chunks.due_bytes
        del buffer[:count]
        self.taken_bytes += count
        return self._due_bytes == 0 if self._chunks is None else self._chunks.is_complete


class _Completions:
    def __init__(self) -> None:
        self.count = 0

    def on_message_complete(self) -> None:
        self.count += 1


class _SecondReader:
    """Cross-checks one request with llhttp, piece by piece."""

    def __init__(self) -> None:
        self._completions = _Completions()
        self._parser = httptools.HttpRequestParser(self._completions)
        self._has_begun = False

    def check(self, piece: bytes, *, is_complete: bool) -> None:
        if not self._has_begun and not piece.startswith((b"GET ", b"POST ")):
            # llhttp accepts only a fixed list of methods. Substituting is safe: no served method affects the framing.
            piece = b"PUT" + piece[piece.index(b" ") :]
        self._has_begun = True
        try:
            self._parser.feed_data(piece)
        except httptools.HttpParserUpgrade:
            pass  # Only the handshake of a WebSocket still has an offer, and that has no body.
        except httptools.HttpParserError as error:
            raise HttpRejected(400, "the request is malformed") from error
        if self._completions.count != int(is_complete):
            raise HttpRejected(400, "the end of the request is ambiguous")


# -- chunked bodies --------------------------------------------------------------------------------------------
# Parses a chunked request body strictly, and produces the bytes that are ordered. No I/O.
#
# Chunks are passed on unchanged, with two exceptions. Trailers are dropped, as in nginx. From the `CHUNKS_MAX`th small
# chunk on, the data is merged into large chunks, so that the ordered request is cheap to parse again.
#
# Source: RFC 9112 section 7.1.

CHUNKS_MAX = 8192
"""The limit on small chunks in one ordered request. Checking a megabyte of one-byte chunks would take 0.15 s."""
SMALL_CHUNK_BYTES = 512
MERGED_CHUNK_BYTES = 64 * 1024
_CHUNK_LINE_BYTES_MAX = 256
_TRAILER_LINE_BYTES_MAX = 8192
_CHUNK_LINE = re.compile(rb"([0-9A-Fa-f]{1,16})(?:[ \t]*;[\x20-\x7e\t]*)?")
_SMALL_CHUNK_LINE = re.compile(rb"([1-9A-Fa-f][0-9A-Fa-f]?)\r\n")


class ChunkedBody:
    """The incremental parser for the chunked body of one request."""

    def __init__(self, output: bytearray) -> None:
        """Append the normalised body to `output`."""
        self._output = output
        self._is_in_chunk = False
        self._is_in_trailers = False
        self._small_chunks = 0
        self._merged = bytearray()
        self.due_bytes = 0
        """The bytes of the current chunk that have not been read yet."""
        self.is_complete = False
        self.is_verbatim = True
        """Whether the body is acceptable for ordering exactly as the client sent it."""

    def read(self, buffer: bytearray, bytes_max: int) -> int:
        """Parse from the start of `buffer`, and return the number of bytes consumed.

        Stops early once the consumed bytes plus `due_bytes` exceed `bytes_max`.

        Raises:
            HttpRejected: the body is malformed.
        """
        position = 0
        while not self.is_complete and position + self.due_bytes <= bytes_max:
            if self._is_in_chunk:
                end = self._read_data(buffer, position)
            elif self._is_in_trailers:
                end = self._read_trailer(buffer, position)
            elif (end := self._read_small_chunks(buffer, position)) == position:
                end = self._read_chunk_line(buffer, position)
            if end == position:
                break
            position = end
        return position

    def _read_small_chunks(self, buffer: bytearray, start: int) -> int:
        """Copy consecutive complete small chunks in one loop, which is three times as fast as the general path."""
        end, count = start, self._small_chunks
        while count < CHUNKS_MAX - 1 and (found := _SMALL_CHUNK_LINE.match(buffer, end)) is not None:
            data_end = found.end() + int(found[1], 16)
            if not buffer.startswith(b"\r\n", data_end):
                break
            end, count = data_end + 2, count + 1
        self._small_chunks = count
        self._output += buffer[start:end]
        return end

    def _read_chunk_line(self, buffer: bytearray, start: int) -> int:
        end = _line_end(buffer, start, _CHUNK_LINE_BYTES_MAX)
        if end == start:
            return start
        found = _CHUNK_LINE.fullmatch(buffer, start, end - 2)
        if found is None:
            raise HttpRejected(400, "a chunk line is malformed")
        self.due_bytes = int(found[1], 16)
        if self.due_bytes == 0:
            self._write_merged(len(self._merged))
            self._is_in_trailers = True
            self._output += buffer[start:end]
            return end
        self.is_verbatim &= self._small_chunks < CHUNKS_MAX
        self._small_chunks += self.due_bytes < SMALL_CHUNK_BYTES
        self._is_in_chunk = True
        if self._small_chunks < CHUNKS_MAX:
            self._output += buffer[start:end]
        return end

    def _read_data(self, buffer: bytearray, start: int) -> int:
        is_merging = self._small_chunks >= CHUNKS_MAX
        end = min(start + self.due_bytes, len(buffer))
        self.due_bytes -= end - start
        if is_merging:
            self._merged += buffer[start:end]
            while len(self._merged) >= MERGED_CHUNK_BYTES:
                self._write_merged(MERGED_CHUNK_BYTES)
        else:
            self._output += buffer[start:end]
        if len(buffer) < end + 2:
            return end
        if buffer[end : end + 2] != b"\r\n":
            raise HttpRejected(400, "a chunk does not end in CR LF")
        if not is_merging:
            self._output += b"\r\n"
        self._is_in_chunk = False
        return end + 2

    def _read_trailer(self, buffer: bytearray, start: int) -> int:
        end = _line_end(buffer, start, _TRAILER_LINE_BYTES_MAX)
        if end == start + 2:
            self._output += b"\r\n"
            self.is_complete = True
        elif end > start:
            if HEADER_LINE.fullmatch(buffer, start, end - 2) is None:
                raise HttpRejected(400, "a trailer line is malformed")
            self.is_verbatim = False
        return end

    def _write_merged(self, count: int) -> None:
        if count:
            self._output += b"%x\r\n%b\r\n" % (count, bytes(self._merged[:count]))
            del self._merged[:count]


def _line_end(buffer: bytearray, start: int, bytes_max: int) -> int:
    """Return the position after the line that starts at `start`, or `start` if the line is incomplete."""
    end = buffer.find(b"\r\n", start, start + bytes_max)
    if end < 0 and len(buffer) - start >= bytes_max:
        raise HttpRejected(400, "a line of the chunked body is too long")
    return start if end < 0 else end + 2
