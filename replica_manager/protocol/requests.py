"""A client request as a listener submits it, its possible outcomes, and the interface that receives the reply."""

import enum
from typing import NamedTuple, Protocol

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

    The client library (`replica_manager.client`) returns this when it stops retrying. A server returns it only under
    best-effort determinism, for a repeated request whose outcome it no longer knows.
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
        ...

    def replied(self, client: ClientId, number: int, outcome: Outcome, reply: bytes) -> None:
        """Receive the outcome of a request. `reply` is empty unless the outcome is `ANSWERED`."""
        ...
