"""Domains as containers of libvirt's LXC driver, at the host's speed.  Implements `DomainForm`.

They share the host's kernel: weaker isolation than a virtual machine's, which an operator has to choose.
"""

import contextlib
import os
import socket
from dataclasses import replace
from pathlib import Path
from typing import Final

from replica_manager.hypervisor.channel import check_channel_path
from replica_manager.hypervisor.domain_form import Belongings
from replica_manager.hypervisor.domain_process import ProcessUsage, written_bytes
from replica_manager.hypervisor.interface import DomainRefused, DomainSpec, DomainState, HypervisorError
from replica_manager.hypervisor.libvirt_driver import LibvirtConnection, Machine
from replica_manager.hypervisor.lxc.container_daemon import ROOTS, ContainerDaemon
from replica_manager.hypervisor.lxc.container_disk import (
    UNUSABLE_CHARACTERS,
    create_container_disk,
    delete_container_disk,
)
from replica_manager.hypervisor.lxc.container_xml import ContainerSettings, container_xml, noted_paths

MEMORY_MIB_MIN: Final = 8
"""With less not even the first program starts."""


class Containers:
    """An image's root file system, a listening socket, a console file; nothing else.  Implements `DomainForm`."""

    def __init__(self, daemon: ContainerDaemon) -> None:
        """Make containers by this daemon, which nobody else starts or stops."""
        self._daemon = daemon

    async def reach(self) -> None:
        """See `DomainForm.reach`."""
        await self._daemon.start()

    async def leave(self) -> None:
        """See `DomainForm.leave`."""
        await self._daemon.stop()

    def check(self, spec: DomainSpec) -> None:
        """See `DomainForm.check`."""
        check_channel_path(spec)
        if spec.disk_base is None or not spec.disk_base.is_dir():
            raise DomainRefused(f"The root file system {spec.disk_base} of domain {spec.domain_id} does not exist.")
        if spec.disk_base.stat().st_uid == 0:
            raise DomainRefused(
                f"The root file system {spec.disk_base} of domain {spec.domain_id} belongs to root of this host,"
                " who would be root of the container too."
            )
        for path in (spec.disk_base, spec.disk_path):
            if any(character in str(path) for character in UNUSABLE_CHARACTERS):
                raise DomainRefused(f"{path} of domain {spec.domain_id} has one of {UNUSABLE_CHARACTERS} in it.")
        if spec.memory_mib < MEMORY_MIB_MIN or spec.vcpu_count < 1:
            raise DomainRefused(
                f"Domain {spec.domain_id} needs at least {MEMORY_MIB_MIN} MiB and one processor,"
                f" not {spec.memory_mib} MiB and {spec.vcpu_count}."
            )

    def make_disk(self, spec: DomainSpec) -> None:
        """See `DomainForm.make_disk`."""
        assert spec.disk_base is not None, "`check` has looked"
        create_container_disk(spec.disk_base, spec.disk_path, reuse=spec.reuse_disk)

    async def describe(self, spec: DomainSpec, name: str, life_uuid: str) -> str:
        """See `DomainForm.describe`."""
        partition = self._daemon.partition.libvirt_path
        return container_xml(spec, ContainerSettings(name, life_uuid, partition, ROOTS / name, _first_user(spec)))

    def boot(self, connection: LibvirtConnection, spec: DomainSpec, name: str, xml: str) -> None:
        """See `DomainForm.boot`.

        The wrapper inherits a socket on which we listen: it can be connected before the wrapper runs, and the container
        sees no directory of this host.
        """
        self._daemon.mount(spec.disk_path, name)
        spec.channel_path.unlink(missing_ok=True)
        try:
            with socket.socket(socket.AF_UNIX) as listener, contextlib.ExitStack() as opened:
                listener.bind(str(spec.channel_path))
                listener.listen(1)
                console = os.open(spec.console_path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
                opened.callback(os.close, console)
                # Programs open /dev/stderr by its name, as a user of the container.
                os.fchown(console, _first_user(spec), -1)
                connection.create(name, xml, (listener.fileno(), console))
                self._daemon.partition.limit_processes(name)
        except OSError as error:
            raise HypervisorError(f"Domain {spec.domain_id} cannot be started: {error}.") from error

    def warnings(self, connection: LibvirtConnection, pid: int) -> list[str]:
        """See `DomainForm.warnings`."""
        return []

    def init_process(self, name: str) -> int | None:
        """See `DomainForm.init_process`."""
        return self._daemon.partition.first_program(name)

    def machines(self, connection: LibvirtConnection) -> list[Machine]:
        """See `DomainForm.machines`; who is frozen is libvirt's word only if it froze them."""
        frozen = self._daemon.partition.frozen()
        return [
            replace(one, state=DomainState.SUSPENDED) if one.name in frozen else one for one in connection.machines()
        ]

    def suspend(self, connection: LibvirtConnection, name: str) -> bool:
        """See `DomainForm.suspend`.

        Frozen and thawed by ourselves, not by libvirt: its daemon answers nobody for 0.2 s after the end of a
        container, which is just when the sleeper beside it has to wake up.  A new daemon also forgets who sleeps.
        """
        self._daemon.partition.freeze(name)
        return False

    def resume(self, connection: LibvirtConnection, name: str) -> bool:
        """See `DomainForm.resume`, and `suspend`."""
        self._daemon.partition.thaw(name)
        return False

    def end(self, connection: LibvirtConnection, name: str) -> None:
        """See `DomainForm.end`.

        Its processes first: libvirt, which does not know that they are frozen, gives up: "Some processes refused to
        die".
        """
        self._daemon.partition.kill(name)
        connection.destroy(name)

    def belongings(self, xml: str) -> Belongings:
        """See `DomainForm.belongings`."""
        return Belongings(noted_paths(xml, "disk"), noted_paths(xml, "channel"))

    def used(self, connection: LibvirtConnection, name: str) -> ProcessUsage:
        """See `DomainForm.used`: of all its processes, ended ones too.

        What they have had written is added up here: the kernel counts a control group's only where it slows them down.
        """
        usage = connection.usage(name)
        written = (written_bytes(pid) for pid in self._daemon.partition.processes(name))
        return ProcessUsage(usage.cpu_seconds, usage.memory_bytes, "", sum(count or 0 for count in written))

    def bury(self, name: str) -> None:
        """See `DomainForm.bury`."""
        # libvirt has ended its processes; if it could not, nobody else may have its disk.
        self._daemon.partition.kill(name)
        self._daemon.partition.clear(name)
        self._daemon.unmount(name)

    def delete_disk(self, disk: Path) -> None:
        """See `DomainForm.delete_disk`."""
        delete_container_disk(disk)


def _first_user(spec: DomainSpec) -> int:
    """Return the host's user that is root in the container: who owns its root file system."""
    assert spec.disk_base is not None, "`check` has looked"
    return spec.disk_base.stat().st_uid
