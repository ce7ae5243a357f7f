"""Compares two configurations of a cell: which changes are impossible, and which need a restart. Pure."""

from collections.abc import Iterator, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from agreement.identifiers import MemberId
from replica_manager.admin.fault_model import fault_model
from replica_manager.config.schema import Config
from replica_manager.hosts.cell_file import sections

_AGREED = ("cell.mode", "cell.f", "cell.witnesses", "service.determinism", "service.clock_start_us")
_PLACES = ("cell.state_dir", "cell.runtime_dir", "hypervisor.image_dir", "hypervisor.driver")
"""After a change of these, a member would not find its log, its disks, or the images that the disks are based on."""
FIXED = (*_AGREED, "limits.client_table_entries_max", *_PLACES)
_UNREAD = ("service.image", "image", "host", "ssh", "rack")
_UNREAD_SECTIONS = ("resources.", "backup.", "gateway.", "front.")
ALL_AT_ONCE = "limits.state_part_bytes_max"
"""It affects digests, so servers with different values must never run together."""


def value_of(config: Config, key: str) -> Any:
    """Return the value of `SECTION.KEY`."""
    section, _, name = key.partition(".")
    return getattr(getattr(config, section), name)


def is_fencing(config: Config) -> bool:
    """Return whether servers fence a silent server."""
    return not config.cell.witnesses and not fault_model(config.cell).liars_max


def fixed_changes(former: Config, wanted: Config) -> Iterator[tuple[str, Any, Any]]:
    """Yield the key, the former value and the wanted value of each setting that differs but cannot change."""
    changeable = fault_model(former.cell).membership_keys & fault_model(wanted.cell).membership_keys
    for key in FIXED:
        if value_of(former, key) != value_of(wanted, key) and key not in changeable:
            yield key, value_of(former, key), value_of(wanted, key)
    for before, after in ((one, other) for one in former.server for other in wanted.server if one.id == other.id):
        if before.host == after.host and before.storage != after.storage:
            yield f"storage of server {after.id}", before.storage, after.storage


def restart_keys(running: Config, wanted: Config, member: MemberId) -> list[str]:
    """Return the changed keys that `member` reads only when it starts."""
    before, after = _read_at_start(running, member), _read_at_start(wanted, member)
    return sorted(key for key in before.keys() | after.keys() if before.get(key) != after.get(key))


def _read_at_start(config: Config, member: MemberId) -> Mapping[str, Any]:
    """Members learn each other's addresses while they run, and images change only through a roll-out."""
    shared = msgspec.to_builtins(replace(config, server=[], witness=[]), enc_hook=str)
    values: dict[str, Any] = {}
    for section, content in shared.items():
        values |= {f"{section}.{key}": content[key] for key in content} if isinstance(content, dict) else {}
        values |= {section: content} if isinstance(content, bool) else {}
    if own := sections(config).get(member):
        values |= msgspec.structs.asdict(own)
    if is_fencing(config):
        # A server that still had the former name would fence the wrong machine.
        values["hosts to fence"] = [server.host for server in config.server]
    unread = {*_UNREAD, *fault_model(config.cell).membership_keys}
    return {key: value for key, value in values.items() if key not in unread and not key.startswith(_UNREAD_SECTIONS)}
