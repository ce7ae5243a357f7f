"""Entries for client requests, their progress and their settlement; also the base class of all entries."""

import msgspec


class BaseEntry(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """Common shape: a tagged msgpack array."""


class OpenClient(BaseEntry, frozen=True, tag=1):
    """Issue a client id."""

    random: bytes
    """16 random bytes of the intake server; the id is the sequence number followed by these."""
    token: int
    """Chosen by the intake server to recognise its own entry."""


class Request(BaseEntry, frozen=True, tag=2):
    """One client request."""

    client: bytes
    number: int
    """Per client, ascending."""
    timestamp_us: int
    """Clock of the intake server; lowered by the leader if too far ahead, adjusted at delivery."""
    random: bytes
    """16 random bytes of the intake server; seed = SHA-256(these ‖ sequence)."""
    payload: bytes


class Fragment(BaseEntry, frozen=True, tag=50):
    """A part of an entry that is too large for agreement; see `cell.fragments`."""

    life: int
    """Of the process that orders it; any number that no former process of the server had."""
    number: int
    """Of the entry among the fragmented ones of that process."""
    size: int
    """Bytes of the whole entry."""
    offset: int
    timestamp_us: int
    """Of a request; lowered by the leader like that of a `Request`, which gets the one of its last fragment."""
    data: bytes


class Progress(BaseEntry, frozen=True, tag=5):
    """How far one server is; from these follows what may be dropped everywhere."""

    seen: int
    stable: int
    """Contiguous stable prefix of the server: every number up to and including this one is stable there."""
    durable: int
    """Every number up to and including this one is on the disk of each domain of the server."""
    digest_position: int
    """Position at which `digest` was taken, a multiple of `DIGEST_INTERVAL`; 0: none yet."""
    digest: bytes
    """Digest of the cell state right after `digest_position`."""


class Settle(BaseEntry, frozen=True, tag=29):
    """`T` domains agree on the update of a request, in a cell with best-effort determinism."""

    sequence: int
    dispute: str
    """Empty if `T` of them also agree on the reply.  Else `disagreement` or `timeout`, and `reply` is empty."""
    reply: bytes
    update: bytes


class Void(BaseEntry, frozen=True, tag=30):
    """A request has no effect, in a cell with best-effort determinism; domains that executed it rewind."""

    sequence: int
    cause: str
    """`disagreement`, `timeout` or `crashes`."""
