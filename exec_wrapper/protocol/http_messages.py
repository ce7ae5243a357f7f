"""Parses HTTP requests, and converts replies to the canonical form that replicas vote on. No I/O.

A canonical reply keeps the service's status, headers and body, except for what is specific to a connection or a server:
`Date` is the agreed time, the body always has a `Content-Length`, and `Server` is removed.

Replicas also vote on the error replies defined here, so their texts must stay the same across versions.
"""

import re
from collections.abc import Sequence
from email.utils import formatdate
from typing import NamedTuple
from urllib.parse import unquote

from exec_wrapper.protocol.description import Refusal, Request

HEAD_BYTES_MAX = 64 * 1024
ERROR_HEADER = b"X-Spare-Error"
"""Header that names the cause in every error reply that the adapter generates itself."""

_REQUEST_LINE = re.compile(rb"([A-Z_-]{1,32}) ([\x21-\x7e]+) HTTP/1\.[01]")
_HEADER_LINE = re.compile(rb"[!#$%&'*+\-.^_`|~0-9A-Za-z]+:[^\r\n\0]*")
_CHUNK_LINE = re.compile(rb"([0-9A-Fa-f]{1,15})[ \t]*(;.*)?")
_DROPPED_FROM_REQUESTS = frozenset([b"connection", b"keep-alive", b"expect", b"x-spare-stream"])
_DROPPED_FROM_REPLIES = frozenset(
    [b"connection", b"keep-alive", b"transfer-encoding", b"trailer", b"content-length", b"date", b"server"]
)


class HttpRequest(NamedTuple):
    """A request, split without copying its body."""

    method: bytes
    target: bytes
    lines: list[bytes]
    """The request line and the header lines."""
    body: memoryview
    """The body as the client sent it, including any chunked encoding."""

    def head(self, connection: bytes = b"close") -> bytes:
        """Return the head for a connection that carries only this request."""
        kept = [line for line in self.lines[1:] if header_name(line) not in _DROPPED_FROM_REQUESTS]
        return b"\r\n".join([self.lines[0], *kept, b"Connection: " + connection, b"", b""])

    @property
    def wants_websocket(self) -> bool:
        return header_value(self.lines[1:], b"upgrade") == b"websocket"

    @property
    def wants_events(self) -> bool:
        return header_value(self.lines[1:], b"accept") == b"text/event-stream"


class HttpReply(NamedTuple):
    """A complete reply."""

    status: int
    reason: bytes
    header_lines: list[bytes]
    body: list[bytes] | None
    """The body in pieces, without transfer encoding; None if it exceeded the limit and was dropped."""


def error_reply(status: int, name: str, text: str) -> HttpReply:
    """Return a fixed error reply that the adapter sends instead of a reply from the service."""
    lines = [b"Content-Type: text/plain; charset=utf-8", b"Cache-Control: no-store"]
    lines.append(b"%s: %s" % (ERROR_HEADER, name.encode()))
    return HttpReply(status, name.replace("-", " ").title().encode(), lines, [text.encode() + b"\n"])


MALFORMED = error_reply(400, "bad-request", "The request is malformed and was not executed.")
CRASHED = error_reply(502, "service-crashed", "The service crashed on this request. Nothing was changed.")
TIMED_OUT = error_reply(504, "service-timeout", "The service exceeded its time for this request. Nothing was changed.")
WORK_NOT_FINISHED = error_reply(
    504,
    "work-not-finished",
    "The service left work running or a timer set after this request. Nothing was changed. "
    'A server that works in the background needs server = "kept" in its service.toml.',
)
ENDLESS_REPLY = error_reply(
    501,
    "endless-reply",
    'An event stream that stays open needs server = "kept" in the service.toml. Nothing was changed.',
)
DISK_FULL = error_reply(507, "disk-full", "The request needs more disk space than there is. Nothing was changed.")
UNSUPPORTED = error_reply(
    500, "unsupported-change", "The request made a change that cannot be replicated. Nothing was changed."
)
UNREPLICATED = error_reply(
    500,
    "unreplicated-write",
    "The request wrote to a path that is in neither `state` nor `state_exclude`. Nothing was changed.",
)
UPDATE_TOO_LARGE = error_reply(
    507, "update-too-large", "The request's changes exceed [limits] frame_bytes_max. Nothing was changed."
)
REPLY_TOO_LARGE = error_reply(
    502, "reply-too-large", "The request was executed, but its reply exceeds [limits] frame_bytes_max."
)
ERROR_REPLY_BYTES_MAX = 512


def header_name(line: bytes) -> bytes:
    """Return the name of a header line in lower case."""
    return line.partition(b":")[0].lower()


def header_value(lines: Sequence[bytes], name: bytes) -> bytes | None:
    """Return the value of the first header line with the lower-case `name`."""
    return next((line.partition(b":")[2].strip() for line in lines if header_name(line) == name), None)


def chunk_size(line: bytes) -> int | None:
    """Return the size in the first line of a chunk, or None if it is malformed. Source: RFC 9112, section 7.1."""
    match = _CHUNK_LINE.fullmatch(line)
    return int(match[1], 16) if match else None


def parse_request(payload: bytes) -> HttpRequest | None:
    """Parse a request. Return None if it is malformed, or incomplete so that the service would wait for the rest."""
    end = payload.find(b"\r\n\r\n", 0, HEAD_BYTES_MAX)
    lines = payload[: max(end, 0)].split(b"\r\n")
    first = _REQUEST_LINE.fullmatch(lines[0])
    if first is None or not all(map(_HEADER_LINE.fullmatch, lines[1:])):
        return None
    body = memoryview(payload)[end + 4 :]
    if header_value(lines[1:], b"transfer-encoding") is not None:
        is_complete = payload.endswith(b"\r\n\r\n") and len(body) > 0
    else:
        is_complete = (header_value(lines[1:], b"content-length") or b"").lstrip(b"0") == (b"%d" % len(body)).lstrip(
            b"0"
        )
    return HttpRequest(first[1], first[2], lines, body) if is_complete else None


def encode_request(request: Request, host: str) -> bytes:
    """Encode a request from the description as a client would send it."""
    body = request.body.encode()
    headers = {"Host": host, **{name.title(): value for name, value in request.headers.items()}}
    if body or request.method not in ("GET", "HEAD"):
        headers["Content-Length"] = str(len(body))
    lines = [f"{request.method} {request.path} HTTP/1.1", *("{}: {}".format(*item) for item in headers.items())]
    return "\r\n".join([*lines, "", ""]).encode() + body


def find_refusal(rules: Sequence[Refusal], request: HttpRequest) -> HttpReply | None:
    """Return the reply of the first rule that refuses the request."""
    for rule in rules:
        if _matches(rule, request):
            return error_reply(rule.status, "refused", "This site does not serve this request.")
    return None


def has_body(status: int, method: bytes) -> bool:
    """Return whether a reply has a body. Source: RFC 9112, section 6.3."""
    return method != b"HEAD" and status not in (204, 304)


def canonical_reply(reply: HttpReply, method: bytes, timestamp_us: int, bytes_max: int) -> bytes:
    """Encode a reply in canonical form. If it exceeds `bytes_max`, encode `REPLY_TOO_LARGE` instead."""
    if reply.body is not None:
        head, body = _canonical_parts(reply, reply.body, method, timestamp_us)
        if len(head) + sum(map(len, body)) <= max(bytes_max, ERROR_REPLY_BYTES_MAX):
            return b"".join([head, *body])
    return canonical_reply(REPLY_TOO_LARGE, method, timestamp_us, ERROR_REPLY_BYTES_MAX)


def canonical_head(reply: HttpReply, timestamp_us: int, framing_lines: list[bytes]) -> bytes:
    """Encode the head of a reply in canonical form."""
    lines = [b"HTTP/1.1 %d %s" % (reply.status, reply.reason)]
    lines.append(b"Date: " + formatdate(timestamp_us // 1_000_000, usegmt=True).encode())
    lines += [line for line in reply.header_lines if header_name(line) not in _DROPPED_FROM_REPLIES]
    return b"\r\n".join([*lines, *framing_lines, b"", b""])


def _canonical_parts(
    reply: HttpReply, body: list[bytes], method: bytes, timestamp_us: int
) -> tuple[bytes, list[bytes]]:
    if has_body(reply.status, method):
        return canonical_head(reply, timestamp_us, [b"Content-Length: %d" % sum(map(len, body))]), body
    length = header_value(reply.header_lines, b"content-length") if method == b"HEAD" else None
    return canonical_head(reply, timestamp_us, [] if length is None else [b"Content-Length: " + length]), []


def _matches(rule: Refusal, request: HttpRequest) -> bool:
    if rule.method and rule.method.upper().encode() != request.method:
        return False
    target = request.target.decode("ascii")
    if rule.target and not (re.search(rule.target, target) or re.search(rule.target, unquote(target))):
        return False
    lines = (b"%s: %s" % (header_name(line), line.partition(b":")[2].strip()) for line in request.lines[1:])
    return not rule.header or any(re.search(rule.header, line.decode("latin-1"), re.IGNORECASE) for line in lines)
