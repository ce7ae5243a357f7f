"""Compares two configurations of a cell: which keys a running member reloads, and which need its restart. Pure."""

from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from agreement.identifiers import MemberId
from replica_manager.config.schema import Config

RELOADED = frozenset(
    (
        *("alarm.command", "alarm.interval_ms", "alarm.limit_ms"),
        *("backup.directory", "backup.interval_s"),
        "cell.held_requests",
        *("recovery.interval_s", "recovery.updates", "recovery.resilient_every"),
        *("recovery.scrub_interval_s", "recovery.scrub_pause_ms", "recovery.host_interval_s"),
        *("recovery.clean_disk_bytes_min", "recovery.clean_disk_updates_max"),
        "standby.lag_alarm_s",
        *("timeouts.maintenance_ms", "timeouts.unanswered_ms", "timeouts.slow_request_ms"),
        *("updates.refresh_updates_max", "updates.refresh_bytes_max"),
    )
)
"""The keys that a running member applies. Members may differ in each of them, so they need not reload together."""
MEMBERSHIP_KEYS = frozenset(
    ("cell.mode", "cell.f", "cell.servers", "byzantine.weights", "byzantine.clients", "byzantine.pcrs")
)
"""With `pbft` and `rebft`, the signed membership holds these, and a reconfiguration changes them."""
WHOLE_CELL = ("cell.network", "cell.state_disk_mib")
"""`spare deploy` prepares the machine according to these, so they cannot change while a one-machine cell runs."""
_PROXY_ONLY = ("service.concurrent_writers", "service.readers_keep_turn")
_COMMANDS_ONLY = ("recovery.host_limit_s", "hypervisor.mixed_processors")
_UNREAD = ("service.image", *_COMMANDS_ONLY, *_PROXY_ONLY, "image", "second_image", "host", "ssh", "rack")
_UNREAD_SECTIONS = ("resources.", "backup.", "gateway.", "front.", "standby.")
_ARCHIVE = ("backup.repository", "backup.archive_interval_s", "backup.archive_bytes_max")
"""Servers decide at their start whether they keep updates for the archive."""


def is_read_by_members(key: str) -> bool:
    """Return whether a member uses `SECTION.KEY`, or a key without a prefix in its own section."""
    return key in RELOADED or key in _ARCHIVE or not (key in _UNREAD or key.startswith(_UNREAD_SECTIONS))


def restart_keys(running: Config, wanted: Config, member: MemberId) -> list[str]:
    """Return the changed keys that `member` reads only when it starts."""
    return [key for key in changed_keys(running, wanted, member) if key not in RELOADED]


def changed_keys(running: Config, wanted: Config, member: MemberId) -> list[str]:
    """Return all changed keys that `member` reads."""
    before, after = _values(running, member), _values(wanted, member)
    return sorted(key for key in before.keys() | after.keys() if before.get(key) != after.get(key))


def _values(config: Config, member: MemberId) -> Mapping[str, Any]:
    """Return the settings that `member` reads from the file, by key.

    The sections of other members are left out, because members learn each other's addresses while they run. So are
    images, which change only through a roll-out.
    """
    shared = msgspec.to_builtins(replace(config, server=[], witness=[]), enc_hook=str)
    values: dict[str, Any] = {}
    for section, content in shared.items():
        if isinstance(content, dict):
            values |= {f"{section}.{key}": content[key] for key in content}
        elif isinstance(content, bool):
            values[section] = content
    values["cell.max_protocol_version"] = values.pop("cell.speak_at_most")  # See `CellSection`.
    for own in config.server if member.is_server else config.witness:
        if own.id == member.number:
            values |= msgspec.structs.asdict(own)
    if not config.cell.witnesses and not config.cell.is_byzantine:
        # A server that still had the former name would fence the wrong machine.
        values["hosts to fence"] = [server.host for server in config.server]
    values["recovery.host_command"] = bool(config.recovery.host_command)  # Only the workstation runs it.
    agreed = MEMBERSHIP_KEYS if config.cell.is_byzantine else ()
    return {key: value for key, value in values.items() if is_read_by_members(key) and key not in agreed}
