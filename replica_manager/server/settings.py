"""From the cell's configuration to the settings of the parts.  Pure."""

import msgspec

from replica_manager.config.schema import Config
from replica_manager.core.cell.entries import Fragment, Request, decode_entry, encode_entry
from replica_manager.core.cell.recoveries import BOOTS_MAX
from replica_manager.core.execution.feed import FeedSettings
from replica_manager.core.faults.fault_handling import FaultSettings
from replica_manager.core.faults.watch import WatchSettings
from replica_manager.core.membership.lag_monitor import LagSettings
from replica_manager.core.recovery.proactive_recovery import RecoverySettings
from replica_manager.core.settings import CoreSettings
from replica_manager.core.transfer.settings import RepairSettings
from replica_manager.core.voting.disputes import DisputeSettings
from replica_manager.intake.forwarding import ADDED_BYTES_MAX
from replica_manager.protocol import large_values
from replica_manager.protocol.modes import mode_of

ENTRY_OVERHEAD_BYTES = large_values.ENTRY_OVERHEAD_BYTES
"""What an entry adds to a client's request: ids, numbers, random bytes."""
SYNC_MS = 5_000
"""How often domains make their state durable; it bounds the log, and what is fed again after a power cut."""
REFRESH_LAG_MAX = 20_000
"""Numbers without effect after which a passive domain is told of them anyway, so that the log can be dropped."""


def core_settings(config: Config, server_id: int) -> CoreSettings:
    """Return the core's settings of one server."""
    limits, updates, timeouts = config.limits, config.updates, config.timeouts
    mode = mode_of(config.cell.mode, config.cell.f, config.service.determinism)
    return CoreSettings(
        server=server_id,
        mode=mode,
        client_table_entries_max=limits.client_table_entries_max,
        open_requests_max=limits.open_requests_max,
        request_bytes_max=request_bytes_max(config),
        buffer_entries_max=updates.buffer_entries_max,
        buffer_bytes_max=updates.buffer_bytes_max,
        progress_ms=timeouts.progress_ms,
        sync_ms=SYNC_MS,
        stall_start_ms=timeouts.stall_start_ms,
        clock_start_us=config.service.clock_start_us,
        lag=LagSettings(limits.lag_requests_max, limits.lag_bytes_max, timeouts.lag_ms),
        spool_bytes_max=limits.spool_bytes_max,
        resolves_held=config.cell.held_requests == "resolve",
        witness_count=len(config.witness),
        newest_version=config.cell.speak_at_most,
        feed=_feed_settings(config),
        faults=FaultSettings(
            stall_start_ms=timeouts.stall_start_ms,
            stall_max_ms=timeouts.stall_max_ms,
            extra_active=mode.extra_active(config.cell.extra_active),
        ),
        watch=WatchSettings(
            applied_timeout_ms=updates.applied_timeout_ms,
            state_timeout_ms=timeouts.state_ms,
            execution_limit_ms=timeouts.execution_limit_ms,
        ),
        repair=RepairSettings(
            is_immediate=mode.has_passive_replicas and config.cell.repair == "immediate",
            patience_ms=timeouts.state_ms,
            feed=_feed_settings(config),
            domains_to_join=len(mode.first_roles),
            extra_active=mode.extra_active(config.cell.extra_active),
        ),
        recovery=_recovery_settings(config),
        disputes=DisputeSettings(timeouts.stall_max_ms, 1000 * config.recovery.dissent_interval_s),
    )


def _recovery_settings(config: Config) -> RecoverySettings:
    recovery = config.recovery
    # A recovery may need the boots of a generation that fails, each up to its limit.
    patience_ms = BOOTS_MAX * config.timeouts.boot_ms + config.timeouts.state_ms
    return RecoverySettings(
        recovery.updates, 1000 * recovery.interval_s, recovery.resilient_every, patience_ms, recovery.proving_votes
    )


def _feed_settings(config: Config) -> FeedSettings:
    updates = config.updates
    return FeedSettings(
        refresh_updates_max=updates.refresh_updates_max,
        refresh_bytes_max=updates.refresh_bytes_max,
        refresh_lag_max=REFRESH_LAG_MAX,
        batch_bytes_max=config.limits.frame_bytes_max // 2,
        is_passive_kept_running=config.cell.passive_mode == "running",
        has_updates=mode_of(config.cell.mode, config.cell.f).has_passive_replicas,
    )


def request_bytes_max(config: Config) -> int:
    """Return the largest request that is ordered: a client's, and the lines that tell the service of the client."""
    return config.limits.request_bytes_max + (ADDED_BYTES_MAX if config.http.forwarded_headers else 0)


def lower_timestamp(payload: bytes, now_us: int, max_clock_skew_us: int) -> bytes:
    """Return the entry with its timestamp lowered to the leader's clock if it is too far ahead of it.

    One intake clock that is a year ahead would otherwise freeze the service's time for a year.
    Source: design "The replicated cell state", Timestamps.
    """
    entry = decode_entry(payload)
    if not isinstance(entry, Request | Fragment) or entry.timestamp_us <= now_us + max_clock_skew_us:
        return payload
    return encode_entry(msgspec.structs.replace(entry, timestamp_us=now_us))
