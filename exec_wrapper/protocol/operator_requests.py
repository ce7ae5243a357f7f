"""Requests from the operator or from the cell itself: management commands and periodic jobs. No I/O.

Their payload starts with `PREFIX`. No HTTP request does, and managers refuse such a payload from clients, so only a
manager can submit one. The first line omits the arguments, because alarms quote it. The reply is an HTTP reply.
"""

import json
from typing import NamedTuple, Optional, Sequence
from urllib.parse import quote

from exec_wrapper.protocol.wire import OPERATOR_PREFIX

PREFIX = OPERATOR_PREFIX
EXIT_STATUS_HEADER = b"X-Spare-Exit-Status"

COMMAND = "command"
JOB = "job"
SCHEDULE = "schedule"
"""Asks for the periodic jobs; the reply's body is a JSON object with the interval of each, in seconds."""
OUTBOX = "outbox"
"""Its name is `list`, `retry` or `delete`, and its arguments are ids; see `outside.outbox.Outbox.operate`."""


class OperatorRequest(NamedTuple):
    """Names a management command or a periodic job of the service's description."""

    kind: str
    name: str = ""
    arguments: Sequence[str] = ()
    input: str = ""
    """The command's standard input."""

    def encode(self) -> bytes:
        """Return the payload."""
        return PREFIX + ("%s %s\r\n%s" % (self.kind, quote(self.name), json.dumps(self))).encode()


def decode_operator_request(payload: bytes) -> Optional[OperatorRequest]:
    """Return the request in a payload that starts with `PREFIX`, or None if it is malformed."""
    try:
        request = OperatorRequest(*json.loads(payload.partition(b"\r\n")[2]))
        "".join([request.name, request.input, *request.arguments]).encode()
    except (TypeError, ValueError, RecursionError):
        return None
    is_valid = request.kind in (COMMAND, JOB, SCHEDULE, OUTBOX) and "\0" not in "".join(request.arguments)
    return request if is_valid else None
