"""Limits and timeouts of the core."""

from dataclasses import dataclass, field

from replica_manager.core.execution.feed import FeedSettings
from replica_manager.core.execution.update_buffer import SpoolSettings
from replica_manager.core.faults.fault_handling import FaultSettings
from replica_manager.core.faults.watch import WatchSettings
from replica_manager.core.fragmentation import FragmentSettings
from replica_manager.core.membership.lag_monitor import LagSettings
from replica_manager.core.recovery.proactive_recovery import RecoverySettings
from replica_manager.core.transfer.settings import RepairSettings
from replica_manager.core.voting.disputes import DisputeSettings
from replica_manager.protocol.modes import Mode
from replica_manager.protocol.version import NEWEST_VERSION


@dataclass(frozen=True, slots=True)
class CoreSettings:
    """Limits and timeouts of one replica manager. Apart from `server`, they are normally equal on all servers."""

    server: int
    mode: Mode
    client_table_entries_max: int
    open_requests_max: int
    request_bytes_max: int
    buffer_entries_max: int
    buffer_bytes_max: int
    progress_ms: int
    sync_ms: int
    """Interval at which domains sync their state to disk."""
    stall_start_ms: int
    feed: FeedSettings
    faults: FaultSettings
    watch: WatchSettings
    repair: RepairSettings
    recovery: RecoverySettings
    clock_start_us: int = 0
    """See `CellState`."""
    lag: LagSettings = field(default_factory=LagSettings)
    witness_count: int = 0
    """Number of witnesses when no member is missing."""
    newest_version: int = NEWEST_VERSION
    """The highest protocol version that this server may use."""
    waiting_bytes_max: int = 128 * 1024 * 1024
    """Total size of the requests that this server's clients wait for. A limit on their count alone would allow
    gigabytes.
    """
    resolves_held: bool = False
    """Whether the servers skip or retry held (quarantined) requests without an operator."""
    fragments: FragmentSettings = field(default_factory=FragmentSettings)
    spool_bytes_max: int = 1024 * 1024 * 1024
    """Total size of the requests that are too large for one entry and wait on disk."""
    disputes: DisputeSettings = field(default_factory=DisputeSettings)
    spool: SpoolSettings = field(default_factory=SpoolSettings)
    asks_for_reads: bool = False
    """Whether wrappers are asked for their lanes and read prefixes. Without them, every request is ordered."""
