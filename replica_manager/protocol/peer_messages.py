"""What replica managers say to each other: agreement's messages and their own, one union with tags.

Agreement has the tags 1 to 39.  Managers are trusted and fail only by crashing, so a message that does not decode is
a broken peer: the connection ends.
"""

import msgspec

from agreement.identifiers import MemberId
from agreement.interface import Message as AgreementMessage
from agreement.progress import Progress, Seen

NOT_SYNCED = "the log is not synced"
"""A value of `LogReport.loss`: the log exists, but its end may be missing."""
DIGEST_BYTES = 32
LINKS_SINCE = 3
"""The version of a link from which `Links` is sent on it."""


class _PeerMessage(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """Common shape: a tagged msgpack array; tags below 40 are agreement's."""


class Votes(_PeerMessage, frozen=True, tag=40):
    """Votes of one domain, batched with whatever else is ready."""

    domain: str
    sequences: list[int]
    """Ascending."""
    digests: bytes
    """32 bytes for each sequence number; 64 with best-effort determinism."""

    def __post_init__(self) -> None:
        """Refuse what does not fit together; a decoder reports it like any malformed message."""
        _require_digests(self.sequences, self.digests)


class StableNotice(_PeerMessage, frozen=True, tag=41):
    """These numbers are stable at the sender; managers are trusted, so this ends the vote at the receiver."""

    sequences: list[int]
    digests: bytes
    """32 bytes for each sequence number; 64 with best-effort determinism."""

    def __post_init__(self) -> None:
        """As in `Votes`."""
        _require_digests(self.sequences, self.digests)


class FetchResult(_PeerMessage, frozen=True, tag=42):
    """Asks for the value of a stable digest."""

    sequence: int
    digest: bytes


class Result(_PeerMessage, frozen=True, tag=43):
    """The value of a stable digest; the receiver checks it against the digest."""

    sequence: int
    reply: bytes
    update: bytes


class StateDigests(_PeerMessage, frozen=True, tag=44):
    """What state a domain of the sender gives at a point: some of its parts, while others may still come."""

    domain: str
    point: int
    first: int
    """Index of the first of these parts."""
    part_digests: list[bytes]
    """SHA-256(point ‖ index ‖ end flag ‖ bytes) of each part from there on."""
    is_complete: bool
    """Whether the last of them is the last part of the state."""
    content_digest: bytes
    """With the last part, SHA-256 over the parts' bytes with their lengths: equal for equal states at different
    points."""


class Position(_PeerMessage, frozen=True, tag=45):
    """How far the sender is; before its other messages whenever it has changed."""

    delivered: int
    """Last sequence number that its agreement has delivered."""
    stable: int
    """Its contiguous stable prefix."""


class FetchPart(_PeerMessage, frozen=True, tag=46):
    """Asks for a part of the state that a domain of the receiver gave at a point."""

    point: int
    domain: str
    index: int


class Part(_PeerMessage, frozen=True, tag=47):
    """Here it is; the receiver checks it against the digest that was voted on."""

    point: int
    domain: str
    index: int
    data: bytes


class StatusMessage(_PeerMessage, frozen=True, tag=48):
    """What the sender is to the cell; with every new link, and whenever it has changed."""

    standing: str
    """The value of a `MemberState`."""
    delivered: int
    """Last sequence number that its agreement had delivered when it was that."""


class Relay(_PeerMessage, frozen=True, tag=49):
    """An entry of a server that is in no configuration, to be ordered by the receiver."""

    payload: bytes


class Returned(_PeerMessage, frozen=True, tag=50):
    """How the sender's domains come back from their disks while the cell restarts; from version 2 on."""

    back: int
    """How many are there."""
    lost: int
    """How many do not come."""


class ResultPart(_PeerMessage, frozen=True, tag=60):
    """A part of a large `Result`, whose bytes are the reply followed by the update; from version 3 on."""

    transfer: int
    """Chosen by the sender; new for each result."""
    sequence: int
    reply_bytes: int
    size: int
    offset: int
    data: bytes


class ResultReceived(_PeerMessage, frozen=True, tag=61):
    """Answers a `ResultPart`."""

    transfer: int
    byte_count: int
    """What the sender of this has; the whole size if it does not need the result."""


class Overloaded(_PeerMessage, frozen=True, tag=70):
    """The sender's host is overloaded; sent every second while that lasts, from version 3 on."""


class Links(_PeerMessage, frozen=True, tag=71):
    """Whom the sender hears; only for `health`.  A server sends it every second, and a witness answers with its own."""

    incarnation: int
    """With which the sender votes; 0: it is a server that does not serve."""
    heard: list[MemberId]
    is_booting: bool = False
    """Whether the first domains of the sender still boot: in a new cell they have their roles before that."""


LOG_REPORT_SINCE = 3
"""The version of a link from which `LogReport` is sent on it."""


class LogReport(_PeerMessage, frozen=True, tag=75):
    """What a server or a witness says of its agreement log; only for `progress_exchange`."""

    progress: Progress
    loss: str = ""
    """Why the sender began without the log that it had; empty: it did not, or it is a server that serves again."""
    has_former_log: bool = False
    """Whether `--accept-loss` could take that log up again."""
    seen: Seen | None = None
    """What the sender remembers of the receiver's log."""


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
)
PeerMessage = AgreementMessage | ManagerMessage | Links
