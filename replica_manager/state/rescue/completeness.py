"""Decides whether a dump from the disks is known to have every acknowledged write.

A client gets no reply before the request is in the servers' logs, and some domain has executed it. When that write
reaches the domain's disk depends on the store:

| Store | Is on the disk |
| --- | --- |
| Those of a wrapped service or a database | Before the vote, unless the host ignores the domain's syncs |
| The record store, as of an NFS site | In the cache of the domain's kernel before the vote, and on the disk later |
"""

import os
from pathlib import Path
from typing import NamedTuple

from agreement.errors import StorageError
from replica_manager.admin.fault_model import fault_model
from replica_manager.config.paths import CATCHING_UP_MARK, CellPaths
from replica_manager.config.schema import Config
from replica_manager.core.cell.effects import RequestAccepted
from replica_manager.server.storage.clean_stop import CLEAN, DOUBTFUL, UNSYNCED_DISKS, LogMarks
from replica_manager.state.moving import scratch_directory
from replica_manager.state.rescue.disks import local_servers, read_log


class Stop(NamedTuple):
    """What is known about the servers on this machine, and about how they have stopped."""

    is_clean: bool
    """All have stopped cleanly, and have served since any earlier crash."""
    has_machines: bool
    """The domains are virtual machines, whose caches end with them."""
    ignores_syncs: bool
    is_selective: bool
    is_tentative: bool


def reason_for_doubt(stop: Stop, *, flushes: bool, reaches_end_of_logs: bool) -> str:
    """Return why acknowledged writes may be only in the servers' logs; empty if the furthest disk has all. Pure.

    Args:
        flushes: the stores write each change to the disk before the vote.
        reaches_end_of_logs: that disk is past every request in the logs.
    """
    unclean = "a server is running or has not stopped cleanly"
    if stop.is_tentative:  # Even a clean stop can leave an answered write undecided.
        return "execution is tentative"
    if stop.is_selective and not stop.is_clean:  # Domains commit a write after its reply.
        return f"execution is selective and {unclean}"
    if stop.ignores_syncs:
        return "the disks were not synced"
    if flushes or reaches_end_of_logs:
        return ""
    if not stop.is_clean:
        return unclean
    return "the virtual machines may have stopped before they wrote to their disks" if stop.has_machines else ""


def doubt_of_disks(config: Config, cursor: int, parent: Path, *, flushes: bool) -> str:
    """Apply `reason_for_doubt` to a disk that has the writes before `cursor`. `parent` takes temporary files."""
    paths = CellPaths.of(config)
    directories = [paths.state("server", server) for server in local_servers(config)]
    is_behind = os.path.exists(paths.state_dir / CATCHING_UP_MARK)
    is_unsynced = any(os.path.exists(path / mark) for path in directories for mark in (UNSYNCED_DISKS, DOUBTFUL))
    stop = Stop(
        is_clean=all(os.path.exists(path / CLEAN) for path in directories) and not is_behind,
        has_machines=config.hypervisor.driver == "libvirt",
        ignores_syncs=is_unsynced and config.cell.durability == "none",
        is_selective=config.byzantine.execution == "selective",
        is_tentative=config.byzantine.tentative,
    )
    reason = reason_for_doubt(stop, flushes=flushes, reaches_end_of_logs=False)
    if reason and not flushes:
        return reason_for_doubt(stop, flushes=flushes, reaches_end_of_logs=is_past_the_logs(config, cursor, parent))
    return reason


def is_past_the_logs(config: Config, cursor: int, parent: Path) -> bool:
    """Return whether all servers have complete logs here, and none has a request from `cursor` on."""
    paths, servers = CellPaths.of(config), local_servers(config)
    if not fault_model(config.cell).has_cell_state or len(servers) < len(config.server):
        return False
    try:
        for server in servers:
            if not LogMarks(paths.state("server", server), config.cell.durability).is_log_whole:
                return False
            with scratch_directory(parent) as scratch:
                log = read_log(config, server, scratch)
            requests = [sequence for sequence, effect in log.effects if isinstance(effect, RequestAccepted)]
            if not log.cell.sequence or max(requests, default=log.first - 1) >= cursor:
                return False
    except StorageError, LookupError, OSError:
        return False
    return True
