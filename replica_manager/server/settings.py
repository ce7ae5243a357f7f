"""Derives the settings of the core from the cell's configuration. Pure."""

from itertools import chain

import msgspec

from replica_manager.config.schema import Config
from replica_manager.core.cell.entries import Fragment, Request, decode_entry, encode_entry
from replica_manager.core.cell.recoveries import BOOTS_MAX
from replica_manager.core.clean_disk_records import CleanDiskSettings
from replica_manager.core.execution.feed import FeedSettings
from replica_manager.core.execution.update_buffer import SpoolSettings
from replica_manager.core.faults.fault_handling import FaultSettings
from replica_manager.core.faults.watch import WatchSettings
from replica_manager.core.manager import ManagerCore
from replica_manager.core.membership.lag_monitor import LagSettings
from replica_manager.core.recovery.proactive_recovery import RecoverySettings
from replica_manager.core.settings import CoreSettings
from replica_manager.core.transfer.settings import RepairSettings
from replica_manager.core.voting.disputes import DisputeSettings
from replica_manager.intake.forwarding import ADDED_BYTES_MAX
from replica_manager.protocol.member_state import MemberState
from replica_manager.protocol.modes import mode_of

SYNC_MS = 5_000
"""How often domains sync their state to disk. This bounds the log, and the replay after a power failure."""
BACKLOG_MEMORY_ENTRIES, BACKLOG_MEMORY_BYTES = 65_536, 8 << 20
"""The part of the backlog that stays in memory. It normally holds the updates between two syncs."""
LINGER_MS = 100
"""See `FeedSettings.linger_ms`. With the default batches, it takes effect above 1,000 writes per second."""
STOPPED_LINGER_MS = 3_000
"""The same for stopped passive replicas. It spans the pauses between the steps of a scrub, a repair or a promotion."""
REFRESH_LAG_MAX = 20_000
"""A passive replica that is this many sequence numbers behind is refreshed even if none of them changed the state, so
that the log can be compacted.
"""


def core_settings(config: Config, server_id: int) -> CoreSettings:
    """Return the core's settings of one server."""
    limits, updates, timeouts = config.limits, config.updates, config.timeouts
    mode = mode_of(config.cell.mode, config.cell.f, config.service.determinism)
    images = {server.id: server.images for server in config.server}
    holds = {"configuration": not config.service.unordered_reads, "recording": bool(config.service.record)}
    boot_ms = timeouts.boot_ms if config.cell.passive_mode == "stopped" else 0  # of a needed voter or donor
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
        newest_version=config.cell.max_protocol_version,
        spool=_spool_settings(config),
        backlog=SpoolSettings(updates.backlog_bytes_max, BACKLOG_MEMORY_ENTRIES, BACKLOG_MEMORY_BYTES),
        feed=_feed_settings(config),
        faults=FaultSettings(
            stall_start_ms=timeouts.stall_start_ms,
            stall_max_ms=timeouts.stall_max_ms,
            extra_active=mode.extra_active(config.cell.extra_active),
            may_restart=_is_wrapped(config),
            boot_ms=boot_ms,
        ),
        watch=WatchSettings(
            applied_timeout_ms=updates.applied_timeout_ms,
            state_timeout_ms=timeouts.state_ms,
            execution_limit_ms=timeouts.execution_limit_ms,
            start_ms=timeouts.boot_ms if _is_wrapped(config) else 0,
        ),
        repair=RepairSettings(
            is_immediate=mode.has_passive_replicas and config.cell.repair == "immediate",
            timeout_ms=timeouts.state_ms + boot_ms,
            feed=_feed_settings(config),
            domains_to_join=len(mode.first_roles),
            extra_active=mode.extra_active(config.cell.extra_active),
        ),
        recovery=_recovery_settings(config),
        clean_disks=CleanDiskSettings(
            config.recovery.clean_disk_bytes_min,
            config.recovery.clean_disk_updates_max,
            interval_ms=1000 * config.recovery.interval_s or CleanDiskSettings().interval_ms,
        ),
        disputes=DisputeSettings(timeouts.stall_max_ms + boot_ms, 1000 * config.recovery.dissent_interval_s),
        asks_for_reads=True,
        has_several_images=mode.has_passive_replicas and all(images.values()) and len({*chain(*images.values())}) > 1,
        has_second_image=len(images.get(server_id, ())) > 1,
        read_holds=tuple(name for name, applies in holds.items() if applies),
    )


def _is_wrapped(config: Config) -> bool:
    return config.service.listen == "http" and config.service.request_timeout_s > 0


def _recovery_settings(config: Config) -> RecoverySettings:
    recovery = config.recovery
    # In the worst case a recovery waits for every allowed boot attempt to time out, and then for the state transfer.
    timeout_ms = BOOTS_MAX * config.timeouts.boot_ms + config.timeouts.state_ms
    return RecoverySettings(
        recovery.updates, 1000 * recovery.interval_s, recovery.resilient_every, timeout_ms, recovery.proving_votes
    )


def background_weight(config: Config, core: ManagerCore) -> float:
    """Return the current CPU share of the domains that no client waits for."""
    if core.member_state is MemberState.LEARNING:
        return 1.0  # this server has no serving domain to yield to, and the cell lacks redundancy until it joins
    weights = config.hypervisor
    return weights.cpu_weight_recovery if core.is_recovery_unhurried else weights.cpu_weight_background


def _spool_settings(config: Config) -> SpoolSettings:
    """Updates move to disk well before the limits on memory are reached, in segments that fit into one batch."""
    updates, usual = config.updates, SpoolSettings()
    return SpoolSettings(
        updates.buffer_disk_bytes_max,
        min(usual.memory_entries, updates.buffer_entries_max // 2),
        min(usual.memory_bytes, updates.buffer_bytes_max // 2, 4 * config.limits.frame_bytes_max),
    )


def _feed_settings(config: Config) -> FeedSettings:
    updates, is_stopped = config.updates, config.cell.passive_mode == "stopped"
    return FeedSettings(
        refresh_updates_max=updates.refresh_updates_max,
        refresh_bytes_max=updates.refresh_bytes_max,
        refresh_lag_max=REFRESH_LAG_MAX,
        batch_bytes_max=config.limits.frame_bytes_max // 2,
        is_passive_kept_running=config.cell.passive_mode == "running",
        has_updates=mode_of(config.cell.mode, config.cell.f).has_passive_replicas,
        linger_ms=STOPPED_LINGER_MS if is_stopped else LINGER_MS,
        is_passive_stopped=is_stopped,
    )


def request_bytes_max(config: Config) -> int:
    """Return the size limit of an ordered request: the client's request plus the forwarding headers, if enabled."""
    return config.limits.request_bytes_max + (ADDED_BYTES_MAX if config.http.forwarded_headers else 0)


def lower_timestamp(payload: bytes, now_us: int, max_clock_skew_us: int) -> bytes:
    """Return the entry, with its timestamp set to the leader's clock if it is more than the allowed skew ahead.

    The service's time never goes back. Without this, one server whose clock is a year ahead would freeze it for a year.
    """
    entry = decode_entry(payload)
    if not isinstance(entry, (Request, Fragment)) or entry.timestamp_us <= now_us + max_clock_skew_us:
        return payload
    return encode_entry(msgspec.structs.replace(entry, timestamp_us=now_us))
