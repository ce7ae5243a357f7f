"""The HTTP messages of a rehearsal. No I/O."""

import zlib
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from exec_wrapper.protocol import streams
from exec_wrapper.protocol.http_messages import ERROR_HEADER
from exec_wrapper.protocol.operator_requests import PREFIX, decode_operator_request

VISIT: Final = "messages on streams"
"""The line of a listener's visit."""
_REQUEST_LINE_BYTES_MAX: Final = 2000
_BODY_BYTES_MAX: Final = 64 << 20
_GZIP: Final = 16 + zlib.MAX_WBITS


class Reply(NamedTuple):
    """A canonical reply of the generic adapter."""

    status: int
    head: bytes
    body: bytes
    """Decompressed, so that differences are readable."""

    def headers(self, name: str) -> list[str]:
        """Return the values of the header lines with the lower-case `name`."""
        lines = (line.partition(":") for line in self.head.decode("latin-1").split("\r\n")[1:])
        return [value.strip() for key, _, value in lines if key.lower() == name]

    @property
    def errors(self) -> list[str]:
        """The adapter's names for the error, if it has answered in place of the service."""
        return self.headers(ERROR_HEADER.decode().lower())

    @property
    def is_failure(self) -> bool:
        """Whether the adapter has answered with a server error."""
        return self.status >= 500 and bool(self.errors)


def split_reply(data: bytes) -> Reply:
    """Parse a reply. The status is 0 if there is no valid status line."""
    head, _, body = data.partition(b"\r\n\r\n")
    reply = Reply(int(head[9:12]) if head[9:12].isdigit() else 0, head, body)
    if reply.headers("content-encoding") == ["gzip"]:
        with suppress(zlib.error):
            return reply._replace(body=zlib.decompressobj(_GZIP).decompress(body, _BODY_BYTES_MAX))
    return reply


def encode_request(method: str, target: str, headers: Iterable[tuple[str, str]], body: bytes = b"") -> bytes:
    """Encode an HTTP request. `headers` must not include `Content-Length` or `Transfer-Encoding`."""
    lines = [f"{method} {target} HTTP/1.1", *(f"{name}: {value}" for name, value in headers)]
    if body or method not in ("GET", "HEAD"):
        lines.append(f"Content-Length: {len(body)}")
    return "\r\n".join([*lines, "", ""]).encode(errors="replace") + body


def request_line(payload: bytes) -> str:
    """Return a request's method and target, or a job's name. Headers and body are omitted: they may hold passwords."""
    if payload.startswith(streams.PREFIX):
        return VISIT
    if payload.startswith(PREFIX) and (request := decode_operator_request(payload)):
        return printable(f"{request.kind} {request.name}".encode())
    line = payload[:_REQUEST_LINE_BYTES_MAX].partition(b"\r\n")[0]
    return printable(line.removesuffix(b" HTTP/1.1").removesuffix(b" HTTP/1.0"))


def printable(data: bytes) -> str:
    """Return bytes as one line of ASCII, with escapes."""
    return data.decode("latin-1").encode("unicode_escape").decode()
