"""What a server reports about itself, as plain values. Each is one server's claim."""

from typing import Literal

import msgspec


class DomainStatus(msgspec.Struct, frozen=True):
    """One local domain."""

    domain: str
    role: Literal["active", "passive", "starting"]
    power: str
    cursor: int
    """The first sequence number that it has not confirmed."""
    synced_cursor: int
    image: str
    """As its wrapper reports it."""


class RecoveryStatus(msgspec.Struct, frozen=True):
    """The replacement of the server's domain."""

    reason: str
    """Why one is under way; empty if none is."""
    parts_done: int
    parts_total: int
    completed: int
    abandoned: int
    """How many have ended in either way since this process started."""
    last_failure: str


class CoreStatus(msgspec.Struct, frozen=True):
    """The position of a server in agreement and execution."""

    member: Literal["voter", "follower", "joining", "leaving", "removed"]
    """A follower has weight 0, or may not sign with its key. A server that has left may be stopped once `removed`."""
    epoch: int
    view: int
    leader: int
    stable_slot: int
    delivered_slot: int
    executed_slot: int
    delivered_sequence: int
    executed_sequence: int
    has_state: bool
    passive: tuple[int, ...]
    """The passive set of the last delivered slot."""
    domains: tuple[DomainStatus, ...]
    recovery: RecoveryStatus
    stuck_sequence: int | None
    """The operation that keeps stopping the domain."""
    contradictions: int
    """How often other servers have contradicted its results since this process started."""


class Explanation(msgspec.Struct, frozen=True):
    """One operation that the log still holds."""

    sequence: int
    slot: int
    client: str
    time_us: int
    passive: tuple[int, ...]
    payload: bytes | None
    """None if this server was passive."""
    outcome: str
    """The name of its `Outcome` in lower case; empty if this server has no result yet."""
    reply_digest: bytes
