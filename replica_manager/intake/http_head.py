"""Parses the head of an HTTP/1.1 request strictly, and produces the bytes that are ordered. No I/O.

The head is passed on unchanged, except for parts that are meant only for the next hop or that the replicas' web servers
might interpret differently:

- An `Upgrade` offer other than for a WebSocket is removed, which declines it (RFC 9110 section 7.8).
- A header with which the listener tags a request is removed.
- An absolute target becomes a path and a `Host` header (RFC 9112 section 3.2.2).
- Bytes above 127 in the target are percent-encoded (RFC 3987 section 3.1).

Source: RFC 9112 sections 2, 3, 5, 6.
"""

import re
from collections.abc import Callable
from typing import NamedTuple

HEAD_BYTES_MAX = 32 * 1024
HEADERS_MAX = 1000
TARGET_BYTES_MAX = 16 * 1024
CHUNKED = -1

_REQUEST_LINE = re.compile(rb"([A-Z_-]{1,32}) ([\x21-\x7e\x80-\xff]+) HTTP/([0-9])\.([0-9])")
HEADER_LINE = re.compile(rb"([!#$%&'*+\-.^_`|~0-9A-Za-z]+):([\x20-\x7e\x80-\xff\t]*)")
"""The value group includes the surrounding whitespace on purpose.

A pattern that matches it separately backtracks in cubic time, and needs hours to refuse a line of 32 KiB.
"""
_ABSOLUTE_TARGET = re.compile(rb"https?://([0-9A-Za-z.\-_:\[\]]+)([/?].*)?", re.IGNORECASE)
_HANDSHAKE = (b"GET", b"1", 0)
"""The method, the minor version and the body's size of a request for a WebSocket (RFC 6455 section 4.1)."""
_NOT_ASCII = re.compile(rb"[\x80-\xff]")
_DIGITS = re.compile(rb"[0-9]{1,15}")

EditHeaders = Callable[[list[bytes]], list[bytes]]
"""Takes well-formed header lines, and returns the lines to submit for ordering."""


class HeadLimits(NamedTuple):
    """The size limits for a request head."""

    head_bytes_max: int = HEAD_BYTES_MAX
    header_lines_max: int = HEADERS_MAX
    target_bytes_max: int = TARGET_BYTES_MAX


DEFAULT_LIMITS = HeadLimits()


class HttpRequest(NamedTuple):
    """One complete request."""

    raw: bytes
    """The normalised request, from the request line to the end of the body."""
    is_last: bool
    """Whether to close the connection after the reply."""
    wants_websocket: bool = False


class HttpRejected(Exception):
    """Raised when a client sends an invalid or unsupported request. No part of that request was executed.

    The connection replies with `status` and closes, because the start of the next request is unknown.
    """

    requests: tuple[HttpRequest, ...] = ()
    """The complete requests before the offending bytes that no earlier call has returned."""

    def __init__(self, status: int, reason: str) -> None:
        """`status` is an HTTP status code. `reason` is one sentence and must not contain data from the client."""
        super().__init__(reason)
        self.status = status
        self.reason = reason
        self.requests = ()  # mypyc drops the class attributes of an exception


class Head(NamedTuple):
    """A parsed request head."""

    raw: bytes
    """The normalised head, including the final empty line."""
    body_bytes: int
    """Content-Length, or `CHUNKED`."""
    is_last: bool
    expects_continue: bool
    wants_websocket: bool


def read_head(head: bytes, edit: EditHeaders | None = None, limits: HeadLimits = DEFAULT_LIMITS) -> Head:
    """Parse a request head, given without its final CR LF CR LF.

    Raises:
        HttpRejected: the head is invalid, unsupported or too large.
    """
    request_line, *lines = head.split(b"\r\n")
    found = _REQUEST_LINE.fullmatch(request_line)
    if found is None:
        raise HttpRejected(400, "the request line is malformed")
    method, target, major, minor = found.groups()
    if major != b"1" or minor not in b"01":
        raise HttpRejected(505, "the HTTP version must be 1.0 or 1.1")
    target, host = _origin_form(method, target)
    if len(target) > limits.target_bytes_max:
        raise HttpRejected(414, f"the request target exceeds {limits.target_bytes_max} bytes")
    if len(lines) > limits.header_lines_max:
        raise HttpRejected(431, f"more than {limits.header_lines_max} header lines")
    headers = _read_headers(lines)
    if minor == b"1" and len(headers.get(b"host", ())) != 1:
        raise HttpRejected(400, "exactly one Host header is required")
    if minor == b"0" and b"transfer-encoding" in headers:
        raise HttpRejected(400, "Transfer-Encoding is not allowed in HTTP/1.0")
    if host:
        lines = [b"Host: " + host, *_without(lines, b"host")]
    body_bytes, wants_websocket = _body_bytes(headers), False
    if (offers := headers.get(b"upgrade")) is not None:
        wants_websocket = b"websocket" in b",".join(offers).lower() and (method, minor, body_bytes) == _HANDSHAKE
        lines = _without(lines, b"upgrade", b"http2-settings", b"connection")
        lines += [b"Upgrade: websocket", b"Connection: Upgrade"] if wants_websocket else []
    if b"x-spare-stream" in headers:
        lines = _without(lines, b"x-spare-stream")
    if edit is not None:
        lines = edit(lines)
    raw = b"\r\n".join((b"%b %b HTTP/1.%b" % (method, target, minor), *lines, b"\r\n"))
    if len(raw) > limits.head_bytes_max or len(lines) > limits.header_lines_max:
        raise HttpRejected(431, "the request head exceeds its limits after SPARE has added its header lines")
    # Always close after HTTP/1.0. Its keep-alive needs a header in the reply, and the service's replies are not
    # modified.
    is_last = wants_websocket or minor == b"0" or b"close" in b",".join(headers.get(b"connection", ())).lower()
    # RFC 9110 section 15.2 forbids interim replies to an HTTP/1.0 client.
    return Head(raw, body_bytes, is_last, _expects_continue(headers) and minor == b"1", wants_websocket)


def _origin_form(method: bytes, target: bytes) -> tuple[bytes, bytes]:
    """Return the target as an ASCII path, and the host if the target was absolute."""
    host = b""
    if not target.startswith(b"/") and (absolute := _ABSOLUTE_TARGET.fullmatch(target)) is not None:
        host, target = absolute[1], b"/" + (absolute[2] or b"").removeprefix(b"/")
    if method == b"CONNECT":
        raise HttpRejected(501, "the CONNECT method is not supported")
    if not (target.startswith(b"/") or target == b"*"):
        raise HttpRejected(400, "the request target must be a path or an HTTP URL")
    if not target.isascii():
        target = _NOT_ASCII.sub(lambda byte: b"%%%02X" % ord(byte[0]), target)
    return target, host


def _read_headers(lines: list[bytes]) -> dict[bytes, list[bytes]]:
    headers: dict[bytes, list[bytes]] = {}
    for line in lines:
        found = HEADER_LINE.fullmatch(line)
        if found is None:
            raise HttpRejected(400, "a header line is malformed")
        headers.setdefault(found[1].lower(), []).append(found[2].strip(b" \t"))
    return headers


def _without(lines: list[bytes], *names: bytes) -> list[bytes]:
    return [line for line in lines if line.partition(b":")[0].lower() not in names]


def _body_bytes(headers: dict[bytes, list[bytes]]) -> int:
    lengths = headers.get(b"content-length", [])
    codings = headers.get(b"transfer-encoding", [])
    if codings:
        if lengths:
            raise HttpRejected(400, "Content-Length and Transfer-Encoding must not be combined")
        if [coding.lower() for coding in codings] != [b"chunked"]:
            raise HttpRejected(501, "only the transfer coding chunked is supported")
        return CHUNKED
    if not lengths:
        return 0
    if len(lengths) > 1 or _DIGITS.fullmatch(lengths[0]) is None:
        raise HttpRejected(400, "Content-Length must be a single decimal number")
    return int(lengths[0])


def _expects_continue(headers: dict[bytes, list[bytes]]) -> bool:
    expectations = [value.lower() for value in headers.get(b"expect", [])]
    if expectations and expectations != [b"100-continue"]:
        raise HttpRejected(417, "only Expect: 100-continue is supported")
    return bool(expectations)
