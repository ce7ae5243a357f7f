"""Refuses to start a server whose disks are based on an image that this release does not boot.

The server would otherwise take these disks for failed ones. As it is, the previous release can still start from them.
"""

from images.errors import ImageError, ImageTooOld
from replica_manager.config.schema import Config
from replica_manager.hypervisor.boot_image import image_of_disk, runs_command
from replica_manager.server.domains.disks import DomainStorage


def require_supported_disks(config: Config, server: int) -> None:
    """Raise `ImageTooOld` if a domain of `server` has such a disk. Other faults of a disk are left to its boot."""
    if runs_command(config):
        return
    for disk, _ in DomainStorage(config, server).disks():
        try:
            image_of_disk(config, server, disk)
        except ImageTooOld:
            raise
        except ImageError, OSError:
            continue
