"""The exact formula for the bytes that an ordered request costs between the servers, to check the manual's.

The constants are message lengths, obtained from SPARE's own encoders. There are `n = f + 1` servers, and a request has
`r` bytes. Three values per request depend on timing and are therefore measured: `s` log slots, `w` frames (writes to
one peer), and `z` seconds.

    entry    e(r)                the request with its client, number, time and random bytes, encoded in a batch
    network  f·e(r)              `Accept`: the leader sends the entry to f servers
           + f/n·e(r)            `Forward`: clients are spread evenly, so f/n of the requests arrive at a follower
           + n·f·d               votes: each active domain's digest and sequence number go to f servers
           + s·(f·a + n·f·p)     per slot: the `Accept` header, and each server's `Accepted`, `Position` and
                                 `Votes` header
           + w·t                 per frame: its length, its array header and one TLS record
           + t'·(f + f/n)·r      one more TLS record for each 16 KiB
           + z·f·b               the leader's heartbeats to f servers, and their acknowledgements

The functions below give the constants: d is `vote_bytes`, a `accept_head_bytes`, p `slot_message_bytes`,
t `frame_bytes` and b `heartbeat_bytes_per_s`. t' is the overhead of a TLS record per 16 KiB.

The sizes of updates and replies do not appear, because servers exchange only their digests. Witnesses receive nothing
while all servers respond. The formulas omit progress reports (one per server and second) and the entries that open
clients.

Source: Lamport, "Paxos Made Simple" (2001), section 2; docs/internals/rules.md.
"""

from dataclasses import dataclass
from typing import Final, NamedTuple

from agreement.changes import Batch, Entry, encode_batch
from agreement.identifiers import Ballot, MemberId
from agreement.paxos.messages import Accept, Accepted, Heartbeat, HeartbeatAck
from replica_manager.config.schema import TimeoutsSection
from replica_manager.core.cell.entries import Request, encode_entry
from replica_manager.protocol.identifiers import CLIENT_ID_BYTES
from replica_manager.protocol.peer_messages import DIGEST_BYTES, PeerMessage, Position, Votes
from replica_manager.server.peers.codec import PeerCodec
from replica_manager.server.peers.link import LENGTH
from replica_manager.server.peers.transport import FRAME_BYTES_MAX

TLS_RECORD_BYTES: Final = 22
"""The header, content type and tag of a record, for AES-GCM and ChaCha20-Poly1305. Source: RFC 8446, section 5.2."""
TLS_RECORD_CONTENT_BYTES: Final = 16_384
"""The maximum plaintext of a record. Source: RFC 8446, section 5.1."""

# MessagePack encodes larger numbers in more bytes. These values are typical after a few thousand requests.
_SEQUENCE: Final = 10_000
_SLOT: Final = 1_000
_TIMESTAMP_US: Final = 1_700_000_000_000_000
_RANDOM: Final = bytes(16)
_BALLOT: Final = Ballot(1, MemberId.server(0))
_DOMAIN: Final = "s0.g1"
_CODEC: Final[PeerCodec[PeerMessage]] = PeerCodec(PeerMessage, FRAME_BYTES_MAX)


class Batching(NamedTuple):
    """The quantities per request that depend on timing."""

    slots: float
    frames: float
    """Writes from all servers to their peers."""
    seconds: float = 0.0
    """The reciprocal of the throughput."""


@dataclass(frozen=True)
class Shape:
    """The cell size and request size that a cost is computed for."""

    f: int
    payload_bytes: int

    @property
    def servers(self) -> int:
        """The number of servers."""
        return self.f + 1

    @property
    def copies(self) -> float:
        """How often a request crosses the network on average: to each follower, and sometimes to the leader first."""
        return self.f + self.f / self.servers


def entry_bytes(payload_bytes: int) -> int:
    """Return the length of a request as an entry of a batch."""
    return len(encode_batch(Batch((_entry(payload_bytes),)))) - len(encode_batch(Batch()))


def network_bytes(shape: Shape, batching: Batching) -> float:
    """Return the bytes that servers send each other per request, including TLS but not TCP or lower layers."""
    pairs = shape.servers * shape.f
    more_records = shape.payload_bytes / TLS_RECORD_CONTENT_BYTES * TLS_RECORD_BYTES
    return (
        shape.copies * (entry_bytes(shape.payload_bytes) + more_records)
        + pairs * vote_bytes()
        + batching.slots * (shape.f * accept_head_bytes() + pairs * slot_message_bytes())
        + batching.frames * frame_bytes()
        + batching.seconds * shape.f * heartbeat_bytes_per_s()
    )


def vote_bytes() -> int:
    """Return the bytes that one more sequence number and digest add to a `Votes` message."""
    shorter, longer = (Votes(_DOMAIN, [_SEQUENCE] * count, bytes(count * DIGEST_BYTES)) for count in (10, 11))
    return _length(longer) - _length(shorter)


def accept_head_bytes() -> int:
    """Return the length of an `Accept` without entries."""
    return _length(Accept(1, 1, _BALLOT, 0, _SLOT, _SLOT, encode_batch(Batch())))


def slot_message_bytes() -> int:
    """Return the bytes that a server sends to each peer per slot: `Accepted`, `Position` and a `Votes` header.

    The requests of a slot are executed and voted on together, so they share one `Votes` message.
    """
    votes, position = Votes(_DOMAIN, [], b""), Position(_SEQUENCE, _SEQUENCE)
    return _length(Accepted(1, 1, _BALLOT, _SLOT, _SLOT)) + _length(position) + _length(votes)


def frame_bytes() -> int:
    """Return the overhead of a frame, without its messages."""
    message = _CODEC.encode(Position(0, 0))
    return LENGTH.size + len(_CODEC.frames([message])[0]) - len(message) + TLS_RECORD_BYTES


def heartbeat_bytes_per_s() -> float:
    """Return the bytes per second of one follower's heartbeats and acknowledgements, without frame overhead."""
    beat = Heartbeat(1, 1, _BALLOT, _SLOT, _SEQUENCE)
    answer = HeartbeatAck(1, 1, _BALLOT, _SEQUENCE, _SLOT, _SLOT, _SLOT, 1, _SLOT)
    return (_length(beat) + _length(answer)) * 1000 / TimeoutsSection().heartbeat_ms


def _entry(payload_bytes: int) -> Entry:
    request = Request(bytes(CLIENT_ID_BYTES), 1_000, _TIMESTAMP_US, _RANDOM, bytes(payload_bytes))
    return Entry(0, 1, _SEQUENCE, encode_entry(request))


def _length(message: PeerMessage) -> int:
    return len(_CODEC.encode(message))
