"""Domains as virtual machines of QEMU.  Implements `DomainForm`."""

from collections.abc import Awaitable, Callable
from pathlib import Path

from replica_manager.hypervisor.disk_overlay import create_overlay
from replica_manager.hypervisor.domain_form import Belongings
from replica_manager.hypervisor.domain_process import ProcessUsage
from replica_manager.hypervisor.domain_xml import (
    DiskCache,
    DomainType,
    MachineSettings,
    channel_paths,
    check_spec,
    disk_paths,
    domain_xml,
)
from replica_manager.hypervisor.hypervisor import DomainSpec
from replica_manager.hypervisor.libvirt_driver import LibvirtConnection, Machine


class VirtualMachines:
    """One disk, one console, one virtio-serial port; nothing else.  Implements `DomainForm`."""

    def __init__(
        self, choose_type: Callable[[Path], Awaitable[DomainType]], disk_cache: DiskCache = "writeback"
    ) -> None:
        """Make machines.

        Args:
            choose_type: Tells how a guest with this kernel is to be accelerated.
            disk_cache: What a guest's flush means.
        """
        self._choose_type = choose_type
        self._disk_cache: DiskCache = disk_cache

    async def reach(self) -> None:
        """See `DomainForm.reach`: the embedded driver begins with the connection, daemons are somebody else's."""

    async def leave(self) -> None:
        """See `DomainForm.leave`."""

    def check(self, spec: DomainSpec) -> None:
        """See `DomainForm.check`."""
        check_spec(spec)

    def make_disk(self, spec: DomainSpec) -> None:
        """See `DomainForm.make_disk`."""
        if spec.disk_base is not None:
            create_overlay(spec.disk_base, spec.disk_path, reuse=spec.reuse_disk)

    async def describe(self, spec: DomainSpec, name: str, life_uuid: str) -> str:
        """See `DomainForm.describe`; may take long, to try the host's acceleration."""
        assert spec.kernel is not None, "`check_spec` has looked"
        domain_type = await self._choose_type(spec.kernel)
        return domain_xml(spec, MachineSettings(name, life_uuid, domain_type, self._disk_cache))

    def boot(self, connection: LibvirtConnection, spec: DomainSpec, name: str, xml: str) -> None:
        """See `DomainForm.boot`."""
        connection.create(name, xml)

    def machines(self, connection: LibvirtConnection) -> list[Machine]:
        """See `DomainForm.machines`."""
        return connection.machines()

    def suspend(self, connection: LibvirtConnection, name: str) -> bool:
        """See `DomainForm.suspend`."""
        connection.suspend(name)
        return True

    def resume(self, connection: LibvirtConnection, name: str) -> bool:
        """See `DomainForm.resume`."""
        connection.resume(name)
        return True

    def end(self, connection: LibvirtConnection, name: str) -> None:
        """See `DomainForm.end`."""
        connection.destroy(name)

    def belongings(self, xml: str) -> Belongings:
        """See `DomainForm.belongings`."""
        return Belongings(disk_paths(xml), channel_paths(xml))

    def used(self, connection: LibvirtConnection, name: str) -> ProcessUsage:
        """See `DomainForm.used`: as libvirt on its host says."""
        usage = connection.usage(name)
        return ProcessUsage(usage.cpu_seconds, usage.memory_bytes, "")

    def bury(self, name: str) -> None:
        """See `DomainForm.bury`: libvirt takes everything apart itself."""

    def delete_disk(self, disk: Path) -> None:
        """See `DomainForm.delete_disk`."""
        disk.unlink(missing_ok=True)
