"""The state of the domain that a server is booting or loading. It is dropped as a whole when the attempt ends."""

from dataclasses import dataclass

from replica_manager.core.transfer.deadlines import TransferDeadline
from replica_manager.core.transfer.filling import Filling
from replica_manager.core.transfer.state_vote import StateVote
from replica_manager.protocol.identifiers import DomainId


@dataclass(slots=True)
class FreshDomain:
    """A domain that has been started and has no active or passive role yet."""

    name: DomainId
    image: str
    """The image that was requested; empty: the one in the configuration."""
    is_spare: bool
    """Whether it was booted for a proactive recovery rather than for a repair."""
    is_told: bool = False
    """Whether this process has proposed an entry that announces the domain to the cell."""
    booted_ordered_ms: int = 0
    """When `NextBooted` was last proposed for it."""
    is_ordered: bool = False
    """Whether a `RepairPoint` has been proposed and not yet delivered."""
    ordered_ms: int = 0
    """When the last entry about it that may need repeating was proposed."""
    attempt: int = 0
    """Number of attempts that have failed."""
    vote: StateVote | None = None
    """The vote on the snapshot that it will load."""
    pace: TransferDeadline | None = None
    """The deadlines for the transfer of that snapshot."""
    filling: Filling | None = None
    is_ready_ordered: bool = False
    is_abort_ordered: bool = False
    """Whether `RecoveryAborted` has been proposed for its recovery."""
    failure: str = ""
    """Why it is being retired, while `Stopped` is not delivered yet; empty if it is not."""
