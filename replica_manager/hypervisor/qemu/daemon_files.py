"""Passes a virtual machine's files to a system libvirtd, whose QEMU user cannot enter the server's directories.

Disks are passed as open descriptors, and the kernel and initrd as copies. libvirt chowns every file that it receives by
path to QEMU's user, and that must not happen to the files of an image, which all domains share.

Source: libvirt, "QEMU driver", section "POSIX users/groups"; "API reference", `virDomainFDAssociate`.
"""

import os
import shutil
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from replica_manager.hypervisor.interface import DomainSpec, HypervisorError
from replica_manager.hypervisor.libvirt_driver import DescriptorGroup, LibvirtConnection
from replica_manager.hypervisor.qemu.domain_xml import (
    BASE_GROUP,
    OVERLAY_GROUP,
    with_boot_files,
    with_descriptor_groups,
)

_COPIES_BELOW: Final = "/dev/shm"  # noqa: S108 - the copies go into a subdirectory with a random name
"""Every user can enter this directory, and it has space even when the disks are full."""
_PREFIX: Final = "spare-boot-"
_ABANDONED_AFTER_S: Final = 3600


def start_in_daemon(connection: LibvirtConnection, spec: DomainSpec, name: str, xml: str) -> None:
    """Start the virtual machine. When this returns, QEMU has read the copies and they have been deleted.

    Raises:
        HypervisorError: a file cannot be opened or copied, or libvirt refuses.
    """
    _delete_abandoned_copies()
    with ExitStack() as stack:
        try:
            directory = _directory_for_copies(spec, stack)
            xml = with_boot_files(
                xml, _copy(spec.kernel, directory / "kernel"), _copy(spec.initrd, directory / "initrd")
            )
            groups = _open_disks(spec, stack) if connection.takes_descriptors() else []
        except OSError as error:
            raise HypervisorError(f"The files of domain {name} cannot be passed to libvirtd: {error}.") from error
        if groups:
            connection.create_with_descriptors(name, with_descriptor_groups(xml), groups)
        else:
            connection.create(name, xml)


def _directory_for_copies(spec: DomainSpec, stack: ExitStack) -> Path:
    """Return a new directory whose path ends with the server's runtime directory.

    QEMU's arguments then contain the runtime directory, which is how `spare cell down` finds the virtual machines of a
    killed server.
    """
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=_PREFIX, dir=_COPIES_BELOW)))
    directory.chmod(0o711)
    for name in Path(os.path.abspath(spec.channel_path.parent)).parts[1:]:
        directory /= name
        directory.mkdir()
        directory.chmod(0o711)
    return directory


def _delete_abandoned_copies() -> None:
    """Delete old copies left by processes of this user that were killed while starting a domain."""
    for directory in Path(_COPIES_BELOW).glob(f"{_PREFIX}*"):
        with suppress(OSError):
            status = directory.lstat()
            if status.st_uid == os.geteuid() and time.time() - status.st_mtime > _ABANDONED_AFTER_S:
                shutil.rmtree(directory)


def _copy(source: Path | None, target: Path) -> Path | None:
    if source is None:
        return None
    shutil.copyfile(source, target)
    target.chmod(0o444)
    return target


def _open_disks(spec: DomainSpec, stack: ExitStack) -> list[DescriptorGroup]:
    def opened(path: Path, mode: int) -> int:
        descriptor = os.open(path, mode | os.O_CLOEXEC)
        stack.callback(os.close, descriptor)
        return descriptor

    if spec.disk_base is None:
        return []
    # QEMU opens a disk for reading first, and for writing when the guest's device is attached.
    overlay = [opened(spec.disk_path, os.O_RDONLY), opened(spec.disk_path, os.O_RDWR)]
    return [
        DescriptorGroup(OVERLAY_GROUP, overlay, is_writable=True),
        DescriptorGroup(BASE_GROUP, [opened(spec.disk_base, os.O_RDONLY)], is_writable=False),
    ]
