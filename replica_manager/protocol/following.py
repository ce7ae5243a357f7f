"""What the follower and the servers of a primary tell each other.

A *history* is the series of a primary's updates, and a *position* is one of the primary's sequence numbers. Each update
extends a *chain* of digests (docs/internals/formats/archive.md). A *link* is a position with the chain's digest there,
so equal links prove equal updates. A *run* identifies one start of a server.
"""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from replica_manager.protocol.archiving import Digest, Position

OFFER_BYTES = 512 * 1024
PIECES_MAX = 4096
"""More than an offer has room for. The follower goes through a liar's pieces again for each update."""
POLL_S = 2.0
"""How long a server keeps a poll open."""
LEASE_S = 10.0
"""A second follower takes over when the first has been silent for this long."""
TEXT_LENGTH_MAX = 300
Text = Annotated[str, Meta(max_length=TEXT_LENGTH_MAX)]
Seconds = Annotated[float, Meta(ge=0, le=1e18)]
Refusal = Literal["", "gap", "history", "service"]
IMAGES_MAX = 64
Images = Annotated[tuple[Text, ...], Meta(max_length=IMAGES_MAX)]
"""Ids of images. For a domain without an image, the name and the version of its service take that place."""


class StandbyStatus(Struct, frozen=True):
    """The key `standby` in the status of a primary's server. It is absent or null in a cell without a standby."""

    name: Text
    history: Digest
    copied: Position = 0
    """The position that is on the standby's disks, as last reported."""
    behind: Position = 0
    """How many sequence numbers this server is ahead of that. Reports come once a second."""
    lag_s: Seconds = 0.0
    """For how long the standby has lacked something that this server has. It is sampled, so it trails `behind`."""
    report_age_s: Seconds = 0.0
    """The time since the follower's last report, or else since this server began to keep updates for it."""
    follower: Text = ""
    """Names the follower that has made this report; empty before the first one."""
    refusal: Refusal = ""
    problem: Text = ""
    """Why the follower does not copy. Without a `refusal`, it may pass, as when the standby is unreachable."""
    is_retired: bool = False
    """Whether this server refuses clients, because the standby takes over."""
    is_creating: bool = False
    """Whether `spare standby create` is at work, so that a lag and a missing follower are no faults."""
    is_checked: bool = True
    """Whether a follower has confirmed, since this server started, that the cell continues the standby's history."""


class Question(Struct, frozen=True):
    """The parameters of `follow_check` and `follow_poll`: a link of the chain in a history."""

    history: Digest
    after: Position
    chain: Digest
    offset: Position = 0
    """How many bytes of the next record the follower has."""
    is_urgent: bool = False
    """Whether replies wait. Otherwise a server writes updates to its disk before it offers them."""


class Piece(Struct, frozen=True, array_like=True):
    """A record of the archive, or a part of one that is larger than `OFFER_BYTES`."""

    kind: Annotated[int, Meta(ge=1, le=2)]  # the archive's `Kind.UPDATE` or `Kind.REQUEST`
    sequence: Position
    time_us: Position
    size: Position
    offset: Position
    data: bytes


class Offer(Struct, frozen=True):
    """The answer to `follow_poll`: all records after the question's link, up to `through`. A part comes alone."""

    through: Position
    pieces: Annotated[tuple[Piece, ...], Meta(max_length=PIECES_MAX)] = ()


Relation = Literal["confirms", "behind", "unknown", "contradicts", "ended", "detached"]
"""What a server says about a link. With `unknown`, it lacks the updates that lead there. With `ended`, it has continued
from an incomplete log, so that sequence numbers may have a second meaning."""


class Standing(Struct, frozen=True):
    """The answer to `follow_check`."""

    relation: Relation
    run: Digest
    is_serving: bool
    service: Text = ""
    position: Position = 0
    lacks_next: bool = False
    """Whether it has passed the sequence number after the link, and has no record of what that did."""
    status: StandbyStatus | None = None
    images: Images = ()
    foreign_image: Text = ""
    """One of its images that the standby has never run. The server offers no updates meanwhile."""
    waits: bool | None = None
    """Whether its membership makes replies wait."""
    complete_at: Position | None = None
    """In a standby: the lowest `Assurance.position` since this server started."""


class Assurance(Struct, frozen=True):
    """The parameters of `follow_assure`, which a standby's server keeps only in memory (Y11)."""

    position: Position | None
    """The primary's position at a time when its replies waited for the standby. None withdraws earlier assurances."""
    runs: tuple[Digest, ...] = ()
    """The standby's servers that were running before the primary was asked."""


class Progress(Struct, frozen=True):
    """The parameters of `follow_report`."""

    history: Digest
    name: Text
    follower: Text
    copied: Position
    chain: Digest
    """Empty unless enough servers have confirmed this link. Each server then compares later links with it."""
    runs: tuple[Digest, ...]
    """The servers that were asked about the link. One that has restarted since may have other files."""
    refusal: Refusal = ""
    problem: Text = ""
    has_ended: bool = False
    images: Images = ()
    """What the standby runs."""
