"""The messages between members: one tagged union, for which tags 1 to 39 are reserved.

Every message carries a configuration number and the sender's incarnation. `Prepare` to `HeartbeatAck` apply only to the
log of that configuration. `CatchUp` and the later messages apply to the agreed log as a whole. The sender's member id
is not in the message, because the transport authenticates it.

Source: Lamport, "Paxos Made Simple" (2001), section 2.
"""

import msgspec

from agreement.changes import Batch, Change, Entry, ServerJoined, ServerLeft, WitnessReplaced
from agreement.errors import MalformedMessage
from agreement.identifiers import Ballot, MemberId
from agreement.paxos.configuration import Configuration

__all__ = [
    "Accept",
    "Accepted",
    "Announce",
    "Batch",
    "CatchUp",
    "Change",
    "Decision",
    "Entry",
    "Forward",
    "ForwardChange",
    "Heartbeat",
    "HeartbeatAck",
    "LogPart",
    "Message",
    "Nack",
    "Prepare",
    "Promise",
    "Release",
    "Released",
    "Resume",
    "ServerJoined",
    "ServerLeft",
    "SnapshotPart",
    "SnapshotPull",
    "Starting",
    "Superseded",
    "VoteReport",
    "WitnessReplaced",
    "decode_message",
    "encode_message",
]


class _Message(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """Fields of all messages."""

    configuration: int
    """Number of the configuration that the sender is in."""
    incarnation: int
    """Incarnation of the sender."""


class Prepare(_Message, frozen=True, tag=1):
    """Phase 1a: a candidate asks an acceptor for a promise and for its votes."""

    ballot: Ballot
    first_slot: int
    """The lowest slot that the candidate did not know as decided when it started `ballot`."""
    members: Configuration
    """The configuration, from which a witness learns that it is a member."""


class VoteReport(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True, gc=False):
    """The newest vote of an acceptor for one slot."""

    slot: int
    ballot: Ballot
    batch: bytes
    """Encoded `Batch`."""


class Promise(_Message, frozen=True, tag=2):
    """Phase 1b: the sender will never vote below `ballot`. Reports its votes so far, split into `parts` messages.

    Sent only after the promise and all reported votes are durable.
    """

    ballot: Ballot
    decided: int
    """The highest slot of the sender's decided prefix. No votes are reported for slots up to this one."""
    part: int
    """0-based."""
    parts: int
    votes: tuple[VoteReport, ...]


class Accept(_Message, frozen=True, tag=3):
    """Phase 2a: the leader proposes a batch for a slot."""

    ballot: Ballot
    first: int
    """The first slot for which the leader requests this member's vote in this ballot."""
    slot: int
    decided: int
    """The highest slot of the leader's decided prefix."""
    batch: bytes
    """Encoded `Batch`."""
    members: Configuration | None = None
    """The configuration, if the receiver is a witness."""
    released: int = -1
    """Every server has durably stored the slots up to this one, so a witness may discard them."""


class Accepted(_Message, frozen=True, tag=4):
    """Phase 2b: the sender has durably voted for the slots `first … through` in `ballot`; none if `first > through`.

    A server sends this to all servers, so that each one can count the votes itself. A witness sends it to the leader.
    """

    ballot: Ballot
    first: int
    through: int


class Nack(_Message, frozen=True, tag=5):
    """The sender has refused a `Prepare`, `Accept` or `Heartbeat`."""

    ballot: Ballot
    """The ballot of the refused message."""
    promised: Ballot
    """The sender's promised ballot. If it is not above `ballot`, the sender refused because its leader is alive."""


class Decision(_Message, frozen=True, tag=6):
    """All slots up to `through` are decided. Where the leader proposed a batch in `ballot`, that is the decided one."""

    ballot: Ballot
    through: int


class Forward(_Message, frozen=True, tag=7):
    """An origin asks the leader to order its entries."""

    entries: tuple[Entry, ...]


class ForwardChange(_Message, frozen=True, tag=8):
    """Asks the leader to propose a configuration change. The leader does so only if it finds the change justified."""

    change: Change


class Heartbeat(_Message, frozen=True, tag=9):
    """Sent periodically by the leader to show that it is alive and to announce its decided prefix."""

    ballot: Ballot
    decided: int
    beat: int
    """Counts the heartbeats of this ballot."""


class HeartbeatAck(_Message, frozen=True, tag=10):
    """Answers a `Heartbeat`, which shows the leader that the link works in both directions."""

    ballot: Ballot
    beat: int
    first: int
    through: int
    """`first` and `through` repeat the latest `Accepted`, which may have been lost."""
    decided_durable: int
    """The highest slot of the decided prefix of this configuration that would survive a restart of the sender."""
    configuration_durable: int
    """The configuration in which the sender would restart."""
    decided: int = -1
    """The highest slot of the sender's decided prefix. A leader can be behind its followers."""


class CatchUp(_Message, frozen=True, tag=11):
    """A lagging server or a learner requests the decided batches from the position `(configuration, slot)` on."""

    slot: int
    """The first slot that the sender lacks."""


class LogPart(_Message, frozen=True, tag=12):
    """Decided batches of `configuration`, from `first_slot` on."""

    first_slot: int
    batches: tuple[bytes, ...]
    is_last: bool
    """Whether these batches reach the current end of the sender's log."""
    leader: MemberId | None
    """The sender's leader. A learner should ask there next, so that the leader knows the learner's position."""


class SnapshotPart(_Message, frozen=True, tag=13):
    """One part of a snapshot, which holds the log state at a slot boundary and the application state at `sequence`."""

    snapshot: int
    """The id of the snapshot, chosen by the sender."""
    sequence: int
    """The application's state covers everything up to this sequence number."""
    part: int
    """0-based."""
    parts: int
    data: bytes


class SnapshotPull(_Message, frozen=True, tag=14):
    """Requests one part of a snapshot."""

    snapshot: int
    part: int


class Superseded(_Message, frozen=True, tag=15):
    """The receiver's message was about a configuration that has ended. `members` is the sender's current one.

    Also the reply to an `Announce` whose incarnation is older than the latest one of that witness.
    """

    members: Configuration


class Release(_Message, frozen=True, tag=16):
    """Every server of `members` has durably left all earlier configurations and stored the slots up to `through`.

    The witness discards those configurations and slots. It stores `members` permanently; see `witness` for the reason.
    """

    members: Configuration
    through: int


class Released(_Message, frozen=True, tag=17):
    """A witness confirms that it has durably applied a `Release`."""

    through: int


class Announce(_Message, frozen=True, tag=18):
    """A witness announces its incarnation: until a configuration includes it, and a few times after each restart."""


class Starting(_Message, frozen=True, tag=19):
    """A server of a cell without witnesses has restarted with intact storage and does not take part yet."""

    boot: int
    """A random id of the sender's process."""
    heard: tuple[tuple[int, int], ...]
    """`(server, boot)` of each process that the sender has heard from while starting."""


class Resume(_Message, frozen=True, tag=20):
    """A running server's reply to `Starting`."""

    asked_by: int
    """The `boot` id from the `Starting` message."""
    boots: tuple[tuple[int, int], ...]
    """`(server, boot)` of each process that takes part. A process that is not listed must rejoin."""


Message = (
    Prepare
    | Promise
    | Accept
    | Accepted
    | Nack
    | Decision
    | Forward
    | ForwardChange
    | Heartbeat
    | HeartbeatAck
    | CatchUp
    | LogPart
    | SnapshotPart
    | SnapshotPull
    | Superseded
    | Release
    | Released
    | Announce
    | Starting
    | Resume
)

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[Message] = msgspec.msgpack.Decoder(Message)


def encode_message(message: Message) -> bytes:
    """Encode a message as MessagePack."""
    return _encoder.encode(message)


def decode_message(data: bytes | memoryview) -> Message:
    """Decode the result of `encode_message`.

    Raises:
        MalformedMessage: `data` is not a message of this protocol.
    """
    try:
        return _decoder.decode(data)
    except msgspec.DecodeError as error:
        raise MalformedMessage(str(error)) from error
