"""Settings for repairs and snapshot transfers."""

from dataclasses import dataclass

from replica_manager.core.execution.feed import FeedSettings


@dataclass(frozen=True, slots=True)
class RepairSettings:
    """When a server repairs, and its timeouts. The same on all servers."""

    is_immediate: bool
    """Whether a lost replica is replaced at once. Otherwise the next proactive recovery restores redundancy."""
    timeout_ms: int
    """Timeout for a lack of progress while snapshots are sent or loaded."""
    feed: FeedSettings
    domains_to_join: int = 2
    """Number of fresh domains that a server loads before it joins."""
    extra_active: int = 0
    """Number of active domains wanted beyond `T`; the planner will not make them passive."""
    settle_ms: int = 500
    """Delay from the need for a fresh domain to its boot. The same fault usually stalls a reply too, and the domains
    that resolve the stall need the CPU first.
    """
    fetch_bytes_max: int = 256 * 1024
    """How much a resuming domain fetches at a time. A larger message would delay votes and heartbeats on its link."""
