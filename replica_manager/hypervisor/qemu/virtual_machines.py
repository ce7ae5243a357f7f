"""The `DomainForm` for QEMU virtual machines."""

import os
import shutil
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from replica_manager.hypervisor.domain_form import Belongings
from replica_manager.hypervisor.domain_process import ProcessUsage
from replica_manager.hypervisor.embedded_root import empty_directory
from replica_manager.hypervisor.interface import DomainRefused, DomainSpec, HypervisorError
from replica_manager.hypervisor.libvirt_driver import DescriptorGroup, LibvirtConnection, Machine
from replica_manager.hypervisor.qemu.confinement import (
    AUTO,
    Privileges,
    choose_account,
    confining_arguments,
    exposure,
    is_system_daemon,
    user_of,
)
from replica_manager.hypervisor.qemu.disk_overlay import create_overlay, require_self_contained
from replica_manager.hypervisor.qemu.domain_xml import (
    BASE_GROUP,
    OVERLAY_GROUP,
    DiskCache,
    DomainType,
    MachineSettings,
    channel_paths,
    check_spec,
    disk_paths,
    domain_xml,
    with_arguments,
    with_boot_files,
    with_descriptor_groups,
)
from replica_manager.hypervisor.qemu.saved_files import SavedFiles
from replica_manager.system.processor import CPU_INFO, vendor_in


class VirtualMachines:
    """Virtual machines with one disk, one console and one virtio-serial port. Implements `DomainForm`."""

    def __init__(
        self,
        choose_type: Callable[[Path], Awaitable[DomainType]],
        disk_cache: DiskCache = "writeback",
        qemu_user: str = AUTO,
    ) -> None:
        """Store the settings for all virtual machines.

        Args:
            choose_type: Returns the acceleration for a guest with the given kernel.
            disk_cache: The cache mode, which determines whether a guest's flush reaches the disk.
            qemu_user: The user that QEMU runs as with the embedded driver. A daemon uses its own setting.
        """
        self._choose_type = choose_type
        self._disk_cache: DiskCache = disk_cache
        self._vendor = vendor_in(CPU_INFO.read_text())
        self._qemu_user = qemu_user

    async def reach(self) -> None:
        """Do nothing: the embedded driver starts with the connection, and SPARE does not manage other daemons."""

    async def leave(self) -> None:
        """Do nothing: `reach` has started no daemon."""

    def check(self, spec: DomainSpec) -> None:
        check_spec(spec)

    def make_disk(self, spec: DomainSpec) -> None:
        if spec.disk_base is not None:
            create_overlay(spec.disk_base, spec.disk_path, reuse=spec.reuse_disk)

    async def describe(self, spec: DomainSpec, name: str, life_uuid: str) -> str:
        """This may be slow, because it can probe the host's acceleration."""
        assert spec.kernel is not None, "`check_spec` requires a kernel"
        domain_type = await self._choose_type(spec.kernel)
        return domain_xml(spec, MachineSettings(name, life_uuid, domain_type, self._disk_cache, vendor=self._vendor))

    def boot(self, connection: LibvirtConnection, spec: DomainSpec, name: str, xml: str) -> None:
        if spec.disk_base is not None:
            require_self_contained(spec.disk_path)
        if connection.embedded_root is not None:
            connection.create(name, self._confined(xml, connection.embedded_root, connection.qemu_version()))
        elif is_system_daemon(connection.uri):
            start_in_daemon(connection, spec, name, xml)
        else:
            connection.create(name, xml)

    def boot_with_descriptors(
        self, connection: LibvirtConnection, spec: DomainSpec, name: str, xml: str, saved: SavedFiles | None = None
    ) -> None:
        """Like `boot`, for a machine that will be saved, or that is restored from `saved`.

        QEMU reopens the disk on both occasions. By then it is confined, and cannot open a path.

        Raises:
            HypervisorError, OSError: a file is unreadable or damaged, or libvirt refuses.
        """
        require_self_contained(spec.disk_path)
        with ExitStack() as stack:
            if connection.embedded_root is not None:
                xml = self._confined(xml, connection.embedded_root, connection.qemu_version())
            elif is_system_daemon(connection.uri):
                xml = _with_copied_boot_files(xml, spec, stack)
            xml = with_descriptor_groups(xml)
            memory = None if saved is None else stack.enter_context(saved.memory_for(xml))
            connection.create_with_descriptors(name, xml, _open_disks(spec, stack), memory)

    def _confined(self, xml: str, embedded_root: Path, qemu_version: int) -> str:
        account, _ = choose_account(self._qemu_user, Privileges.own())
        return with_arguments(xml, confining_arguments(account, empty_directory(embedded_root), qemu_version))

    def warnings(self, connection: LibvirtConnection, pid: int) -> list[str]:
        """Check the user that the process really runs as, not the configured one."""
        uid = user_of(pid)
        if uid is None or uid not in (0, os.geteuid()):
            return []
        if connection.embedded_root is None:
            return [exposure(uid, f"see `user` in the qemu.conf of {connection.uri}")]
        try:
            _, cause = choose_account(self._qemu_user, Privileges.own())
        except DomainRefused:
            cause = ""
        return [exposure(uid, cause or "an earlier server process started it as that user")]

    def init_process(self, name: str) -> int | None:
        """Return None, because a virtual machine is one process."""
        return None

    def machines(self, connection: LibvirtConnection) -> list[Machine]:
        return connection.machines()

    def suspend(self, connection: LibvirtConnection, name: str) -> bool:
        connection.suspend(name)
        return True

    def resume(self, connection: LibvirtConnection, name: str) -> bool:
        connection.resume(name)
        return True

    def end(self, connection: LibvirtConnection, name: str) -> None:
        connection.destroy(name)

    def belongings(self, xml: str) -> Belongings:
        return Belongings(disk_paths(xml), channel_paths(xml))

    def used(self, connection: LibvirtConnection, name: str) -> ProcessUsage:
        """Return what libvirt on the domain's host reports."""
        usage = connection.usage(name)
        return ProcessUsage(usage.cpu_seconds, usage.memory_bytes, "")

    def bury(self, name: str) -> None:
        """Do nothing: libvirt releases a virtual machine's resources itself."""

    def delete_disk(self, disk: Path) -> None:
        disk.unlink(missing_ok=True)


# -- files for a system libvirtd -------------------------------------------------------------------------------
# Passes a virtual machine's files to a system libvirtd, whose QEMU user cannot enter the server's directories.
#
# Disks are passed as open descriptors, and the kernel and initrd as copies. libvirt chowns every file that it receives
# by path to QEMU's user, and that must not happen to the files of an image, which all domains share.
#
# Source: libvirt, "QEMU driver", section "POSIX users/groups"; "API reference", `virDomainFDAssociate`.

_COPIES_BELOW: Final = "/dev/shm"  # noqa: S108 - the copies go into a subdirectory with a random name
"""Every user can enter this directory, and it has space even when the disks are full."""
_PREFIX: Final = "spare-boot-"
_ABANDONED_AFTER_S: Final = 3600


def start_in_daemon(connection: LibvirtConnection, spec: DomainSpec, name: str, xml: str) -> None:
    """Start the virtual machine. When this returns, QEMU has read the copies and they have been deleted.

    Raises:
        HypervisorError: a file cannot be opened or copied, or libvirt refuses.
    """
    with ExitStack() as stack:
        try:
            xml = _with_copied_boot_files(xml, spec, stack)
            groups = _open_disks(spec, stack) if connection.takes_descriptors() else []
        except OSError as error:
            raise HypervisorError(f"The files of domain {name} cannot be passed to libvirtd: {error}.") from error
        if groups:
            connection.create_with_descriptors(name, with_descriptor_groups(xml), groups)
        else:
            connection.create(name, xml)


def _with_copied_boot_files(xml: str, spec: DomainSpec, stack: ExitStack) -> str:
    _delete_abandoned_copies()
    directory = _directory_for_copies(spec, stack)
    return with_boot_files(xml, _copy(spec.kernel, directory / "kernel"), _copy(spec.initrd, directory / "initrd"))


def _directory_for_copies(spec: DomainSpec, stack: ExitStack) -> Path:
    """Return a new directory whose path ends with the server's runtime directory.

    QEMU's arguments then contain the runtime directory, which is how a stop finds the virtual machines of a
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
