"""What servers send each other. Decoding checks the types and the lengths; the receiver checks the rest.

The tags are 100 to 119, so that an application can add its own messages to the union.
"""

import enum
from functools import cached_property
from hashlib import sha256
from typing import Annotated, ClassVar

from msgspec import Meta

from agreement.pbft.membership import (
    CHECKPOINT_SLOTS_MAX,
    SERVERS_MAX,
    SESSIONS_MAX,
    SESSIONS_PER_CLIENT,
    Copied,
    Digest,
    Membership,
    Name,
    Number,
    ServerNumber,
    Value,
    digest_of,
)

OPERATIONS_MAX = 256
COMMAND_BYTES_MAX = 4096
RANDOM_BYTES = 16
FETCHED_SLOTS_MAX = 64

SIGNATURE_BYTES_MAX = 64
VOTE_BYTES_MAX = 24 * 1024
TRAIL_BYTES_MAX = 256 * 1024

Signature = Annotated[bytes, Meta(max_length=SIGNATURE_BYTES_MAX)]
VoteSignature = Annotated[bytes, Meta(max_length=VOTE_BYTES_MAX)]
TrailSignature = Annotated[bytes, Meta(max_length=TRAIL_BYTES_MAX)]
"""In an attested cell, these also carry the evidence of a TPM; see `attested.evidence.seal`."""
OptionalDigest = Annotated[bytes, Meta(max_length=32)]
SessionNumber = Annotated[int, Meta(ge=0, lt=SESSIONS_PER_CLIENT)]
Random = Annotated[bytes, Meta(max_length=RANDOM_BYTES)]
ServerSet = Annotated[tuple[ServerNumber, ...], Meta(max_length=SERVERS_MAX)]
SessionId = tuple[str, int]
"""A client's name and one of its session numbers."""


class Kind(enum.IntEnum):
    """What a signature stands for. An application signs its own statements with kinds from 64 on."""

    REQUEST = 1
    PREPARE = 2
    COMMIT = 3
    CHECKPOINT = 4
    VIEW_CHANGE = 5
    NEW_VIEW = 6
    WISH = 8
    CHECKED_PREPARE = 9
    """These two occur only in attested cells."""


JOINT_KIND = 7
"""The kind of a server's signature on a request that `f + 1` servers make in the operator's name."""
JOINT_SESSIONS = (2, 3)
"""The operator's sessions that are open to such requests."""


# -- requests and batches ----------------------------------------------------------------------------------------


class Reconfigure(Value, frozen=True, tag=1):
    """The operator's command to end the epoch with this slot, and to continue with `membership`."""

    membership: Membership


class Command(Value, frozen=True, tag=2):
    """A command of the operator or of a server to the application. Agreement only orders it."""

    data: Annotated[bytes, Meta(max_length=COMMAND_BYTES_MAX)]


class Follow(Value, frozen=True, tag=3):
    """The follower's command to a standby: apply the primary's updates above `after`, up to and including `through`.

    `following.pieces_of` makes the attachment and the last three fields. The reply is empty, or else the refusal.
    """

    history: Digest
    after: Number
    through: Number
    chain_after: OptionalDigest = b""
    chain: OptionalDigest = b""
    """The digests of the archive's chain at `after` and at `through`."""
    digest: OptionalDigest = b""
    size_bytes: Number = 0
    offset: Number = 0
    """The digest and size of the encoded updates, and where the attached piece of them begins."""


class Summary(Value, frozen=True):
    """A request without its operations."""

    client: Name
    session: SessionNumber
    number: Number
    digest: Digest
    operation_count: Annotated[int, Meta(ge=0, le=OPERATIONS_MAX)]
    command: Reconfigure | Command | Follow | None


class Request(Value, frozen=True, dict=True):
    """Operations that a client has signed together. A session has one open request at a time."""

    client: Name
    session: SessionNumber
    number: Number
    """Above that of the session's previous request, but not necessarily the next number."""
    replier: ServerNumber
    """The server that should send whole replies."""
    operations: Annotated[tuple[bytes, ...], Meta(max_length=OPERATIONS_MAX)]
    """With a command, these are its attachments, and get no sequence numbers."""
    command: Reconfigure | Command | Follow | None = None
    signature: Annotated[bytes, Meta(max_length=SERVERS_MAX * 72)] = b""
    """The client's signature, or else those of `f + 1` servers; see `certificates.joint_request`."""

    @cached_property
    def digest(self) -> bytes:
        """Covers everything but the signature."""
        return digest_of((self.client, self.session, self.number, self.replier, self.operations, self.command))

    @cached_property
    def size(self) -> int:
        """The bytes that count towards `request_bytes_max`."""
        return sum(map(len, self.operations))

    @property
    def summary(self) -> Summary:
        """What the head of a batch says about this request."""
        return Summary(self.client, self.session, self.number, self.digest, len(self.operations), self.command)


class Head(Value, frozen=True, dict=True):
    """A batch without its operations. It suffices to advance the agreement state."""

    time_us: Number
    random: Random
    passive: ServerSet
    requests: Annotated[tuple[Summary, ...], Meta(max_length=SESSIONS_MAX)]

    @cached_property
    def digest(self) -> bytes:
        """The digest on which servers vote."""
        return digest_of(self)

    def seed(self, sequence: int) -> bytes:
        """Return the random seed of an operation in this batch."""
        return sha256(self.digest + sequence.to_bytes(8)).digest()


class Batch(Value, frozen=True, dict=True):
    """The value of one slot."""

    time_us: Number
    """The leader's clock, in microseconds since 1970-01-01 UTC."""
    random: Random
    passive: ServerSet
    """The servers that neither vote on this batch nor execute it, unless it stalls. Ascending."""
    requests: Annotated[tuple[Request, ...], Meta(max_length=SESSIONS_MAX)]

    @cached_property
    def head(self) -> Head:
        """The batch without its operations."""
        return Head(self.time_us, self.random, self.passive, tuple([request.summary for request in self.requests]))

    @property
    def digest(self) -> bytes:
        """The digest of the head."""
        return self.head.digest

    @property
    def size(self) -> int:
        """The total size of the requests."""
        return sum([request.size for request in self.requests])


EMPTY_BATCH = Batch(0, b"", (), ())
"""Fills a slot that a view change leaves open below a prepared one."""


# -- proofs ------------------------------------------------------------------------------------------------------


class Certificate(Value, frozen=True):
    """A quorum's signatures on one vote. The kind of vote and the epoch follow from where the certificate is used."""

    view: Number
    slot: Number
    digest: Digest
    signatures: Annotated[tuple[tuple[ServerNumber, VoteSignature], ...], Meta(max_length=SERVERS_MAX)]


class CopiedStart(Value, frozen=True):
    """Carries a standby's position in `AgreementState.start_us`. A further field would change every cell's digests."""

    start_us: Number
    copied: Copied


class AgreementState(Value, frozen=True, dict=True):
    """Everything that delivery depends on, after `slot`. A checkpoint certifies its digest."""

    membership: Membership
    """The membership that decides the next slot."""
    epoch_slot: Number = 0
    """The last slot of the previous epoch."""
    slot: Number = 0
    chain: OptionalDigest = b""
    """The hash chain of all batch digests."""
    sequence: Number = 0
    time_us: Number = 0
    sessions: Annotated[tuple[tuple[Name, SessionNumber, Number, Digest], ...], Meta(max_length=SESSIONS_MAX)] = ()
    """The number and digest of every session's last request, sorted."""
    start_us: Number | CopiedStart = 0
    """The time of the first operation; 0 before it."""

    @property
    def copied(self) -> Copied | None:
        """How far a standby has copied its primary; from its promotion on, the cut. None in any other cell."""
        if isinstance(self.start_us, CopiedStart):
            return self.start_us.copied
        source = self.membership.pairing.source
        return None if source is None else source.start

    @cached_property
    def digest(self) -> bytes:
        """The digest that a `Checkpoint` signs."""
        return digest_of(self)


# -- messages ----------------------------------------------------------------------------------------------------


class Forward(Value, frozen=True, tag=100):
    """A pending request that the receiver may not have."""

    epoch: Number
    request: Request


class Vote(Value, frozen=True):
    """A signed statement about one slot. The sender is the signer."""

    kind: ClassVar[Kind]
    epoch: Number
    view: Number
    slot: Number
    digest: Digest
    signature: VoteSignature


class Prepare(Vote, frozen=True, tag=101):
    """The sender accepts this batch, and no other, for the slot in this view."""

    kind: ClassVar[Kind] = Kind.PREPARE


class Commit(Vote, frozen=True, tag=102):
    """The sender has a quorum of `Prepare` votes on its disk."""

    kind: ClassVar[Kind] = Kind.COMMIT


class Checkpoint(Vote, frozen=True, tag=103):
    """The sender has the service state at this slot, and could rebuild it from its disk. `view` is always 0."""

    kind: ClassVar[Kind] = Kind.CHECKPOINT
    outcome: OptionalDigest = b""
    """The application's digest of its results since the previous checkpoint, if it knows them all. Not signed."""


class PrePrepare(Value, frozen=True, tag=104):
    """The leader's proposal. The signature is that of its `Prepare`."""

    epoch: Number
    view: Number
    slot: Number
    batch: Batch
    signature: TrailSignature


class Decided(Value, frozen=True, tag=105):
    """A batch with its commit certificate."""

    epoch: Number
    certificate: Certificate
    batch: Batch


class Stable(Value, frozen=True, tag=106):
    """The certificate of a checkpoint."""

    epoch: Number
    certificate: Certificate


class Handover(Value, frozen=True, tag=107):
    """The state with which an epoch begins, certified by the previous membership."""

    certificate: Certificate
    state: AgreementState


class SignedHandover(Handover, frozen=True, tag=119):
    """A handover with the proof that the operator has ordered its membership."""

    order: Request
    """The operator's request without its command, which is `Reconfigure(state.membership)`."""


AnyHandover = Handover | SignedHandover
"""For decoding, which does not consider subclasses."""


class ViewChange(Value, frozen=True, tag=108):
    """`server` has entered `view`, and will never vote in a lower one."""

    epoch: Number
    view: Number
    server: ServerNumber
    checkpoint: Certificate | None
    """Its last stable checkpoint; None if the epoch has none yet."""
    prepared: Annotated[tuple[Certificate, ...], Meta(max_length=2 * CHECKPOINT_SLOTS_MAX)]
    """For every slot above the checkpoint, its prepared certificate of the highest view. Ascending."""
    signature: TrailSignature

    @property
    def digest(self) -> bytes:
        """The part that is signed together with epoch and view."""
        return digest_of((self.checkpoint, self.prepared))


class NewView(Value, frozen=True, tag=109):
    """Begins a view. Every server derives the same obligations from `changes`."""

    epoch: Number
    view: Number
    changes: Annotated[tuple[ViewChange, ...], Meta(max_length=SERVERS_MAX)]
    signature: TrailSignature

    @property
    def digest(self) -> bytes:
        """The part that the leader signs together with epoch and view."""
        return digest_of(self.changes)


class Status(Value, frozen=True, tag=110):
    """The heartbeat. Each field is only the sender's claim."""

    epoch: Number
    view: Number
    has_begun: bool
    wanted_view: Number
    stable_slot: Number
    delivered_slot: Number
    executed_slot: Number


class Fetch(Value, frozen=True, tag=111):
    """Asks for the decisions from `slot` on, or else for the batch with `digest`."""

    slot: Number
    digest: OptionalDigest = b""
    wants_state: bool = False
    """Asks for the agreement state at the checkpoint `slot`, which has `digest`, instead."""


class Fetched(Value, frozen=True, tag=112):
    """The answer to `Fetch`. With no field but `slot`, the sender has nothing."""

    slot: Number
    decisions: Annotated[tuple[Decided, ...], Meta(max_length=FETCHED_SLOTS_MAX)] = ()
    batch: Batch | None = None
    state: AgreementState | None = None


class Wishes(Value, frozen=True, tag=113):
    """In an attested cell, the highest view that each server is known to want, with that server's signature."""

    epoch: Number
    views: Annotated[tuple[tuple[ServerNumber, Number, Signature], ...], Meta(max_length=SERVERS_MAX)]


class PlainStatus(Status, frozen=True, tag=114):
    """In an attested cell, the heartbeat of a server that cannot use its TPM."""


class AskVotes(Value, frozen=True, tag=117):
    """The sender has restarted, and asks for the last votes that the receiver has of it."""

    epoch: Number


class CastVote(Value, frozen=True):
    """A signed `Prepare`, `Commit`, `Checkpoint` or `ViewChange`, as the fields of its statement."""

    kind: Annotated[int, Meta(ge=2, le=5)]
    view: Number
    slot: Number
    digest: Digest
    signature: TrailSignature


class LastVotes(Value, frozen=True, tag=118):
    """The answer to `AskVotes`: the receiver's highest vote of each kind."""

    epoch: Number
    votes: Annotated[tuple[CastVote, ...], Meta(max_length=4)] = ()


Message = (
    Forward
    | Prepare
    | Commit
    | Checkpoint
    | PrePrepare
    | Decided
    | Stable
    | Handover
    | ViewChange
    | NewView
    | Status
    | Fetch
    | Fetched
    | SignedHandover
    | AskVotes
    | LastVotes
    | Wishes
    | PlainStatus
)
