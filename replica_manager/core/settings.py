"""Bounds and times of the replica manager's core."""

from dataclasses import dataclass, field

from replica_manager.core.execution.feed import FeedSettings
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
    """Bounds and times of one manager; equal on all servers but for `server`."""

    server: int
    mode: Mode
    client_table_entries_max: int
    open_requests_max: int
    request_bytes_max: int
    buffer_entries_max: int
    buffer_bytes_max: int
    progress_ms: int
    sync_ms: int
    """How often domains make their state durable."""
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
    """Witnesses of a whole cell."""
    newest_version: int = NEWEST_VERSION
    """The newest version that this server may speak."""
    waiting_bytes_max: int = 128 * 1024 * 1024
    """Bytes of requests that clients of this server wait for: their number alone allows gigabytes of large ones."""
    resolves_held: bool = False
    """Whether held requests are skipped, or tried again, without an operator."""
    fragments: FragmentSettings = field(default_factory=FragmentSettings)
    spool_bytes_max: int = 1024 * 1024 * 1024
    """Bytes of requests that do not fit into one entry, and wait on the disk."""
    disputes: DisputeSettings = field(default_factory=DisputeSettings)
