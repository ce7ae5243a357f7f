"""Requests from the operator or from the cell itself: management commands and periodic jobs. No I/O.

Their payload starts with `PREFIX`. No HTTP request does, and managers refuse such a payload from clients, so only a
manager can submit one. The first line omits the arguments, because alarms quote it. The reply is an HTTP reply.
"""

import json
import re
from collections.abc import Sequence
from typing import NamedTuple
from urllib.parse import quote

from exec_wrapper.protocol.wire import OPERATOR_PREFIX

PREFIX = OPERATOR_PREFIX
EXIT_STATUS_HEADER = b"X-Spare-Exit-Status"

COMMAND = "command"
JOB = "job"
SCHEDULE = "schedule"
"""Asks for the periodic jobs; the reply's body is a JSON object with the interval of each, in seconds."""
RESTART_JOB = "(restart)"
"""A job that prepares for the replacement of a domain. While daemons have yet to stop, its status is 202."""
SERVER = "(server)"
RUN, RESUME, RESTART, RESET = "run", "resume", "restart", "reset"
"""A kept server's name and job, and the job's arguments. `RUN` lets its time pass, and has the status 202 if more work
is due. `RESUME` also ends the pause after `RESTART_JOB`. `RESTART` stops it gracefully, and `RESET` kills it; the next
request then starts it."""
OUTBOX = "outbox"
"""Its name is `list`, `retry` or `delete`, and its arguments are ids; see `outside.outbox.Outbox.operate`."""
LOSSES, REPORT, ACKNOWLEDGE = "losses", "report", "acknowledge"
"""The kind of request about lost writes, and its two names. The arguments of `REPORT` are the number of reports at
which the service refuses writes, and the author of this report."""


class OperatorRequest(NamedTuple):
    """Names a management command or a periodic job of the service's description."""

    kind: str
    name: str = ""
    arguments: Sequence[str] = ()
    input: str = ""
    """The command's standard input."""

    def encode(self) -> bytes:
        """Return the payload."""
        return PREFIX + (f"{self.kind} {quote(self.name)}\r\n{json.dumps(self)}").encode()


def decode_operator_request(payload: bytes) -> OperatorRequest | None:
    """Return the request in a payload that starts with `PREFIX`, or None if it is malformed.

    A valid request has only two levels, so the result does not depend on where the parser runs out of stack.
    """
    try:
        fields = json.loads(payload.partition(b"\r\n")[2])
        request = OperatorRequest(*fields)
        "".join([request.name, request.input, *request.arguments]).encode()  # Raises unless all are valid text.
    except (TypeError, ValueError, RecursionError):
        return None
    is_valid = request.kind in (COMMAND, JOB, SCHEDULE, OUTBOX, LOSSES) and "\0" not in "".join(request.arguments)
    has_object = isinstance(fields, dict) or isinstance(request.arguments, dict)
    return request if is_valid and not has_object else None


# ── the quota of a record store ──

QUOTA_BYTES_MAX = 10**18 - 1
UNKNOWN_REQUEST = b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n"

_QUOTA_REQUEST = PREFIX + b"quota %d\r\n"
_QUOTA_REPLY = b"HTTP/1.1 204 No Content\r\nX-Spare-Usage: %d/%d\r\n\r\n"
_NUMBER = rb"(\d{1,18})"
_QUOTA_PATTERN = re.compile(_QUOTA_REQUEST.replace(b"%d", _NUMBER))


def encode_quota_request(quota_bytes: int) -> bytes:
    """Return the payload that sets the quota. With 0, it only asks."""
    return _QUOTA_REQUEST % quota_bytes


def decode_quota_request(payload: bytes) -> int | None:
    """Return the wanted quota, or None for any other request."""
    match = _QUOTA_PATTERN.fullmatch(payload)
    return int(match[1]) if match else None


def encode_usage(used_bytes: int, quota_bytes: int) -> bytes:
    """Return the reply to a request for the quota."""
    return _QUOTA_REPLY % (used_bytes, quota_bytes)


def decode_usage(reply: bytes) -> tuple[int, int] | None:
    """Return the used bytes and the quota, or None if the reply is from another kind of service."""
    match = re.fullmatch(_QUOTA_REPLY.replace(b"%d", _NUMBER), reply)
    return (int(match[1]), int(match[2])) if match else None


# ── the names of an NFS inode; see `nfs.name_search` ──

NAME_SEARCH = PREFIX + b"name %d %d %d\r\n"


def encode_name_search(number: int, directory: int, cookie: int) -> bytes:
    """Return the request for the inode `number`. A search begins with the directory 0."""
    return NAME_SEARCH % (number, directory, cookie)
