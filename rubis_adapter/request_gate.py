"""Validates and normalizes a client's request before it reaches the web server.

Replicas may run different web servers, which treat unusual requests differently (encoded slashes, ranges, conditional
requests, unknown methods). Such requests are therefore handled here, identically on every replica. A forwarded request
contains only the method, the target and the form, which is all that the service reads, plus the agreed context.
"""

import re
from typing import Final, NamedTuple

from exec_wrapper.service_adapter import RequestContext
from rubis_adapter.auction.addresses import BODY_BYTES_MAX, FORM_TYPE, READ_ONLY_SERVLETS, SERVLETS, STATIC_ADDRESSES
from rubis_adapter.auction.agreed_context import (
    LANE_HEADER,
    OMIT_UPDATE_HEADER,
    SEED_HEADER,
    SEQUENCE_HEADER,
    TIMESTAMP_HEADER,
)

TARGET_BYTES_MAX: Final = 30 * 1024
"""Large enough for an item with the longest ASCII description, percent-encoded."""
CHUNKS_MAX: Final = 4096
READ_PREFIXES: Final = tuple(
    prefix.encode("ascii")
    for prefix in (
        *(f"{method} {SERVLETS}{name}" for method in ("GET", "POST", "HEAD") for name in READ_ONLY_SERVLETS),
        *(f"{method} {address} " for method in ("GET", "HEAD") for address in sorted(STATIC_ADDRESSES)),
    )
)
"""The beginnings of requests that do not write. The method does not tell: a GET can bid, and login forms use POST."""

_REQUEST_LINE: Final = re.compile(rb"([A-Z]{1,16}) ([\x21\x22\x24-\x7e]+) HTTP/1\.[01]")
_ABSOLUTE: Final = re.compile(rb"https?://[^/?]*", re.IGNORECASE)
_PATH: Final = re.compile(rb"/([A-Za-z0-9_-][A-Za-z0-9._-]*(/|$))*")
_CHUNK_SIZE: Final = re.compile(rb"([0-9A-Fa-f]{1,8})[ \t]*(;.*)?")
_LENGTH: Final = re.compile(rb"[0-9]{1,12}")
_STATIC: Final = frozenset(address.encode("ascii") for address in STATIC_ADDRESSES)


class ServiceRequest(NamedTuple):
    """A request to forward to the service."""

    method: bytes
    """`GET` or `POST`. A HEAD request is forwarded as GET, and the body of its reply is dropped."""
    is_head: bool
    target: bytes
    """The path and query, as the client sent them."""
    form: bytes
    """The body of a POST request."""
    is_form: bool
    """Whether the content type is a URL-encoded form or is absent."""


class Rejection(NamedTuple):
    """A request that is refused without reaching the service."""

    status: int
    is_head: bool


def examine(request: bytes) -> ServiceRequest | Rejection:
    """Parse one complete HTTP/1 request, and decide whether to forward or reject it."""
    head, separator, rest = request.partition(b"\r\n\r\n")
    lines = head.split(b"\r\n")
    match = _REQUEST_LINE.fullmatch(lines[0])
    if not separator or match is None:
        return Rejection(400, is_head=lines[0].startswith(b"HEAD "))
    method, is_head = match[1], match[1] == b"HEAD"
    headers = _headers(lines[1:])
    target = _origin_form(match[2])
    status = _refused_status(method, target)
    body = b"" if method != b"POST" or status else _body(headers, rest)
    if body is None:
        status = 400
    elif len(body) > BODY_BYTES_MAX:
        status = 413
    if status or body is None:
        return Rejection(status, is_head)
    media_type = headers.get(b"content-type", b"").split(b";")[0].strip().lower()
    is_form = media_type in (b"", FORM_TYPE.encode("ascii"))
    return ServiceRequest(b"POST" if method == b"POST" else b"GET", is_head, target, body, is_form)


def service_request_bytes(request: ServiceRequest, context: RequestContext, lane: int | None = None) -> bytes:
    """Encode a request for the web server, with the agreed context in its headers. In a `lane`, it cannot write."""
    lines = [
        request.method + b" " + request.target + b" HTTP/1.1",
        b"Host: rubis",
        f"{SEQUENCE_HEADER}: {context.sequence}".encode("ascii"),
        f"{TIMESTAMP_HEADER}: {context.timestamp_us}".encode("ascii"),
        f"{SEED_HEADER}: {context.seed.hex()}".encode("ascii"),
        b"Connection: keep-alive",
    ]
    if lane is not None:
        lines.append(f"{LANE_HEADER}: {lane}".encode("ascii"))
    elif not context.wants_update:
        lines.append(f"{OMIT_UPDATE_HEADER}: 1".encode("ascii"))
    if request.method == b"POST":
        media_type = FORM_TYPE if request.is_form else "application/octet-stream"
        lines += [f"Content-Type: {media_type}".encode("ascii"), b"Content-Length: %d" % len(request.form)]
    return b"\r\n".join(lines) + b"\r\n\r\n" + request.form


def _refused_status(method: bytes, target: bytes) -> int:
    """Return the error status for an unacceptable method or target, or 0."""
    path = target.partition(b"?")[0]
    if method not in (b"GET", b"HEAD", b"POST"):
        return 405
    if len(target) > TARGET_BYTES_MAX:
        return 414
    is_servlet = path.startswith(SERVLETS.encode("ascii"))
    if not _PATH.fullmatch(path):
        return 404
    # Return 405 before checking that the page exists. Older images do so, and they vote with this one in a roll-out.
    if method == b"POST" and not is_servlet:
        return 405
    # Web servers disagree on a path below a file: nginx returns 404, while lighttpd sends the file.
    return 0 if is_servlet or path in _STATIC else 404


def _origin_form(target: bytes) -> bytes:
    absolute = _ABSOLUTE.match(target)
    if absolute is None:
        return target
    rest = target[absolute.end() :]
    return rest if rest.startswith(b"/") else b"/" + rest


def _headers(lines: list[bytes]) -> dict[bytes, bytes]:
    headers: dict[bytes, bytes] = {}
    for line in lines:
        name, _, value = line.partition(b":")
        headers.setdefault(name.strip().lower(), value.strip())
    return headers


def _body(headers: dict[bytes, bytes], rest: bytes) -> bytes | None:
    """Return the body without its framing, or None if the framing is invalid."""
    if b"transfer-encoding" in headers:
        return _unchunk(rest) if headers[b"transfer-encoding"].lower() == b"chunked" else None
    length = headers.get(b"content-length", b"0")
    if not _LENGTH.fullmatch(length) or int(length) != len(rest):
        return None
    return rest


def _unchunk(data: bytes) -> bytes | None:
    chunks: list[bytes] = []
    position = 0
    while len(chunks) < CHUNKS_MAX:
        end = data.find(b"\r\n", position)
        match = _CHUNK_SIZE.fullmatch(data[position:end]) if end >= 0 else None
        if match is None:
            return None
        size = int(match[1], 16)
        start, position = end + 2, end + 2 + size + 2
        if size == 0:
            return b"".join(chunks)  # Ignore any trailers.
        if data[start + size : position] != b"\r\n":
            return None
        chunks.append(data[start : start + size])
    return None
