"""Parses a chunked request body strictly, and produces the bytes that are ordered. No I/O.

Chunks are passed on unchanged, with two exceptions. Trailers are dropped, as in nginx. From the `CHUNKS_MAX`th small
chunk on, the data is merged into large chunks, so that the ordered request is cheap to parse again.

Source: RFC 9112 section 7.1.
"""

import re

from replica_manager.intake.http_head import HEADER_LINE, HttpRejected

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
