"""The messages between replica managers. They share one tagged union with the agreement stage's messages.

The agreement stage uses tags 1 to 39. Replica managers are trusted and fail only by crashing, so a message that cannot
be decoded indicates a broken peer, and the connection is closed. A `point` is a snapshot position.
"""

import msgspec

from agreement.identifiers import MemberId
from agreement.interface import Message as AgreementMessage
from agreement.progress import Progress, Seen
from replica_manager.protocol.health import ClockReading
from replica_manager.protocol.maintenance import Maintenance

DIGEST_BYTES = 32


class _PeerMessage(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """Base class: every message is encoded as a tagged msgpack array."""


class Votes(_PeerMessage, frozen=True, tag=40):
    """A batch of votes from one domain."""

    domain: str
    sequences: list[int]
    """Ascending."""
    digests: bytes
    """32 bytes for each sequence number; 64 with best-effort determinism."""

    def __post_init__(self) -> None:
        """Check the length of `digests`. A decoder reports a mismatch like any other malformed message."""
        _require_digests(self.sequences, self.digests)


class StableNotice(_PeerMessage, frozen=True, tag=41):
    """These requests are stable at the sender. Replica managers are trusted, so the receiver needs no votes."""

    sequences: list[int]
    digests: bytes
    """32 bytes for each sequence number; 64 with best-effort determinism."""

    def __post_init__(self) -> None:
        """Check the length of `digests`, as `Votes` does."""
        _require_digests(self.sequences, self.digests)


class FetchResult(_PeerMessage, frozen=True, tag=42):
    """Requests the value (reply and update) that has this digest."""

    sequence: int
    digest: bytes


class Result(_PeerMessage, frozen=True, tag=43):
    """The value of a request. The receiver checks it against the stable digest."""

    sequence: int
    reply: bytes
    update: bytes


class StateDigests(_PeerMessage, frozen=True, tag=44):
    """Digests of consecutive parts of the snapshot that one of the sender's domains is sending; more may follow."""

    domain: str
    point: int
    first: int
    """Index of the first of these parts."""
    part_digests: list[bytes]
    """SHA-256(point ‖ index ‖ end flag ‖ bytes) of each part from there on."""
    is_complete: bool
    """Whether this message includes the last part of the snapshot."""
    content_digest: bytes
    """Set with the last part: SHA-256 over the length and bytes of every part. It does not depend on the position, so
    equal states at different positions have equal content digests.
    """


class Position(_PeerMessage, frozen=True, tag=45):
    """The sender's progress. Sent ahead of its other messages whenever it has changed."""

    delivered: int
    """The last sequence number that the sender's agreement stage has delivered."""
    stable: int
    """The sender's stable prefix: every sequence number up to this one is stable there."""


class FetchPart(_PeerMessage, frozen=True, tag=46):
    """Requests a part of the snapshot that one of the receiver's domains has sent."""

    point: int
    domain: str
    index: int


class Part(_PeerMessage, frozen=True, tag=47):
    """The reply to `FetchPart`. The receiver checks it against the agreed digest."""

    point: int
    domain: str
    index: int
    data: bytes


class StatusMessage(_PeerMessage, frozen=True, tag=48):
    """The sender's member state. Sent on every new link, after every change, and every second while not serving."""

    standing: str
    """The value of a `MemberState`."""
    delivered: int
    """The last sequence number that the sender had delivered when it sent this message."""


class Relay(_PeerMessage, frozen=True, tag=49):
    """An entry from a learner, which cannot propose it itself. The receiver proposes it."""

    payload: bytes


class Returned(_PeerMessage, frozen=True, tag=50):
    """How many of the sender's domains have booted from their disks in a cell restart."""

    back: int
    """Number of domains that are back."""
    lost: int
    """Number of domains that have failed to come back."""


class ResultPart(_PeerMessage, frozen=True, tag=60):
    """A part of a large `Result`, whose bytes are the reply followed by the update."""

    transfer: int
    """Chosen by the sender; new for each result."""
    sequence: int
    reply_bytes: int
    size: int
    offset: int
    data: bytes


class ResultReceived(_PeerMessage, frozen=True, tag=61):
    """Acknowledges a `ResultPart`."""

    transfer: int
    byte_count: int
    """Number of bytes received so far; the full size if the result is not needed."""


class Reads(_PeerMessage, frozen=True, tag=62):
    """Unordered reads, from their origin to all other servers."""

    origin: int
    key: bytes
    """16 random bytes that identify the batch. The seeds derive from them."""
    position: int
    """The reads see every entry up to this one and no other."""
    now_us: int
    """The origin's wall clock."""
    payloads: list[bytes]


DECLINED, REFUSED, CRASHED, CONFIRMED = b"d", b"r", b"x", b"c"
"""Votes that are not a digest: the service wants the request ordered; the server cannot take part; its domain crashed
with the read outstanding; the server confirms the position, in a mode that does not compare replies.
"""


class ReadVotes(_PeerMessage, frozen=True, tag=63):
    """A domain's votes on some reads of a batch, for their origin."""

    key: bytes
    position: int
    domain: str
    indexes: list[int]
    votes: list[bytes]
    """For each index, the SHA-256 digest of the reply or one of the values above."""

    def __post_init__(self) -> None:
        """Check the number of votes, as `Votes` does."""
        if len(self.indexes) != len(self.votes):
            raise ValueError(f"{len(self.votes)} votes for {len(self.indexes)} reads")


class Overloaded(_PeerMessage, frozen=True, tag=70):
    """The sender's host is overloaded; sent every second while that lasts."""


class Links(_PeerMessage, frozen=True, tag=71):
    """The members that the sender hears; used only for health. A server sends it every second; a witness replies."""

    incarnation: int
    """The incarnation with which the sender votes; 0 for a server that is not serving."""
    heard: list[MemberId]
    is_booting: bool = False
    """Whether the sender's first domains are still booting. In a new cell they have roles before they are up."""


class LogReport(_PeerMessage, frozen=True, tag=75):
    """A server's or witness's report on its agreement log; used only by `server.ordering.progress_exchange`."""

    progress: Progress
    loss: str = ""
    """Why the sender started without its previous log; empty if it did not, or if it is a server that serves again."""
    has_former_log: bool = False
    """Whether `--accept-loss` could restore that log."""
    seen: Seen | None = None
    """What the sender remembers of the receiver's log."""


class FetchUpdates(_PeerMessage, frozen=True, tag=90):
    """Requests the stable updates from `cursor` to `through` for a resuming domain."""

    cursor: int
    through: int
    offset: int
    """How many bytes of the first update the sender already has."""
    bytes_max: int
    """The size limit of the answer. A larger update is sent in pieces."""


class Updates(_PeerMessage, frozen=True, tag=91):
    """The reply to `FetchUpdates`: all non-empty updates from `cursor` to `up_to`, with their sequence numbers."""

    cursor: int
    up_to: int
    updates: list[tuple[int, bytes]]
    offset: int = 0
    size: int = 0
    """If not 0, there is only one update, which has this size, and `updates` holds its piece at `offset`."""

    def __post_init__(self) -> None:
        """Check that a piece is there, as `Votes` checks its digests."""
        if self.size and len(self.updates) != 1:
            raise ValueError(f"{len(self.updates)} pieces of a large update in one message")


class UpdatesDropped(_PeerMessage, frozen=True, tag=92):
    """The refusal of `FetchUpdates`: the sender has only the updates after `through`."""

    through: int


def _require_digests(sequences: list[int], digests: bytes) -> None:
    if len(digests) not in (DIGEST_BYTES * len(sequences), 2 * DIGEST_BYTES * len(sequences)):
        raise ValueError(f"{len(digests)} bytes of digests for {len(sequences)} sequence numbers")


ManagerMessage = (
    Votes
    | StableNotice
    | FetchResult
    | Result
    | StateDigests
    | Position
    | FetchPart
    | Part
    | StatusMessage
    | Relay
    | Returned
    | ResultPart
    | ResultReceived
    | Overloaded
    | Reads
    | ReadVotes
    | FetchUpdates
    | Updates
    | UpdatesDropped
)
PeerMessage = AgreementMessage | ManagerMessage | Links | ClockReading | Maintenance
