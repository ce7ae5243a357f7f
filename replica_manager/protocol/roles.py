"""The roles of domains, and the stability threshold `T`."""

import enum
from typing import NamedTuple

from replica_manager.protocol.identifiers import DomainId, server_of

RETIRED_KEPT = 6
"""Retired domains per server that remain visible to operators. The names of forgotten ones are never reused either."""


class Role(enum.Enum):
    """The role of a domain in the cell."""

    STARTING = "starting"
    """Booted from a clean image, and waiting for an agreed snapshot or for its first role."""
    PASSIVE = "passive"
    ACTIVE = "active"
    RETIRED = "retired"


class DomainRecord(NamedTuple):
    """The cell state's record of one domain."""

    domain: DomainId
    role: Role
    is_counted: bool
    """Whether its votes count: it is not proven faulty, and its server has not left."""
    reason: str
    """Why it has its role. The text is hashed into the cell state, and code matches the prefix `convicted`."""
    since: int = 0
    """The log position at which it got its role."""
    suspicion: str = ""
    """Why it is suspected; empty if it is not."""
    was_active: bool = False
    """Whether it was ever active or replayed requests in a restart. Its state then does not stem only from
    voted data.
    """
    image: str = ""
    """The image that it booted, as reported by its server; empty if not reported, or if it runs without an image."""
    state_format: int = 0
    """The newest snapshot format that it claims to read and write; 0 if not reported."""

    @property
    def server(self) -> int:
        """The hosting server."""
        return int(server_of(self.domain))

    @property
    def is_clean_passive(self) -> bool:
        """Whether it is passive and not suspected, so that the cell can rely on activating it."""
        return self.role is Role.PASSIVE and not self.suspicion


def stability_threshold(f_prime: int, *, has_unfenced_departure: bool) -> int:
    """Return `T`, the number of equal votes that make a request stable.

    `f'` is `f` minus the servers that have left. Each crashed server has used up one of the `f` faults, so at most `f'`
    of the remaining domains are faulty, and `f'+1` equal votes include a correct one.

    A server that left without being fenced may only have been slow or cut off. It has then used up no fault, and `f'+1`
    of the remaining domains may be faulty, so `T` is `f'+2`. This covers one such server. The `f'+1` live servers have
    `2f'+2` domains, so with `f'` faults there are still `f'+2` correct ones to reach `T`.

    See docs/internals/rules.md, S2: one more vote after an unfenced departure.
    Source: SPARE §4.4.4.
    Deviates: the thesis always uses `f'+1`, which one slow server and one faulty domain turn into a wrong reply.
    """
    return f_prime + (2 if has_unfenced_departure else 1)
