"""What one server knows of the domain that it boots, or fills with state: forgotten as a whole when that has ended."""

from dataclasses import dataclass

from replica_manager.core.transfer.deadlines import TransferDeadline
from replica_manager.core.transfer.filling import Filling
from replica_manager.core.transfer.state_vote import StateVote
from replica_manager.protocol.identifiers import DomainId


@dataclass(slots=True)
class FreshDomain:
    """A domain between its boot and its role."""

    name: DomainId
    image: str
    """Which it was to boot; empty: the one that the configuration names."""
    is_spare: bool
    """Whether it is none of a repair: it was booted for a recovery."""
    is_told: bool = False
    """Whether this process has told the cell of it, or is about to."""
    booted_ordered_ms: int = 0
    """When a recovery was told last that it is there."""
    is_ordered: bool = False
    """Whether a point was asked for and has not been delivered yet."""
    ordered_ms: int = 0
    """When the last entry about it was ordered that may have to be ordered again."""
    attempt: int = 0
    """Points that were tried before the one that counts now."""
    vote: StateVote | None = None
    """On the state that it gets."""
    pace: TransferDeadline | None = None
    """Of those who give theirs."""
    filling: Filling | None = None
    is_ready_ordered: bool = False
    is_abort_ordered: bool = False
    """Of the recovery that it was booted for."""
    failure: str = ""
    """Why it is given up, though the cell does not know it yet; empty: it is not."""
