"""Builds the listener's own HTTP error replies, and finds out whether a service's reply ends the connection. No I/O."""

import re

from replica_manager.protocol.requests import Outcome

REPLY_HEAD_BYTES_MAX = 64 * 1024
"""The connection is closed after a reply with a longer head. That is safe whatever the head contains."""

NOT_EXECUTED = (503, "not executed; try again")
STOPPING = "not executed, because this listener is shutting down; try again"
REFUSALS = {
    Outcome.TOO_LARGE: (413, "the request is too large"),
    Outcome.SKIPPED: (500, "the cell skipped this request; it changed nothing"),
    Outcome.MALFORMED: (400, "the servers refused the request because it is not exactly one valid HTTP request"),
    Outcome.REPLY_LOST: (502, "executed, but its reply is no longer kept"),
    Outcome.VOID: (502, "not executed: the replicas did not agree on its effects"),
    Outcome.DISPUTED: (502, "executed; the replicas disagree on the reply"),
    Outcome.UNDECIDED: (
        504,
        "no server answered in time; the request may have been executed, or may still be executed",
    ),
}
"""The HTTP status and text for each outcome that has no reply. Outcomes not listed here use `NOT_EXECUTED`."""

_REASONS = {
    400: "Bad Request",
    408: "Request Timeout",
    413: "Content Too Large",
    414: "URI Too Long",
    417: "Expectation Failed",
    431: "Request Header Fields Too Large",
    500: "Internal Server Error",
    501: "Not Implemented",
    502: "Bad Gateway",
    503: "Service Unavailable",
    504: "Gateway Timeout",
    505: "HTTP Version Not Supported",
}
_STATUS_LINE = re.compile(rb"HTTP/1\.([01]) ([0-9]{3})")
_HEAD_END = re.compile(rb"\r\n\r\n")
_CLOSES = re.compile(rb"\r\nconnection:[^\r]*close")
_HAS_LENGTH = re.compile(rb"\r\n(?:content-length:|transfer-encoding:[^\r]*chunked)")


def error_reply(status: int, text: str, *, is_last: bool) -> bytes:
    """Return a complete HTTP error reply. `is_last` adds `Connection: close`."""
    body = f"{status} {_REASONS[status]}: {text}\n".encode()
    retry = "Retry-After: 1\r\n" if status == 503 else ""
    ending = "Connection: close\r\n" if is_last else ""
    head = f"HTTP/1.1 {status} {_REASONS[status]}\r\nContent-Type: text/plain\r\n{retry}{ending}"
    return f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body


def status_and_body_bytes(reply: bytes) -> tuple[int, int]:
    """Return the final status of `reply`, and the size of what follows its head. The status is 0 if it is not HTTP."""
    status = start = 0
    while status < 200 and (line := _STATUS_LINE.match(reply, start)):
        if (head_end := _HEAD_END.search(reply, start, REPLY_HEAD_BYTES_MAX)) is None:
            return int(line[2]), 0
        status, start = int(line[2]), head_end.end()
    return status, len(reply) - start


def ends_connection(reply: bytes, *, is_head_request: bool) -> bool:
    """Return whether the connection must be closed after `reply`, because it says so or has no length.

    Source: RFC 9112 sections 6.3 and 9.3.
    """
    start = 0
    while (status_line := _STATUS_LINE.match(reply, start)) is not None:
        head_end = _HEAD_END.search(reply, start, REPLY_HEAD_BYTES_MAX)
        if head_end is None:
            return True
        minor, status = status_line.groups()
        if not status.startswith(b"1"):
            head = bytes(reply[start : head_end.start()]).lower()
            has_no_body = is_head_request or status in (b"204", b"304")
            return minor == b"0" or bool(_CLOSES.search(head)) or not (has_no_body or _HAS_LENGTH.search(head))
        start = head_end.end()
    return False
