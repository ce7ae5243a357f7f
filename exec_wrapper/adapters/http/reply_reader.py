"""Parses the reply of a service as it arrives. No I/O. Source: RFC 9112."""

import re
from collections.abc import Generator
from http import HTTPStatus

from exec_wrapper.adapters.errors import RequestFailed
from exec_wrapper.protocol.http_messages import HEAD_BYTES_MAX, HttpReply, chunk_size, has_body, header_value

_STATUS_LINE = re.compile(rb"HTTP/1\.[01] ([1-9][0-9]{2}) ?([^\r\n]*)")
_LENGTH_DIGITS_MAX = 18

_Reading = Generator[None, None, None]
"""Yields whenever it needs more input."""


class ReplyReader:
    """One reply. After a switch of protocols, all further bytes count as its body."""

    def __init__(self, method: bytes, may_switch: bool = False) -> None:
        self.head: HttpReply | None = None
        """That of the final reply, with an empty body."""
        self.length: int | None = None
        """That of the body, if the head states it."""
        self.is_complete = False
        self._input, self._has_ended = b"", False
        self._pieces: list[bytes] = []
        self._reading = self._read(method, may_switch)

    def feed(self, data: bytes) -> list[bytes]:
        """Take the next bytes, or `b""` at their end. Return the new pieces of the body.

        Raises:
            RequestFailed: the reply is malformed, or has ended too early.
        """
        self._input += data
        self._has_ended = not data
        self._pieces = []
        next(self._reading, None)
        return self._pieces

    def _read(self, method: bytes, may_switch: bool) -> _Reading:
        while self.head is None:
            first, *lines = (yield from self._read_until(b"\r\n\r\n")).split(b"\r\n")
            match = _STATUS_LINE.fullmatch(first)
            if match is None:
                raise RequestFailed("the reply is not HTTP")
            status = int(match[1])
            if status >= HTTPStatus.OK or (may_switch and status == HTTPStatus.SWITCHING_PROTOCOLS):
                self.head = HttpReply(status, match[2], lines, [])
        if self.head.status == HTTPStatus.SWITCHING_PROTOCOLS:
            yield from self._read_to_end()
        elif has_body(self.head.status, method):
            yield from self._read_body(self.head.header_lines)
        self.is_complete = True

    def _read_body(self, lines: list[bytes]) -> _Reading:
        length = header_value(lines, b"content-length")
        if b"chunked" in (header_value(lines, b"transfer-encoding") or b"").lower():
            yield from self._read_chunks()
        elif length is None:
            yield from self._read_to_end()
        elif length.isdigit() and len(length) <= _LENGTH_DIGITS_MAX:
            self.length = int(length)
            yield from self._read_exactly(self.length)
        else:
            raise RequestFailed("the reply's Content-Length is not a number")

    def _read_chunks(self) -> _Reading:
        while size := chunk_size((yield from self._read_until(b"\r\n"))):
            yield from self._read_exactly(size)
            yield from self._read_until(b"\r\n")
        if size is None:
            raise RequestFailed("the reply has a malformed chunk")

    def _read_until(self, separator: bytes) -> Generator[None, None, bytes]:
        while separator not in self._input:
            if self._has_ended or len(self._input) > HEAD_BYTES_MAX:
                raise RequestFailed("the reply is incomplete")
            yield
        line, _, self._input = self._input.partition(separator)
        return line

    def _read_exactly(self, size: int) -> _Reading:
        while size := size - self._take(size):
            if self._has_ended:
                raise RequestFailed("the reply's body is incomplete")
            yield

    def _read_to_end(self) -> _Reading:
        self._take(len(self._input))
        while not self._has_ended:
            yield
            self._take(len(self._input))

    def _take(self, bytes_max: int) -> int:
        """Move input to the body, and return how much."""
        piece, self._input = self._input[:bytes_max], self._input[bytes_max:]
        if piece:
            self._pieces.append(piece)
        return len(piece)


class Body:
    """Collects pieces, and drops them all once they exceed a limit."""

    def __init__(self, bytes_max: int) -> None:
        self.pieces: list[bytes] | None = []
        self.size, self._bytes_max = 0, bytes_max

    def add(self, pieces: list[bytes]) -> None:
        self.size += sum(map(len, pieces))
        if self.pieces is None or self.size > self._bytes_max:
            self.pieces = None
        else:
            self.pieces += pieces
