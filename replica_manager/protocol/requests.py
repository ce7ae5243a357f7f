"""A client request: its submission, its possible outcomes, the receiver of its reply, and its name in events."""

import enum
import re
from typing import NamedTuple, Protocol

from exec_wrapper.protocol.checked_requests import MARK_BYTES, without_mark
from exec_wrapper.protocol.wire import OPERATOR_PREFIX
from replica_manager.protocol.identifiers import ClientId


class Outcome(enum.IntEnum):
    """The outcome of a request.

    `UNKNOWN_CLIENT`, `UNAVAILABLE`, `SKIPPED`, `TOO_LARGE` and `MALFORMED` guarantee that this submission was not
    executed. An earlier submission with the same request number may have been; sending it again will show that.
    """

    ANSWERED = 0
    """The request was executed and its reply is stable: enough domains agreed on it."""
    UNKNOWN_CLIENT = 1
    """The client id was never issued or was evicted."""
    SUPERSEDED = 2
    """A later number of this client is already recorded, or this number was used for another payload."""
    UNAVAILABLE = 3
    """A queue is full or the cell is not serving. The request was not executed; retry it later."""
    SKIPPED = 4
    """The request was skipped, by an operator or automatically. It changed nothing."""
    TOO_LARGE = 5
    """The request exceeds the configured limit."""
    REPLY_LOST = 6
    """The request was executed earlier, but its reply is no longer stored."""
    MALFORMED = 7
    """The payload is not a valid request in the service's protocol."""
    UNDECIDED = 8
    """The outcome is unknown: the request may have been executed, may still be executed, or may never be.

    The client library (`replica_manager.client`) returns this when it stops retrying. A server returns it only for a
    repeated request whose outcome it no longer knows.
    """
    VOID = 9
    """The replicas disagreed on the request's update, or the cell restarted: it changed nothing."""
    DISPUTED = 10
    """The request was executed, but the replicas disagree on its reply."""


class Submission(NamedTuple):
    """One client request."""

    client: ClientId
    number: int
    """The request number; each client counts up from 1."""
    payload: bytes


class ReplySink(Protocol):
    """The connection that receives the results. Methods are called in the event loop and must not block or raise."""

    def client_opened(self, token: int, client: ClientId | None) -> None:
        """Receive the client id that was requested with `token`; None if the cell could not issue one."""

    def replied(self, client: ClientId, number: int, outcome: Outcome, reply: bytes) -> None:
        """Receive the outcome of a request. `reply` is empty unless the outcome is `ANSWERED`."""


REQUEST_LINE_BYTES_MAX = 200
_HTTP_REQUEST_LINE = re.compile(rb"([A-Z]+) ([!-~]+?)(?: HTTP/1\.[01]\r\n|$)")
_OPERATOR_LINE = re.compile(re.escape(OPERATOR_PREFIX) + rb"([ -~]+)\r\n")
LABEL_HEADER = b"Spare-Label"
"""Describes a request of the PostgreSQL listener, whose request lines are all alike. It is the first header."""
_LABEL = re.compile(rb"POST /sql/\w+ HTTP/1\.1\r\n" + LABEL_HEADER + rb": ([ -~]+)\r\n")
_TOKEN = re.compile(r"(?=.*\d).{16,}")
_QUERY_KEY = re.compile(r"[A-Za-z_.\[\]-]{1,32}=(?!=|$)")


def request_line(payload: bytes, payload_bytes: int = 0) -> str:
    """Return the method and target of a request, without query values and path segments that may be tokens.

    Events and alarms name a request with this text. It is made in the server, because the event file must never hold
    the payload itself. Only the first `REQUEST_LINE_BYTES_MAX` bytes are read, which bounds the work of the patterns.
    If `payload` is only that part, `payload_bytes` is the full size.
    """
    head = without_mark(bytes(payload[:REQUEST_LINE_BYTES_MAX]))
    operator = _OPERATOR_LINE.match(head)
    if operator is not None:
        return operator[1].decode()
    found = _HTTP_REQUEST_LINE.match(head)
    if found is None:
        return f"{payload_bytes or len(payload)} bytes"
    path, mark, query = found[2].decode().partition("?")
    segments = ["*" if _TOKEN.fullmatch(segment) else segment for segment in path.split("/")]
    keys = [_QUERY_KEY.match(pair) for pair in query.split("&") if pair]
    return f"{found[1].decode()} {'/'.join(segments)}{mark}" + "&".join(f"{key[0]}*" if key else "*" for key in keys)


def request_label(payload: bytes) -> str:
    """Return the value of `LABEL_HEADER`, or nothing."""
    found = _LABEL.match(without_mark(bytes(payload[: MARK_BYTES + REQUEST_LINE_BYTES_MAX]))[:REQUEST_LINE_BYTES_MAX])
    return "" if found is None else found[1].decode()
