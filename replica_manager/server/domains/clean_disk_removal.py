"""Deletes the clean disks of a server that is not running, where they would otherwise be left behind.

They hold users' data, but no write that the domains' disks lack. No error is raised: a disk may have failed.
"""

import contextlib

from replica_manager.config.schema import Config
from replica_manager.server.domains.clean_disk_files import CleanDiskFiles
from replica_manager.server.domains.disks import delete_disks, foreign_owner
from replica_manager.system.durable_files import sync_directory


def delete_clean_disks(config: Config, server: int) -> None:
    """Delete the disks, their notes and the updates that they lack. Blocks."""
    files = CleanDiskFiles(config, server)
    # The notes go first, so that no interruption leaves notes that name half a disk.
    if delete_disks([files.directory]):
        return
    with contextlib.suppress(OSError):
        sync_directory(files.directory.parent)
    for directory in files.storage:
        with contextlib.suppress(OSError):
            if not foreign_owner(config, directory, server):
                delete_disks(files.disks_in(directory))
