"""Reads the head of an HTTP/1.1 request strictly, and gives it the form in which it is ordered.  Pure.

A head is passed on byte for byte, except where it has something that is meant for the next server alone, or that the
replicas' web servers might read differently:

- An offer to continue in another protocol (`Upgrade`) is removed, and thereby declined (RFC 9110 section 7.8).
- A target with a scheme and a host becomes a path and a `Host` line (RFC 9112 section 3.2.2).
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
"""The blanks around the value are in it: a pattern that told them apart took the cube of their number to refuse a line,
hours for one of 32 KiB."""
_ABSOLUTE_TARGET = re.compile(rb"https?://([0-9A-Za-z.\-_:\[\]]+)([/?].*)?", re.IGNORECASE)
_NOT_ASCII = re.compile(rb"[\x80-\xff]")
_DIGITS = re.compile(rb"[0-9]{1,15}")

EditHeaders = Callable[[list[bytes]], list[bytes]]
"""Takes well-formed header lines, and returns those that are ordered."""


class HeadLimits(NamedTuple):
    """The largest head that is served."""

    head_bytes_max: int = HEAD_BYTES_MAX
    header_lines_max: int = HEADERS_MAX
    target_bytes_max: int = TARGET_BYTES_MAX


DEFAULT_LIMITS = HeadLimits()


class HttpRequest(NamedTuple):
    """One complete request."""

    raw: bytes
    """From the request line to the end of the body, as it is ordered."""
    is_last: bool
    """Whether the connection ends after the reply."""


class HttpRejected(Exception):
    """Raised when bytes are no request that is forwarded: the client's fault.  Nothing of it was executed.

    The connection answers with `status` and ends, since the next boundary is unknown.
    """

    requests: tuple[HttpRequest, ...] = ()
    """Complete requests before the offending bytes that no earlier call has returned."""

    def __init__(self, status: int, reason: str) -> None:
        """`status` is an HTTP status code, `reason` one sentence without the client's data."""
        super().__init__(reason)
        self.status = status
        self.reason = reason


class Head(NamedTuple):
    """What a head says."""

    raw: bytes
    """As it is ordered, with the empty line."""
    body_bytes: int
    """Content-Length, or `CHUNKED`."""
    is_last: bool
    expects_continue: bool


def read_head(head: bytes, edit: EditHeaders | None = None, limits: HeadLimits = DEFAULT_LIMITS) -> Head:
    """Read a head without its last two line ends.

    Raises:
        HttpRejected: it is no head that is forwarded.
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
        raise HttpRejected(414, f"the target exceeds {limits.target_bytes_max} bytes")
    if len(lines) > limits.header_lines_max:
        raise HttpRejected(431, f"more than {limits.header_lines_max} header lines")
    headers = _read_headers(lines)
    if minor == b"1" and len(headers.get(b"host", ())) != 1:
        raise HttpRejected(400, "exactly one Host header is needed")
    if minor == b"0" and b"transfer-encoding" in headers:
        raise HttpRejected(400, "a transfer coding in HTTP/1.0")
    if host:
        lines = [b"Host: " + host, *_without(lines, b"host")]
    if b"upgrade" in headers:
        lines = _without(lines, b"upgrade", b"http2-settings", b"connection")
    if edit is not None:
        lines = edit(lines)
    raw = b"\r\n".join((b"%b %b HTTP/1.%b" % (method, target, minor), *lines, b"\r\n"))
    if len(raw) > limits.head_bytes_max or len(lines) > limits.header_lines_max:
        raise HttpRejected(431, "the head is too large for the lines that are added to it")
    # A client of HTTP/1.0 that asks for more waits for a reply that promises it, and replies are the service's.
    is_last = minor == b"0" or b"close" in b",".join(headers.get(b"connection", ())).lower()
    # RFC 9110 section 15.2: no interim reply to a client of HTTP/1.0.
    return Head(raw, _body_bytes(headers), is_last, _expects_continue(headers) and minor == b"1")


def _origin_form(method: bytes, target: bytes) -> tuple[bytes, bytes]:
    """Return the target as a path in ASCII, and the host if it named one."""
    host = b""
    if not target.startswith(b"/") and (absolute := _ABSOLUTE_TARGET.fullmatch(target)) is not None:
        host, target = absolute[1], b"/" + (absolute[2] or b"").removeprefix(b"/")
    if method == b"CONNECT":
        raise HttpRejected(501, "tunnels are not served")
    if not (target.startswith(b"/") or target == b"*"):
        raise HttpRejected(400, "only requests for a path are served")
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
            raise HttpRejected(400, "a length beside a transfer coding")
        if [coding.lower() for coding in codings] != [b"chunked"]:
            raise HttpRejected(501, "only the transfer coding chunked is served")
        return CHUNKED
    if not lengths:
        return 0
    if len(lengths) > 1 or _DIGITS.fullmatch(lengths[0]) is None:
        raise HttpRejected(400, "the content length is not one number")
    return int(lengths[0])


def _expects_continue(headers: dict[bytes, list[bytes]]) -> bool:
    expectations = [value.lower() for value in headers.get(b"expect", [])]
    if expectations and expectations != [b"100-continue"]:
        raise HttpRejected(417, "the expectation is not known")
    return bool(expectations)
