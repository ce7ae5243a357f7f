"""What clients and servers send each other, after both have proved their keys. The tags are 135 to 149."""

from hashlib import sha256
from typing import Annotated

from msgspec import Meta

from agreement.pbft.membership import Copied, Digest, Number, ServerNumber, Value
from agreement.pbft.messages import OPERATIONS_MAX, AnyHandover, Random, Request, Summary
from exec_wrapper.protocol.wire import READ_PREFIXES_MAX
from replica_manager.protocol.requests import Outcome

BATCH_READS_MAX = 64
OPEN_READS_MAX = 1024
"""The unanswered reads of one client."""
READ_BYTES_MAX = 8 * 1024
"""The size of a read for which batches are dimensioned. A batch of larger reads has fewer of them."""
LONG_READ_BYTES_MAX = 64 * 1024
READ_REPLY_BYTES_MAX = 1024 * 1024
"""A request above `LONG_READ_BYTES_MAX`, or one with a larger reply than this, is ordered."""
BATCH_BYTES_MAX, OPEN_BYTES_MAX = BATCH_READS_MAX * READ_BYTES_MAX, OPEN_READS_MAX * READ_BYTES_MAX
"""The size of the reads in a batch, and in all open batches of one client."""
VOTE_BYTES_MAX = 32
"""No result of `vote_of` is longer."""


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


class EarlyReply(Value, frozen=True, tag=135):
    """Like `Reply`, for a batch that the server has only prepared. It confirms no delivery, and may never come true.

    A client gets it only if it has offered one of `link_proof.WITH_EARLY_REPLIES`.
    """

    epoch: Number
    view: Number
    slot: Number
    batch: Digest
    """These four name the prepared certificate, which is on the server's disk."""
    request: Digest
    sequence: Number
    """Of the request's first operation, if the batch is decided."""
    first: Annotated[int, Meta(ge=0, lt=OPERATIONS_MAX)]
    results: Annotated[tuple[Result, ...], Meta(max_length=OPERATIONS_MAX)]


class Superseded(Value, frozen=True, tag=142):
    """The session has delivered another request with this number or a higher one."""

    request: Digest
    number: Number
    """The session's last number."""


class Ordered(Value, frozen=True, tag=144):
    """The sequence number of a request's first operation. It precedes each `Reply` that has results.

    A client gets it if it has offered `link_proof.CLIENT_PROTOCOL_WITH_SEQUENCES`, or must wait for a standby (Y4).
    """

    request: Digest
    sequence: Number


class ReadOffer(Value, frozen=True, tag=145):
    """The server answers unordered reads."""

    epoch: Number
    prefixes: Annotated[tuple[bytes, ...], Meta(max_length=READ_PREFIXES_MAX)]
    """An operation that starts with one of these probably changes nothing. Empty to withdraw the offer."""


class Reads(Value, frozen=True, tag=146):
    """Operations to execute without ordering, and with writes prevented. Only the link authenticates them."""

    random: Random
    """Names the batch, and yields the seeds."""
    epoch: Number
    time_us: Number
    """The client's clock."""
    replier: ServerNumber
    payloads: Annotated[
        tuple[Annotated[bytes, Meta(max_length=LONG_READ_BYTES_MAX)], ...],
        Meta(min_length=1, max_length=BATCH_READS_MAX),
    ]


class ReadResults(Value, frozen=True, tag=147):
    """The results of some of the reads in a batch."""

    random: Random
    sequence: Number
    time_us: Number
    """The last operation in the state, and the time that the reads saw. They decide who is blamed, and see Y5."""
    results: Annotated[tuple[tuple[Number, bytes | None], ...], Meta(max_length=BATCH_READS_MAX)]
    """By index: the reply from the replier, and its `vote_of` from the others. None if the read must be ordered."""


class ReadContinues(Value, frozen=True, tag=139):
    """The server's domain has detached a read, so no write waits for it."""

    random: Random
    index: Number


class ReadsRefused(Value, frozen=True, tag=148):
    """The server sends no further results for this batch."""

    random: Random


NAME_TAKEN = ReadsRefused(b"name taken")
"""The last message on a link whose name a newer link has proved. It names no batch."""


class ReadOutvoted(Value, frozen=True, tag=149):
    """The client claims that `f + 1` servers have contradicted the receiver's reply to a read, on the same state."""


class Confirmed(Value, frozen=True, tag=136):
    """A standby's server has the primary's history up to this point in its log (Y3).

    Every client gets it on connecting, after each change, and once a second until the promotion.
    """

    history: Digest
    copied: Copied


class AskRole(Value, frozen=True, tag=137):
    """Asks a standby's server for `NotPromoted`. One that cannot say so does not answer."""

    random: Random
    epoch: Number


class NotPromoted(Value, frozen=True, tag=138):
    """The answer to `AskRole`. If a quorum of that epoch gives it, the standby had executed nothing when asked (Y5)."""

    random: Random
    epoch: Number


def vote_of(reply: bytes | None) -> bytes | None:
    """Return the digest of the reply to a read, or the reply itself if that is shorter."""
    return reply if reply is None or len(reply) < 32 else sha256(reply).digest()


ToServer = Submit | Recall | Reads | ReadOutvoted | AskRole | AnyHandover
ToClient = (
    Reply
    | EarlyReply
    | Superseded
    | ReadOffer
    | ReadResults
    | ReadContinues
    | ReadsRefused
    | Confirmed
    | NotPromoted
    | AnyHandover
)
