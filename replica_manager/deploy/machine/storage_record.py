"""Remembers where the servers of a one-machine cell keep their disks, because `storage` may be edited after a stop."""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import msgspec

from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.server.domains.disks import disks_in
from replica_manager.system.durable_files import replace_file

RECORD = ".spare-disk-places"


def record_storage(config: Config) -> None:
    """Store each server's directories. Those that move with the cell are relative to `state_dir`. Raises `OSError`."""
    state_dir = Path(config.cell.state_dir)

    def stored(directory: str) -> str:
        moves_along = any(map(Path(directory).is_relative_to, (state_dir, config.path.parent)))
        return os.path.relpath(directory, state_dir) if moves_along else directory

    if (places := {server.id: list(map(stored, server.storage)) for server in config.server}) != _recorded(config):
        replace_file(state_dir / RECORD, msgspec.json.encode(places))


def require_no_abandoned_disks(config: Config) -> None:
    """Refuse a restart if `storage` has changed, and the disks have not followed. Raises `ProcessError`."""
    recorded = _recorded(config)
    for server in config.server:
        former = {os.path.normpath(Path(config.cell.state_dir, one)) for one in recorded.get(server.id, ())}
        wanted = set(map(os.path.normpath, server.storage))
        if _disk_count(former - wanted, server.id) > _disk_count(wanted - former, server.id):
            dropped = ", ".join(sorted(former - wanted))
            raise ProcessError(
                f"the storage of server {server.id} has changed, but its disks are still in {dropped}",
                "undo the change, or put the disks into the new directories; if they have failed, unmount them",
            )


def _disk_count(directories: Iterable[str], server: int) -> int:
    return len(disks_in(map(Path, directories), server))


def _recorded(config: Config) -> dict[int, list[str]]:
    """Return nothing for a cell that an earlier release has started."""
    with suppress(OSError, ValueError, msgspec.DecodeError):
        return msgspec.json.decode(Path(config.cell.state_dir, RECORD).read_bytes(), type=dict[int, list[str]])
    return {}
