"""What a request costs SPARE, as a formula; its constants are lengths that the program's own encoders give.  Pure.

Per request, with `n = f + 1` servers, `r` bytes of request, `s` slots (1 / requests per slot) and `w` frames (a write
to one peer), both of which depend on timing and are counted:

    entry    e(r) = the request with client, number, time and random bytes, as an entry of a batch
    network  f·e(r)          `Accept`: the leader sends it to f servers
           + f/n·e(r)        `Forward`: clients are spread, and those of f servers are not at the leader
           + n·f·d           votes: every active domain's digest with its number, to f servers
           + s·(f·a + n·f·p) per slot: heads of `Accept`, and `Accepted`, `Position` and the head of `Votes` of all
           + w·t             per frame: its length, its array, one TLS record
           + t'·(f + f/n)·r  one more TLS record for each 16 KiB
           + z·f·b          heartbeats in the time per request z: the leader's, and the answers of f servers
    log      n·(e(r) + s·h)  every server writes every slot
    syncs    at most n·s     every server syncs every slot; those that come while one is under way share the next

Neither updates nor replies are in it: servers tell each other digests of both.  Witnesses get nothing while no server
is silent.  Left out: reports of progress, one per server and second, and clients' openings.

Source: Lamport, "Paxos Made Simple" (2001), section 2; design "Agreement stage", "Execution and voting".
"""

from dataclasses import dataclass
from typing import Final, NamedTuple

from agreement.changes import Batch, Entry, encode_batch
from agreement.identifiers import Ballot, MemberId
from agreement.paxos.messages import Accept, Accepted, Heartbeat, HeartbeatAck
from agreement.paxos.records import put_slot
from agreement.storage import Put
from replica_manager.config.schema import TimeoutsSection
from replica_manager.core.cell.entries import Request, encode_entry
from replica_manager.core.domain_answers import REPEATED_PARTS
from replica_manager.protocol.identifiers import CLIENT_ID_BYTES
from replica_manager.protocol.peer_messages import DIGEST_BYTES, PeerMessage, Position, StateDigests, Votes
from replica_manager.server.peers.codec import PeerCodec
from replica_manager.server.peers.link import LENGTH
from replica_manager.server.peers.transport import FRAME_BYTES_MAX

TLS_RECORD_BYTES: Final = 22
"""Head, type and tag of a record.  Source: RFC 8446, section 5.2; AES-GCM and ChaCha20-Poly1305 alike."""
TLS_RECORD_CONTENT_BYTES: Final = 16_384
"""Source: RFC 8446, section 5.1."""

# Msgpack's length of a number depends on its size: what a cell has come to after some thousand requests.
_SEQUENCE: Final = 10_000
_SLOT: Final = 1_000
_TIMESTAMP_US: Final = 1_700_000_000_000_000
_RANDOM: Final = bytes(16)
_BALLOT: Final = Ballot(1, MemberId.server(0))
_DOMAIN: Final = "s0.g1"
_CODEC: Final[PeerCodec[PeerMessage]] = PeerCodec(PeerMessage, FRAME_BYTES_MAX)


class Batching(NamedTuple):
    """What depends on timing, per request."""

    slots: float
    frames: float
    """Writes of all servers to their peers."""
    seconds: float = 0.0
    """1 / requests per second."""


@dataclass(frozen=True)
class Shape:
    """What is asked of which cell."""

    f: int
    payload_bytes: int

    @property
    def servers(self) -> int:
        """How many there are."""
        return self.f + 1

    @property
    def copies(self) -> float:
        """How often a request crosses the network: to whoever is not the leader, and from them to the leader."""
        return self.f + self.f / self.servers


def entry_bytes(payload_bytes: int) -> int:
    """Return the length of a request as an entry of a batch."""
    return len(encode_batch(Batch((_entry(payload_bytes),)))) - len(encode_batch(Batch()))


def network_bytes(shape: Shape, batching: Batching) -> float:
    """Return what servers send each other for a request, TLS included, TCP and what is below it not."""
    pairs = shape.servers * shape.f
    more_records = shape.payload_bytes / TLS_RECORD_CONTENT_BYTES * TLS_RECORD_BYTES
    return (
        shape.copies * (entry_bytes(shape.payload_bytes) + more_records)
        + pairs * vote_bytes()
        + batching.slots * (shape.f * accept_head_bytes() + pairs * slot_message_bytes())
        + batching.frames * frame_bytes()
        + batching.seconds * shape.f * heartbeat_bytes_per_s()
    )


def log_bytes(shape: Shape, batching: Batching) -> float:
    """Return keys and values that all servers write to their logs for a request."""
    return shape.servers * (entry_bytes(shape.payload_bytes) + batching.slots * slot_record_bytes())


def syncs_at_most(shape: Shape, batching: Batching) -> float:
    """Return how many syncs of logs a request can cost."""
    return shape.servers * batching.slots


def vote_bytes() -> int:
    """One more number and its digest in a message."""
    one, two = (Votes(_DOMAIN, [_SEQUENCE] * count, bytes(count * DIGEST_BYTES)) for count in (10, 11))
    return _length(two) - _length(one)


def accept_head_bytes() -> int:
    """An `Accept` without entries."""
    return _length(Accept(1, 1, _BALLOT, 0, _SLOT, _SLOT, encode_batch(Batch())))


def slot_message_bytes() -> int:
    """What a server tells each other one about a slot: its vote for it, its position, the head of its domain's votes.

    A slot's requests are executed and voted on together.
    """
    votes, position = Votes(_DOMAIN, [], b""), Position(_SEQUENCE, _SEQUENCE)
    return _length(Accepted(1, 1, _BALLOT, _SLOT, _SLOT)) + _length(position) + _length(votes)


def frame_bytes() -> int:
    """What a frame costs beside its messages."""
    message = _CODEC.encode(Position(0, 0))
    return LENGTH.size + len(_CODEC.frames([message])[0]) - len(message) + TLS_RECORD_BYTES


def heartbeat_bytes_per_s() -> float:
    """Heartbeats to one server, and its answers; their frames are counted with the others."""
    beat = Heartbeat(1, 1, _BALLOT, _SLOT, _SEQUENCE)
    answer = HeartbeatAck(1, 1, _BALLOT, _SEQUENCE, _SLOT, _SLOT, _SLOT, 1, _SLOT)
    return (_length(beat) + _length(answer)) * 1000 / TimeoutsSection().heartbeat_ms


def slot_record_bytes() -> int:
    """Key and record of a slot without its entries."""
    put = put_slot(1, _SLOT, _BALLOT, _SLOT, encode_batch(Batch()))
    assert isinstance(put, Put)
    return len(put.key) + len(put.value)


def recovery_bytes_at_most(f: int, state_bytes: int, part_bytes: int, duration_s: float) -> float:
    """Return what a lightweight recovery can add to the network: every sleeper's digest of every part, to f servers.

    The parts themselves do not cross it: every server fills its next generation from its own sleeper.  Every digest is
    counted as a message and a frame of its own, which is the most that it can be; and as long as the point is open
    some digests are told again with every report of progress.
    """
    none, one = (
        StateDigests(_DOMAIN, _SEQUENCE, 1, [bytes(DIGEST_BYTES)] * count, is_complete=False, content_digest=b"")
        for count in (0, 1)
    )
    parts = -(-state_bytes // part_bytes) + 1
    repeated = duration_s * 1000 / TimeoutsSection().progress_ms * min(parts, REPEATED_PARTS)
    digest_bytes = _length(one) - _length(none)
    return (f + 1) * f * (parts * (_length(one) + frame_bytes()) + repeated * digest_bytes)


def _entry(payload_bytes: int) -> Entry:
    request = Request(bytes(CLIENT_ID_BYTES), 1_000, _TIMESTAMP_US, _RANDOM, bytes(payload_bytes))
    return Entry(0, 1, _SEQUENCE, encode_entry(request))


def _length(message: PeerMessage) -> int:
    return len(_CODEC.encode(message))
