"""What clients and servers send each other, after both have proved their keys. The tags are 140 to 149."""

from typing import Annotated

from msgspec import Meta

from agreement.pbft.membership import Digest, Number, Value
from agreement.pbft.messages import OPERATIONS_MAX, AnyHandover, Request, Summary
from replica_manager.protocol.requests import Outcome


class Submit(Value, frozen=True, tag=140):
    """A new request or a repetition. It must be that of the client which has proved its key on this link."""

    request: Request


class Recall(Value, frozen=True, tag=143):
    """Asks again for the results of a delivered request. The answer is the one that a repeated `Submit` would get.

    A server that has not delivered the request yet does not answer. The summary must name the link's client.
    """

    summary: Summary
    bodies: Annotated[tuple[Annotated[int, Meta(ge=0, lt=OPERATIONS_MAX)], ...], Meta(max_length=OPERATIONS_MAX)]
    """The operations for which the client wants whole replies. It gets the digests of the others."""


class Result(Value, frozen=True):
    """One server's result of one operation, or of a command."""

    outcome: Outcome
    digest: Digest
    """The SHA-256 of the reply."""
    reply: bytes | None = None
    """None if only the digest is sent."""


class Reply(Value, frozen=True, tag=141):
    """Results of consecutive operations of one request. It also confirms that the request was delivered.

    Each server that executes a request sends this to the request's client, whichever server the client has sent it to.
    """

    view: Number
    request: Digest
    first: Annotated[int, Meta(ge=0, lt=OPERATIONS_MAX)]
    """The index of the first operation. A command has one result, with index 0."""
    results: Annotated[tuple[Result, ...], Meta(max_length=OPERATIONS_MAX)]
    """Empty if the request has been delivered but not executed yet."""


class Superseded(Value, frozen=True, tag=142):
    """The session has delivered another request with this number or a higher one."""

    request: Digest
    number: Number
    """The session's last number."""


class Ordered(Value, frozen=True, tag=144):
    """The sequence number of a request's first operation. It precedes each `Reply` that has results.

    Only a client that has offered `link_proof.WITH_SEQUENCES` gets it. No decision depends on it.
    """

    request: Digest
    sequence: Number


ToServer = Submit | Recall | AnyHandover
ToClient = Reply | Superseded | AnyHandover
