"""Says what a storage directory without reflinks costs a cell that may get clean disks."""

from collections.abc import Sequence
from pathlib import Path

from replica_manager.admin.checks.preflight import is_here
from replica_manager.config.schema import Config
from replica_manager.system.mounts import lacks_reflinks


def reflink_notes(config: Config, places: Sequence[str]) -> list[str]:
    """Return the note about `places`, which have no reflinks; nothing if that costs this cell nothing."""
    if not places or not config.recovery.clean_disk_bytes_min or config.cell.mode != "spare":
        return []
    cost = "if the state is large, each fresh domain needs a copy of a whole clean disk, which takes time and space"
    return [f"no reflinks in {', '.join(dict.fromkeys(places))}: {cost}; to avoid that, put `storage` on XFS"]


def local_reflink_notes(config: Config) -> list[str]:
    """Like `reflink_notes`, for the storage directories on this machine."""
    own = [directory for server in config.server if is_here(config, server.host) for directory in server.storage]
    lacking = [directory for directory in own if lacks_reflinks(Path(directory))]
    is_one_place = lacking == own and all(Path(one).is_relative_to(config.cell.state_dir) for one in own)
    return reflink_notes(config, [config.cell.state_dir] if own and is_one_place else lacking)
