"""Reads one HTTP call of the service from a connection, and writes its answer. No I/O.

A call keeps nothing that depends on the connection or on timing, such as the sizes of its chunks.

Source: RFC 9112.
"""

import re
from collections.abc import Callable, Generator

from exec_wrapper.adapters.outside.addresses import DEFAULT_PORTS
from exec_wrapper.adapters.outside.stream import Dialogue, Stream
from exec_wrapper.protocol import http_messages as http
from exec_wrapper.protocol.description import OutsideRule
from exec_wrapper.protocol.outside_messages import Answer, Call, error_answer
from exec_wrapper.protocol.status_phrases import PHRASES

_MALFORMED = error_answer(400, "bad-call", "The call is not a valid HTTP/1.1 request. It was not made.")
_FRAMING = frozenset([b"content-length", b"transfer-encoding"])
_OF_CONNECTION = _FRAMING | {b"host", b"connection", b"keep-alive", b"expect", b"te", b"trailer", b"upgrade"}
_HOST = re.compile(rb"([A-Za-z0-9._-]{1,253})(?::[0-9]*)?")


class OpenCall:
    """A call of a daemon, whose connection stays open until a later run brings the answer."""

    def __init__(self, call: Call, rule: OutsideRule) -> None:
        self.call, self.rule = call, rule
        self.answer: Answer | None = None


def speak_http(
    stream: Stream, scheme: str, port: int, ask: Callable[[Call], Answer | OpenCall | None], bytes_max: int
) -> Dialogue:
    """Pass one call to `ask`. If that returns None, stay silent until the service has closed the connection."""
    first, *lines = ((yield from stream.read_until(b"\r\n\r\n", http.HEAD_BYTES_MAX)) or b"").split(b"\r\n")
    kept = [line for line in lines if http.header_name(line) not in _OF_CONNECTION]
    request = http.parse_request(b"\r\n".join([first, *kept, b"", b""]))
    host = _HOST.fullmatch(http.header_value(lines, b"host") or b"")
    if request is None or host is None or not request.target.startswith(b"/"):
        stream.output += _encode(_MALFORMED, b"")
        return
    if (http.header_value(lines, b"expect") or b"").lower() == b"100-continue":
        stream.output += b"HTTP/1.1 100 Continue\r\n\r\n"
    answer: Answer | OpenCall | None
    try:
        body = yield from _read_body(stream, lines, bytes_max)
    except ValueError:
        stream.output += _encode(_MALFORMED, request.method)
        return
    if body is None:
        answer = error_answer(413, "call-too-large", f"The call exceeds {bytes_max} bytes. It was not made.")
    else:
        authority = host[1].decode().lower() + ("" if port == DEFAULT_PORTS[scheme] else f":{port}")
        fields = (line.partition(b":") for line in kept)
        headers = [(name.decode(), value.strip(b" \t").decode("latin-1")) for name, _, value in fields]
        url = f"{scheme}://{authority}{request.target.decode()}"
        answer = ask(Call(request.method.decode(), url, headers, body))
    while isinstance(answer, OpenCall):
        yield from stream.wait()
        answer = answer.answer or answer
    if answer is None:
        yield from stream.read_until(None, 0)
    elif answer.status:
        stream.output += _encode(answer, request.method)


def _read_body(stream: Stream, lines: list[bytes], bytes_max: int) -> Generator[None, None, bytes | None]:
    """Return None if the body is too large. Raises `ValueError` if it is malformed."""
    encoding = http.header_value(lines, b"transfer-encoding")
    if encoding is None:
        length = http.header_value(lines, b"content-length") or b"0"
        if not length.isdigit():
            raise ValueError(length)
        return (yield from stream.read_exactly(int(length), bytes_max))
    body, size = bytearray(), 0
    while True:
        length_bytes = http.chunk_size((yield from stream.read_until(b"\r\n", http.HEAD_BYTES_MAX)) or b"")
        if length_bytes is None or encoding.lower() != b"chunked":
            raise ValueError(encoding)
        body += (yield from stream.read_exactly(length_bytes, bytes_max - size)) or b""
        size += length_bytes
        while (yield from stream.read_until(b"\r\n", http.HEAD_BYTES_MAX)):  # Only the last chunk has trailers.
            if length_bytes:
                raise ValueError(encoding)
        if not length_bytes:
            return bytes(body) if size <= bytes_max else None


def _encode(answer: Answer, method: bytes) -> bytes:
    """An answer comes from the remote side, so a line break in one of its fields must not begin another field."""
    fields = (f"{name}: {value}" for name, value in answer.headers)
    lines = [re.sub(r"[\0\r\n]", " ", field).encode("latin-1", "replace") for field in fields]
    has_body = http.has_body(answer.status, method)
    length = b"%d" % len(answer.body) if has_body else http.header_value(lines, b"content-length") or b""
    lines = [line for line in lines if http.header_name(line) not in _OF_CONNECTION]
    lines += [b"Content-Length: " + length] if length.isdigit() else []
    first = b"HTTP/1.1 %d %s" % (answer.status, PHRASES.get(answer.status, "Unknown").encode())
    return b"\r\n".join([first, *lines, b"Connection: close", b"", answer.body if has_body else b""])
