"""Reads a chunked request body strictly, and gives it the form in which it is ordered.  Pure.

Chunks are passed on byte for byte, with two exceptions.  Trailers are dropped, as nginx drops them.  From the
`CHUNKS_MAX`th small chunk on, data is merged into large chunks, so that what is ordered is cheap to read again.

Source: RFC 9112 section 7.1.
"""

import re

from replica_manager.intake.http_head import HEADER_LINE, HttpRejected

CHUNKS_MAX = 8192
"""Small chunks of one ordered request: a megabyte in single bytes took 0.15 s to check."""
SMALL_CHUNK_BYTES = 512
MERGED_CHUNK_BYTES = 64 * 1024
_CHUNK_LINE_BYTES_MAX = 256
_TRAILER_LINE_BYTES_MAX = 8192
_CHUNK_LINE = re.compile(rb"([0-9A-Fa-f]{1,16})(?:[ \t]*;[\x20-\x7e\t]*)?")
_SMALL_CHUNK_LINE = re.compile(rb"([1-9A-Fa-f][0-9A-Fa-f]?)\r\n")


class ChunkedBody:
    """The body of one request."""

    def __init__(self, output: bytearray) -> None:
        """Append the ordered form to `output`."""
        self._output = output
        self._is_in_chunk = False
        self._is_in_trailers = False
        self._small_chunks = 0
        self._merged = bytearray()
        self.due_bytes = 0
        """Data that the last chunk line has announced, and that has not been read."""
        self.is_complete = False
        self.is_verbatim = True
        """Whether the body as it was sent may be ordered."""

    def read(self, buffer: bytearray, bytes_max: int) -> int:
        """Read from the start of `buffer`; return the number of bytes read.

        Stops early once the bytes read and `due_bytes` together exceed `bytes_max`.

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
        """Pass on a run of complete small chunks in one loop: step by step they take three times as long."""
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
    """Return the position behind the line that begins at `start`, or `start` if it is incomplete."""
    end = buffer.find(b"\r\n", start, start + bytes_max)
    if end < 0 and len(buffer) - start >= bytes_max:
        raise HttpRejected(400, "a line of the chunked body is too long")
    return start if end < 0 else end + 2
