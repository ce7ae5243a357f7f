"""The configuration sections with limits, timeouts and intervals. `schema` has the other sections."""

import msgspec

from replica_manager.config.value_types import (
    Bytes,
    CheckpointSlots,
    Count,
    CrashMilliseconds,
    FrameBytes,
    Milliseconds,
    Span,
    Weight,
)


class UpdatesSection(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`[updates]`: how passive replicas are kept nearly up to date."""

    refresh_updates_max: Count = 100
    """A passive replica is refreshed when this many non-empty updates are buffered (`U_max` in the thesis)."""
    refresh_bytes_max: Bytes = 4 * 1024 * 1024
    """A passive replica is also refreshed when this many bytes are buffered."""
    buffer_entries_max: Count = 100_000
    """Capacity of the update buffer, in updates in memory. When it is full, the server answers `unavailable`."""
    buffer_bytes_max: Bytes = 256 * 1024 * 1024
    """Capacity of the update buffer, in bytes of memory. The default grows to at least 4 times `frame_bytes_max`."""
    applied_timeout_ms: Milliseconds = 30_000
    """A passive replica that does not confirm a batch of updates within this time is suspected."""
    buffer_disk_bytes_max: Bytes = 4 * 1024 * 1024 * 1024
    """Space in `state_dir` for updates that wait during a snapshot transfer. Beyond it, or on a full disk, they stay in
    memory."""


class RecoverySection(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`[recovery]`: proactive recovery, which replaces domains even though no fault is known."""

    interval_s: Span = 0
    """Seconds from the end of one recovery to the start of the next. 0 disables this trigger."""
    updates: Span = 0
    """Start a recovery this many stable updates after the last one (`U_recovery`). 0 disables this trigger."""
    resilient_every: Count = 10
    """Every Nth recovery also compares the state of active replicas."""
    proving_votes: Count = 100
    """Stable votes that a domain on a new image must produce before the roll-out accepts the image on its server."""
    dissent_interval_s: Count = 600
    """With `determinism = "best-effort"`: minimum seconds between two replacements of a domain whose results differ
    from the agreed ones."""


class LimitsSection(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`[limits]`: size and queue limits.

    At some of them clients get `unavailable` (503) and no event is logged; see the DELIVERED, STABLE and BUFFERED
    columns of `spare status`.
    """

    request_bytes_max: Bytes = 1024 * 1024
    """Largest client request including its head, at most 268435456. Above 1022976 it needs protocol version 3."""
    frame_bytes_max: FrameBytes = 16 * 1024 * 1024
    """Largest combined size of one request's reply and update, with a header. The default grows to at least twice
    `request_bytes_max` plus 1 MiB."""
    state_part_bytes_max: Bytes = 256 * 1024
    """Largest part of a snapshot."""
    log_entries_max: Count = 20_000
    """Entries between two durable checkpoints of the cell state. The agreement log is truncated at a checkpoint once
    every domain's disk covers it, so it holds at most about twice as many."""
    log_bytes_max: Bytes = 256 * 1024 * 1024
    """The same limit in bytes. A restarting server briefly needs twice the size of its log in memory."""
    lag_requests_max: Count = 20_000
    """Answered requests kept for a lagging server; at twice this number, clients get `unavailable`. A server that
    exceeds it and is `lag_ms` behind is evicted, and rejoins with agreed state."""
    lag_bytes_max: Bytes = 512 * 1024 * 1024
    """The same limit in bytes of requests and results. The default grows to at least 8 times `frame_bytes_max`."""
    client_table_entries_max: Count = 50_000
    """Clients that the cell remembers, so that a retried request is answered without being executed again. The client
    that has been idle longest is dropped first."""
    open_requests_max: Count = 4096
    """Maximum number of requests that are ordered but not yet stable. Further requests get `unavailable`."""
    connections_max: Count = 8192
    """Client connections per server, and as many again on `framed_address`. The connection of a vanished client is
    closed after two minutes, or about 15 if a reply was in flight (`net.ipv4.tcp_retries2`)."""
    record_bytes_max: Bytes = 1 << 30
    """Size at which a recording stops. The server logs `recording_full` and keeps serving."""
    own_entries_max: Count = 8192
    """Maximum number of entries of one server that wait to be ordered."""
    spool_bytes_max: Bytes = 1024 * 1024 * 1024
    """Space in temporary files for requests and replies above 1 MiB, counted separately for those being received,
    queued and sent. The default grows to at least 8 times `frame_bytes_max`."""
    set_aside_bytes_max: Bytes = 16 * 1024 * 1024 * 1024
    """Space for disks and logs that a server keeps in case their state is needed. Exceeding it raises the alarm
    `set_aside_full`; nothing is deleted."""


class TimeoutsSection(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`[timeouts]`: timeouts and intervals, in milliseconds."""

    heartbeat_ms: Milliseconds = 100
    """Interval of the leader's heartbeats. It must be at most half of `election_ms`, and should be at most a third."""
    election_ms: Milliseconds = 1000
    """A server starts an election after a random silence of one to two times this; it must be below `crash_ms`. After
    half of it, witnesses vote in place of a silent server."""
    crash_ms: CrashMilliseconds = 4000
    """A server that is silent for this long is declared crashed, and the cell continues without it."""
    lag_ms: CrashMilliseconds = 10_000
    """A live server that is this far behind is evicted if it also exceeds `lag_requests_max` or `lag_bytes_max`."""
    fence_ms: Milliseconds = 30_000
    """Time limit of the fencing command. A slower command is killed, counts as failed and is retried."""
    fence_delay_ms: Milliseconds = 5_000
    """With `witnesses = 0`, the server with the lowest id fences a silent peer at once. Each other server waits this
    long per live server with a lower id."""
    stall_start_ms: Milliseconds = 250
    """Initial estimate of how long to wait for a domain's vote once another domain has voted. The estimate adapts."""
    stall_max_ms: Milliseconds = 30_000
    """Upper bound of the estimate that starts at `stall_start_ms`."""
    execution_limit_ms: Milliseconds = 120_000
    """A domain that needs longer for one attempt at a request is stopped."""
    state_ms: Milliseconds = 120_000
    """A snapshot transfer that makes no progress for this long is retried another way. A donor that sent nothing is
    suspected."""
    progress_ms: Milliseconds = 1000
    """Longest interval between a server's progress reports to the others."""
    boot_ms: Milliseconds = 300_000
    """Time limit for a domain to boot and respond. It is extended on an overloaded host."""
    unanswered_ms: Milliseconds = 5_000
    """A server reports `not_serving` when requests wait this long and none is answered, until the next reply. Set it
    above the service's slowest normal request."""


class ByzantineSection(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`[byzantine]`: settings of `mode = "pbft"` and `mode = "rebft"`."""

    weights: list[Weight] = []
    """Voting weight of each server, in the order of their ids; by default 1. A server with weight 0 only follows."""
    checkpoint_slots: CheckpointSlots = 100
    """Slots between two checkpoints. Agreement runs at most twice as far ahead of the last stable one."""
    calm_slots: Count = 1000
    """With `rebft`: slots without a stall after which servers become passive again."""
    clients: list[str] = msgspec.field(default_factory=lambda: ["proxy"])
    """Names of the processes that may submit requests, at most 64. Each has its own key."""
    proxy_address: str = ""
    """For one-machine cells: the `address:port` of the proxy that `spare cell up` starts as the first client. The
    default is the first `publish` address, or else 10.77.0.200:7700 with namespaces and 127.0.0.1:7500 on loopback."""
