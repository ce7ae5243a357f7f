"""Compares two configurations of a cell: which changes are impossible. Pure."""

import itertools
from collections.abc import Iterator
from typing import Any

from replica_manager.admin.fault_model import fault_model
from replica_manager.config.schema import Config

_AGREED = ("cell.mode", "cell.f", "cell.witnesses", "service.determinism", "service.clock_start_us")
"""All members must have the same values of these."""
_PLACES = ("cell.state_dir", "cell.runtime_dir", "hypervisor.image_dir", "hypervisor.driver")
"""After a change of these, a member would not find its log, its disks, or the images that the disks are based on."""
FIXED = (*_AGREED, "limits.client_table_entries_max", *_PLACES)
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
    if former.cell.has_tpms != wanted.cell.has_tpms:
        changeable -= {"cell.mode"}
    for key in FIXED:
        if value_of(former, key) != value_of(wanted, key) and key not in changeable:
            yield key, value_of(former, key), value_of(wanted, key)
    for before, after in itertools.product(former.server, wanted.server):
        if before.id == after.id and before.host == after.host and before.storage != after.storage:
            yield f"storage of server {after.id}", before.storage, after.storage
