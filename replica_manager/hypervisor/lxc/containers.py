"""The `DomainForm` for containers under libvirt's LXC driver.

Containers run at native speed but share the host's kernel. That isolates less than a virtual machine, so the operator
has to select this driver explicitly.
"""

import contextlib
import os
import socket
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

from replica_manager.hypervisor.channel import check_channel_path
from replica_manager.hypervisor.domain_form import Belongings, StartLost
from replica_manager.hypervisor.domain_process import ProcessUsage, written_bytes
from replica_manager.hypervisor.interface import DomainRefused, DomainSpec, DomainState, HypervisorError
from replica_manager.hypervisor.libvirt_driver import LibvirtConnection, Machine
from replica_manager.hypervisor.lxc.container_daemon import ROOTS, ContainerDaemon
from replica_manager.hypervisor.lxc.container_disk import (
    UNUSABLE_CHARACTERS,
    create_container_disk,
    delete_container_disk,
)

MEMORY_MIB_MIN: Final = 8
"""With less memory, not even the init process starts."""


class Containers:
    """Containers with only a root file system, a listening socket and a console file. Implements `DomainForm`."""

    def __init__(self, daemon: ContainerDaemon) -> None:
        """Run containers under `daemon`. Only this object may start or stop that daemon."""
        self._daemon = daemon

    async def reach(self) -> None:
        await self._daemon.start()

    async def leave(self) -> None:
        await self._daemon.stop()

    def check(self, spec: DomainSpec) -> None:
        check_channel_path(spec)
        if spec.disk_base is None or not spec.disk_base.is_dir():
            raise DomainRefused(f"The root file system {spec.disk_base} of domain {spec.domain_id} does not exist.")
        if spec.disk_base.stat().st_uid == 0:
            raise DomainRefused(
                f"The root file system {spec.disk_base} of domain {spec.domain_id} belongs to root of this host, "
                "so root in the container would be root on the host."
            )
        for path in (spec.disk_base, spec.disk_path):
            if any(character in str(path) for character in UNUSABLE_CHARACTERS):
                raise DomainRefused(
                    f"The path {path} of domain {spec.domain_id} contains a comma, colon, backslash or double quote, "
                    "which an overlay mount does not allow; use another directory."
                )
        if spec.memory_mib < MEMORY_MIB_MIN or spec.vcpu_count < 1:
            raise DomainRefused(
                f"Domain {spec.domain_id} needs at least {MEMORY_MIB_MIN} MiB and one processor,"
                f" not {spec.memory_mib} MiB and {spec.vcpu_count}."
            )

    def make_disk(self, spec: DomainSpec) -> None:
        assert spec.disk_base is not None, "`check` requires a root file system"
        create_container_disk(spec.disk_base, spec.disk_path, reuse=spec.reuse_disk)

    async def describe(self, spec: DomainSpec, name: str, life_uuid: str) -> str:
        partition = self._daemon.partition.libvirt_path
        return container_xml(spec, ContainerSettings(name, life_uuid, partition, ROOTS / name, _first_user(spec)))

    def boot(self, connection: LibvirtConnection, spec: DomainSpec, name: str, xml: str) -> None:
        """Start the container, and let its wrapper inherit a socket that is already listening.

        The server can therefore connect before the wrapper starts, and the container needs no directory of the host.
        """
        self._daemon.mount(spec.disk_path, name)
        spec.channel_path.unlink(missing_ok=True)
        try:
            with socket.socket(socket.AF_UNIX) as listener, contextlib.ExitStack() as opened:
                listener.bind(str(spec.channel_path))
                listener.listen(1)
                console = os.open(spec.console_path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
                opened.callback(os.close, console)
                # Programs reopen /dev/stderr by name, so a user of the container must own the file.
                os.fchown(console, _first_user(spec), -1)
                connection.create(name, xml, (listener.fileno(), console))
                self._daemon.partition.limit_processes(name)
        except OSError as error:
            raise HypervisorError(f"Domain {spec.domain_id} cannot be started: {error}.") from error
        # libvirtd reads from a container's controller before it has a handler for its messages. If the first message
        # arrives in between, the daemon may kill the container, and then still replies that the start has succeeded.
        # Source: libvirt 9.0, `virLXCMonitorNew`.
        if not self._daemon.partition.processes(name):
            raise StartLost(f"Domain {spec.domain_id} stopped during its start; see {spec.console_path}.")

    def warnings(self, connection: LibvirtConnection, pid: int) -> list[str]:
        return []

    def init_process(self, name: str) -> int | None:
        return self._daemon.partition.first_program(name)

    def machines(self, connection: LibvirtConnection) -> list[Machine]:
        """The frozen state comes from the cgroups, because libvirt does not know it."""
        frozen = self._daemon.partition.frozen()
        return [
            replace(machine, state=DomainState.SUSPENDED) if machine.name in frozen else machine
            for machine in connection.machines()
        ]

    def suspend(self, connection: LibvirtConnection, name: str) -> bool:
        """Write to the cgroup freezer directly instead of calling libvirt.

        The daemon is unresponsive for 0.2 s after a container exits, which is exactly when the passive replica on the
        same server must resume. A restarted daemon also forgets which containers are frozen.
        """
        self._daemon.partition.freeze(name)
        return False

    def resume(self, connection: LibvirtConnection, name: str) -> bool:
        """Bypass libvirt, as `suspend` does."""
        self._daemon.partition.thaw(name)
        return False

    def end(self, connection: LibvirtConnection, name: str) -> None:
        """Kill the processes first. If they are frozen, libvirt would fail with "Some processes refused to die"."""
        self._daemon.partition.kill(name)
        connection.destroy(name)

    def belongings(self, xml: str) -> Belongings:
        return Belongings(noted_paths(xml, "disk"), noted_paths(xml, "channel"))

    def used(self, connection: LibvirtConnection, name: str) -> ProcessUsage:
        """Return the usage of all processes of the container, including exited ones.

        Written bytes are summed per process, because the kernel counts them per cgroup only where it throttles I/O.
        """
        usage = connection.usage(name)
        written = (written_bytes(pid) for pid in self._daemon.partition.processes(name))
        return ProcessUsage(usage.cpu_seconds, usage.memory_bytes, "", sum(count or 0 for count in written))

    def bury(self, name: str) -> None:
        # libvirt should have killed the processes. Make sure, so that none of them can still write to the disk.
        self._daemon.partition.kill(name)
        self._daemon.partition.clear(name)
        self._daemon.unmount(name)

    def delete_disk(self, disk: Path) -> None:
        delete_container_disk(disk)


def _first_user(spec: DomainSpec) -> int:
    """Return the host user id that maps to root in the container: the owner of its root file system."""
    assert spec.disk_base is not None, "`check` requires a root file system"
    return spec.disk_base.stat().st_uid


# -- the libvirt XML of a container ----------------------------------------------------------------------------
# A container has the image's root file system and its own user, PID, UTS, mount, IPC and network namespaces. Its only
# network device is the loopback. The channel is not a device: the container's init process inherits a listening socket,
# along with the open console file.
#
# Source: libvirt, "Domain XML format" and "LXC container driver".

INIT: Final = "/usr/sbin/spare-init"
"""The image's init program."""
SHELL: Final = ("/bin/sh", "-c")
"""Not busybox: on Debian 13, the whole container would inherit its AppArmor profile, which libvirtd may not signal."""
CHANNEL_DESCRIPTOR: Final = 3
CONSOLE_DESCRIPTOR: Final = 4
"""libvirt numbers the passed descriptors from 3, in the order in which they are passed."""
USER_COUNT: Final = 65536
"""The number of user and group ids that are mapped into a container."""
PERIOD_US: Final = 100_000
"""The period over which a container's CPU quota applies. This is the kernel's default."""
_NAMESPACE: Final = "urn:spare:domain"


@dataclass(frozen=True, slots=True)
class ContainerSettings:
    """The host-specific settings that complete a domain's specification."""

    name: str
    """libvirt's name of the domain; unique in its connection."""
    uuid: str
    """New for each start, so that late events from an earlier run can be ignored."""
    partition: str
    """The cgroup below which libvirt creates the container's cgroup."""
    root: Path
    """The root file system's mount point in the daemon's namespace."""
    first_user: int
    """The host user id that maps to root in the container. The following ids map consecutively."""


def container_xml(spec: DomainSpec, settings: ContainerSettings) -> str:
    """Return libvirt's XML for `spec`."""
    ElementTree.register_namespace("spare", _NAMESPACE)
    domain = ElementTree.Element("domain", type="lxc")
    _leaf(domain, "name", settings.name)
    _leaf(domain, "uuid", settings.uuid)
    _add_belongings(domain, spec)
    _leaf(domain, "memory", str(spec.memory_mib), unit="MiB")
    _leaf(domain, "vcpu", str(spec.vcpu_count))
    _leaf(ElementTree.SubElement(domain, "resource"), "partition", settings.partition)
    _add_processor_limit(domain, spec)
    _add_boot(domain, spec)
    _add_users(domain, settings)
    ElementTree.SubElement(ElementTree.SubElement(domain, "features"), "privnet")
    for occasion in ("on_poweroff", "on_reboot", "on_crash"):
        _leaf(domain, occasion, "destroy")
    _add_devices(ElementTree.SubElement(domain, "devices"), settings)
    return ElementTree.tostring(domain, encoding="unicode")


def noted_paths(xml: str, kind: str) -> list[Path]:
    """Return the paths of one `kind` (`disk` or `channel`) that `container_xml` recorded in the XML metadata."""
    root = ElementTree.fromstring(xml)  # noqa: S314 - libvirt's own
    noted = root.iterfind(f"./metadata/{{{_NAMESPACE}}}domain/{{{_NAMESPACE}}}{kind}")
    return [Path(element.attrib["path"]) for element in noted]


def _add_belongings(domain: ElementTree.Element, spec: DomainSpec) -> None:
    """Record the disk and the channel as metadata, so that they can be deleted later. Neither is a libvirt device."""
    noted = ElementTree.SubElement(ElementTree.SubElement(domain, "metadata"), f"{{{_NAMESPACE}}}domain")
    ElementTree.SubElement(noted, f"{{{_NAMESPACE}}}disk", path=str(spec.disk_path))
    ElementTree.SubElement(noted, f"{{{_NAMESPACE}}}channel", path=str(spec.channel_path))


def _add_processor_limit(domain: ElementTree.Element, spec: DomainSpec) -> None:
    """Limit the total CPU time, because a libvirt container runs on all CPUs regardless of `vcpu`."""
    tuning = ElementTree.SubElement(domain, "cputune")
    _leaf(tuning, "period", str(PERIOD_US))
    _leaf(tuning, "quota", str(PERIOD_US * spec.vcpu_count))


def _add_boot(domain: ElementTree.Element, spec: DomainSpec) -> None:
    boot = ElementTree.SubElement(domain, "os")
    _leaf(boot, "type", "exe")
    program, *arguments = SHELL
    _leaf(boot, "init", program)
    console = CONSOLE_DESCRIPTOR
    for word in (*arguments, f"exec {INIT} < /dev/null >&{console} 2>&1 {console}>&-"):
        _leaf(boot, "initarg", word)
    environment = {
        "SPARE_IMAGE": spec.image,
        "SPARE_DOMAIN": spec.domain_id,
        **spec.wrapper_variables,
        "SPARE_LINK": f"fd:{CHANNEL_DESCRIPTOR}",
    }
    for name, value in environment.items():
        _leaf(boot, "initenv", value, name=name)


def _add_users(domain: ElementTree.Element, settings: ContainerSettings) -> None:
    mapping = ElementTree.SubElement(domain, "idmap")
    for kind in ("uid", "gid"):
        ElementTree.SubElement(mapping, kind, start="0", target=str(settings.first_user), count=str(USER_COUNT))


def _add_devices(devices: ElementTree.Element, settings: ContainerSettings) -> None:
    root = ElementTree.SubElement(devices, "filesystem", type="mount")
    ElementTree.SubElement(root, "source", dir=str(settings.root))
    ElementTree.SubElement(root, "target", dir="/")
    # libvirt requires this device ("Only PTY console types are supported"). Nothing is written to it.
    ElementTree.SubElement(devices, "console", type="pty")


def _leaf(parent: ElementTree.Element, tag: str, text: str, **attributes: str) -> None:
    ElementTree.SubElement(parent, tag, attributes).text = text
