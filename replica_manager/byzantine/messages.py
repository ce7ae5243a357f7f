"""What the cores of two servers send each other besides agreement, and the commands that they order.

The tags are 93 to 95 and 120 to 129. Except for `Cosigned`, each message is only one server's claim, which its link
authenticates.
"""

from functools import cached_property
from typing import Annotated, Self

import msgspec
from msgspec import Meta

from agreement.pbft.membership import Digest, Number, Value, digest_of
from agreement.pbft.messages import (
    Command,
    Follow,
    Head,
    Message,
    Reconfigure,
    ServerSet,
    Signature,
)
from replica_manager.byzantine.settlement import ResultVote
from replica_manager.protocol.maintenance import Maintenance
from replica_manager.protocol.state_digest import PARTS_MAX

DIGEST_BYTES = 32
VOUCHES_MAX = 256
EXTRA_BYTES_MAX = 3 * 1024 * 1024
"""Holds the largest backlog of best-effort determinism, and still leaves room in a frame for `PARTS_MAX` digests."""
BODY_BYTES_MAX = 8 * 1024 * 1024
"""A passive server executes a slot itself if the slot's results are larger."""


class Body(Value, frozen=True):
    """The results of all operations of one slot."""

    marks: bytes
    """For each operation, one byte with its `Outcome` and the digest of its reply."""
    updates: tuple[tuple[Number, bytes], ...]
    """The non-empty updates, by sequence number."""


class Update(Value, frozen=True, tag=120):
    """The sender has executed a slot. It goes to the slot's passive servers; one sender adds the head and the body."""

    slot: Number
    digest: Digest
    head: Head | None = None
    body: Annotated[bytes, Meta(max_length=BODY_BYTES_MAX)] = b""
    """An encoded `Body`."""


class StateWanted(Value, frozen=True, tag=121):
    """A command: every server takes a snapshot at the end of this slot, and keeps it for the command's sender."""

    state_format: Annotated[int, Meta(ge=0, lt=2**32)] = 0
    """The preferred format. A donor that is not known to support it uses its newest one."""
    keeps_parts: bool = True
    """False if only the manifest is wanted."""

    @property
    def command(self) -> Command:
        """The form that goes into a request."""
        return Command(msgspec.msgpack.encode(self))

    @classmethod
    def of(cls, command: Command | Reconfigure | Follow | None) -> Self | None:
        """Decode a command; None if it is anything else."""
        try:
            return msgspec.msgpack.decode(command.data, type=cls) if isinstance(command, Command) else None
        except msgspec.DecodeError, UnicodeDecodeError:
            return None


class StateWantedFrom(StateWanted, frozen=True, tag=126):
    """A command like `StateWanted`, but only these servers take a snapshot."""

    donors: ServerSet = ()


class DigestWanted(StateWantedFrom, frozen=True, tag=93):
    """A command: `donors`, or all servers if it is empty, answer `DigestGiven`."""


class DigestGiven(Value, frozen=True, tag=94):
    """The answer to the `DigestWanted` with this request number."""

    number: Number
    digest: Annotated[bytes, Meta(max_length=DIGEST_BYTES)] = b""
    """The content digest of the sender's state; empty if it has not taken the snapshot."""
    sequence: Number = 0
    state_format: Number = 0
    has_given_way: bool = False
    """Whether it has cancelled the snapshot so that clients need not wait."""


class Manifest(Value, frozen=True, dict=True):
    """Describes a snapshot completely. Correct servers with equal states produce equal manifests."""

    slot: Number
    sequence: Number
    """The last sequence number that the state includes. The wrapper's `point` is the next one."""
    time_us: Number
    """The service's time at that sequence number."""
    state_format: Number
    content_digest: Digest
    parts: Annotated[bytes, Meta(min_length=DIGEST_BYTES, max_length=DIGEST_BYTES * PARTS_MAX)]
    """The `part_digest` of every part, concatenated."""
    extra: Annotated[bytes, Meta(max_length=EXTRA_BYTES_MAX)] = b""
    """What execution needs to continue after `slot`, besides the service's state."""

    @cached_property
    def digest(self) -> bytes:
        """The digest that a `StateOffer` names."""
        return digest_of(self)

    @property
    def part_digests(self) -> list[bytes]:
        """The digests of the parts, in order."""
        return [self.parts[start : start + DIGEST_BYTES] for start in range(0, len(self.parts), DIGEST_BYTES)]


class StateOffer(Value, frozen=True, tag=122):
    """The sender keeps a snapshot for the receiver."""

    slot: Number
    digest: Digest


class FetchState(Value, frozen=True, tag=123):
    """Asks for a part of an offered snapshot, or for its manifest if `index` is None."""

    digest: Digest
    index: Number | None = None


class StateFetched(Value, frozen=True, tag=124):
    """The answer to `FetchState`. With neither a manifest nor data, the sender no longer has the snapshot."""

    digest: Digest
    index: Number | None = None
    manifest: Manifest | None = None
    data: bytes | None = None


class Stuck(Value, frozen=True, tag=125):
    """The operation with this sequence number keeps stopping the sender's domain, or the sender cannot try it.

    With both flags, the sender has not skipped it yet, but promises never to execute it.
    """

    sequence: Number
    is_skipped: bool = False
    """Whether the sender has skipped it."""
    is_unanswered: bool = False
    """Whether the sender knows that it has never had a result for it. After a restart, it cannot know."""


class Beacon(Value, frozen=True, tag=128):
    """The sender's clock."""

    wall_us: Number
    lead_us: Number
    """The receiver's clock is at least this far ahead, according to its last beacon."""
    are_all_upgraded: bool = True
    """Always true. A server of 0.5.0 requires the field."""


class Cosigned(Value, frozen=True, tag=129):
    """The sender's signature on the request for a periodic job that is due. The receiver derives the request itself."""

    epoch: Number
    digest: Digest
    signature: Signature


class Vouch(Value, frozen=True):
    """The result that the sender's own domain has computed for one operation."""

    sequence: Number
    reply_digest: Digest
    update_digest: Digest
    update: Annotated[bytes, Meta(max_length=BODY_BYTES_MAX)] = b""
    """Only the first maintainer sends it."""


class Vouches(Value, frozen=True, tag=95):
    """Results of selective execution, or none as a sign of life."""

    after: Number | None
    """The sender vouches for its operations after this sequence number. None if it vouches for none at present."""
    results: Annotated[tuple[Vouch, ...], Meta(max_length=VOUCHES_MAX)] = ()


PeerMessage = (
    Message
    | Update
    | StateOffer
    | FetchState
    | StateFetched
    | Stuck
    | ResultVote
    | Beacon
    | Cosigned
    | Maintenance
    | DigestGiven
    | Vouches
)
"""Everything that one server sends another."""
