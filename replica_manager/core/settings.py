"""What the core is built from: its limits and timeouts, and the hooks through which it reaches its caller."""

from collections.abc import Callable
from dataclasses import dataclass, field

from replica_manager.core.clean_disk_records import CleanDiskSettings
from replica_manager.core.execution.feed import FeedSettings
from replica_manager.core.execution.request_log import RequestRecord
from replica_manager.core.execution.retention import RECORDS_KEPT
from replica_manager.core.execution.update_buffer import SegmentStore, SpoolSettings
from replica_manager.core.faults.fault_handling import FaultSettings
from replica_manager.core.faults.watch import WatchSettings
from replica_manager.core.fragmentation import FragmentSettings
from replica_manager.core.membership.lag_monitor import LagSettings
from replica_manager.core.recovery.proactive_recovery import RecoverySettings
from replica_manager.core.transfer.settings import RepairSettings
from replica_manager.core.voting.disputes import DisputeSettings
from replica_manager.protocol.identifiers import DomainId
from replica_manager.protocol.large_values import NewBuffer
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
    read_holds: tuple[str, ...] = ()
    """Why this server needs every request in the log for as long as it runs, such as a recording."""
    records_kept: int = RECORDS_KEPT
    backlog: SpoolSettings = field(default_factory=lambda: SpoolSettings(disk_bytes_max=0))
    """Limits of the updates that are kept for absent servers. Without disk space, this server does not resume."""
    clean_disks: CleanDiskSettings = field(default_factory=CleanDiskSettings)
    has_several_images: bool = False
    """Whether the cell file names several images. A new cell then takes requests only once it knows who runs which."""
    has_second_image: bool = False
    """Whether the cell file gives this server's two domains different images."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CoreHooks:
    """What the core needs from its caller. No field has a default, so omitting one is a type error."""

    is_from_the_future: Callable[[int], bool]
    """Whether a wall-clock time in microseconds is more than the allowed skew ahead of this server's clock (R1)."""
    frontier: Callable[[], int]
    """Returns the last log position that this server has voted for in agreement, at which its reads are executed.

    No other server is normally further. Any value is safe.
    """
    incarnation: Callable[[], int]
    """Returns the incarnation under which this server joins, or has joined (L9)."""
    on_prefix: Callable[[RequestRecord], None] | None
    """Receives each request and its value when the stable prefix reaches it. None if nothing records them."""
    before_skip: Callable[[int], None] | None
    """Receives the new stable prefix before the prefix jumps there without `on_prefix`. None if nothing archives."""
    new_buffer: NewBuffer
    """Creates a buffer for a large value."""
    update_store: SegmentStore
    """Keeps the waiting updates that do not fit into memory."""
    backlog_store: SegmentStore
    """The same for the updates that are kept for absent servers."""
    has_own_disk: Callable[[DomainId], bool]
    """Whether a former domain's disk is here, and nothing suggests that it stems from another history (L15)."""
