"""When and how patiently a server repairs itself."""

from dataclasses import dataclass

from replica_manager.core.execution.feed import FeedSettings


@dataclass(frozen=True, slots=True)
class RepairSettings:
    """Equal on all servers."""

    is_immediate: bool
    """Else the next proactive recovery restores redundancy."""
    patience_ms: int
    """How long nothing may move while states are given or set."""
    feed: FeedSettings
    domains_to_join: int = 2
    """Fresh domains that a server which is about to join fills."""
    extra_active: int = 0
    """Active domains beyond `T` that are wanted: none of them is about to be sent to sleep."""
    settle_ms: int = 500
    """A boot begins so long after the need for it: what made it necessary mostly holds up a reply too, and those who
    end that need the CPU more."""
