"""Entries for client requests, their progress and their settlement; also the base class of all entries."""

import msgspec


class BaseEntry(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """Base class of all entries. An entry is encoded as a msgpack array that starts with its tag."""


class OpenClient(BaseEntry, frozen=True, tag=1):
    """Issues a client id."""

    random: bytes
    """16 random bytes from the proposer. The id is the sequence number followed by these bytes."""
    token: int
    """Chosen by the proposer to recognise its own entry."""


class Request(BaseEntry, frozen=True, tag=2):
    """One client request."""

    client: bytes
    number: int
    """The client's own request number, which increases with each request."""
    timestamp_us: int
    """The proposer's wall clock. The leader lowers it if it is too far ahead, and delivery makes it monotonic."""
    random: bytes
    """16 random bytes from the proposer. The request's seed is SHA-256(these bytes ‖ sequence number)."""
    payload: bytes


class ClockAccepted(BaseEntry, frozen=True, tag=60):
    """An operator vouches for the clocks. If the service's time is ahead of them, it follows them again from here on.

    Source: docs/internals/rules.md, M9: agreed time and randomness.
    """

    timestamp_us: int
    """The proposer's wall clock."""


class Fragment(BaseEntry, frozen=True, tag=50):
    """A part of an entry that is too large for agreement. See `cell.fragments`."""

    life: int
    """Identifies the proposer's process run: a number that no earlier process of that server has used."""
    number: int
    """Counts the fragmented entries of that process."""
    size: int
    """Size of the whole entry in bytes."""
    offset: int
    timestamp_us: int
    """Lowered by the leader like `Request.timestamp_us`. A request gets the timestamp of its last fragment."""
    data: bytes


class Progress(BaseEntry, frozen=True, tag=5):
    """One server's progress. The reports of all servers determine what may be dropped."""

    seen: int
    stable: int
    """Every sequence number up to and including this one is stable on the server."""
    durable: int
    """Every sequence number up to and including this one is on the disk of each of the server's domains."""
    digest_position: int
    """Position at which `digest` was computed, a multiple of `DIGEST_INTERVAL`; 0 if there is none yet."""
    digest: bytes
    """Digest of the cell state right after `digest_position`."""


class Settle(BaseEntry, frozen=True, tag=29):
    """Under best-effort determinism: `T` domains agree on the update of a request, so it takes effect."""

    sequence: int
    dispute: str
    """Empty if `T` domains also agree on the reply. Otherwise `disagreement` or `timeout`, and `reply` is empty."""
    reply: bytes
    update: bytes


class Void(BaseEntry, frozen=True, tag=30):
    """Under best-effort determinism: a request has no effect. Domains that have executed it rewind."""

    sequence: int
    cause: str
    """`disagreement`, `timeout` or `crashes`."""
