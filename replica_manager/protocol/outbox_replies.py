"""Reads the voted reply to an operator's request about the outbox, in every mode."""

import json
from typing import Any

from replica_manager.protocol.control_errors import RequestRefused
from replica_manager.protocol.requests import Outcome


def outbox_result(outcome: Outcome, reply: bytes) -> dict[str, Any]:
    """Return the JSON object in the reply.

    Raises:
        RequestRefused: there is no reply, or it is from a service without an outbox.
    """
    if outcome is not Outcome.ANSWERED:
        message = f"the request to the outbox got no reply; its outcome is {outcome.name.lower()}"
        raise RequestRefused("failed", message, "see `spare status`, and run the command again")
    head, _, body = bytes(reply).partition(b"\r\n\r\n")
    if head.startswith(b"HTTP/1.1 5"):
        raise RequestRefused("failed", f"the request to the outbox failed: {body[:300].decode(errors='replace')}")
    if not (head.startswith(b"HTTP/1.1 200 ") and b'"unknown":' in body):
        raise no_outbox()
    return dict(json.loads(body))


def no_outbox() -> RequestRefused:
    """Return the error for a service that does not understand the request."""
    hint = "only an image that this release has built from a service description has one"
    return RequestRefused("no_effect", "this cell's service has no outbox", hint)
