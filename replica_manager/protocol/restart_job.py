"""The job that prepares a service for a planned stop (docs/internals/rules/daemons.md, Z5)."""

import re
from http import HTTPStatus
from typing import Final

from exec_wrapper.protocol.operator_requests import JOB, RESTART_JOB, OperatorRequest
from replica_manager.protocol.requests import Outcome

STOPPED = (HTTPStatus.OK, HTTPStatus.CONFLICT)
"""The statuses which say that no daemon runs. The second follows a crash."""
RESTART_PAYLOAD: Final = OperatorRequest(JOB, RESTART_JOB).encode()


def restart_status(outcome: Outcome, reply: bytes) -> int:
    """Return the HTTP status of the job's reply, or 0 if it has none."""
    found = re.match(rb"HTTP/1\.1 ([0-9]{3}) ", reply) if outcome is Outcome.ANSWERED else None
    return int(found[1]) if found else 0
