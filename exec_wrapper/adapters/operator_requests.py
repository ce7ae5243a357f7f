"""Requests of the operator and of the cell itself: management commands and periodic work.  Pure.

Their payload starts with `PREFIX`.  No HTTP request does, and managers refuse such a payload from clients, so only
the control socket can order one.  The reply is an HTTP reply.
"""

import json
from typing import List, NamedTuple, Optional

PREFIX = b"\x00SPARE operator request\x00"
EXIT_STATUS_HEADER = b"X-Spare-Exit-Status"


class OperatorRequest(NamedTuple):
    """A management command or a periodic job of the service's description, by name."""

    name: str
    arguments: List[str]
    input: str = ""
    """The command's standard input."""
    is_periodic: bool = False

    def encode(self) -> bytes:
        """Return the payload."""
        return PREFIX + json.dumps(self).encode()


def decode_operator_request(payload: bytes) -> Optional[OperatorRequest]:
    """Return the request in a payload that starts with `PREFIX`, or None if it is malformed."""
    try:
        request = OperatorRequest(*json.loads(payload[len(PREFIX) :]))
        "".join([request.name, request.input, *request.arguments]).encode()
    except (TypeError, ValueError, RecursionError):
        return None
    is_valid = isinstance(request.arguments, list) and not any("\0" in argument for argument in request.arguments)
    return request if is_valid else None
