"""Builds the libvirt XML of a container from a domain's specification.

A container has the image's root file system and its own user, PID, UTS, mount, IPC and network namespaces. Its only
network device is the loopback. The channel is not a device: the container's init process inherits a listening socket,
along with the open console file.

Source: libvirt, "Domain XML format" and "LXC container driver".
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

from replica_manager.hypervisor.interface import DomainSpec

INIT: Final = "/usr/sbin/spare-init"
"""The image's init program."""
SHELL: Final = ("/bin/busybox", "sh", "-c")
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
        "SPARE_LANES": str(spec.lanes),
        "SPARE_LINK": f"fd:{CHANNEL_DESCRIPTOR}",
    }
    for name, value in environment.items():
        _leaf(boot, "initenv", value, name=name)


def _add_users(domain: ElementTree.Element, settings: ContainerSettings) -> None:
    mapping = ElementTree.SubElement(domain, "idmap")
    for kind in ("uid", "gid"):
        ElementTree.SubElement(
            mapping, kind, start="0", target=str(settings.first_user), count=str(USER_COUNT)
        )  # fmt: skip


def _add_devices(devices: ElementTree.Element, settings: ContainerSettings) -> None:
    root = ElementTree.SubElement(devices, "filesystem", type="mount")
    ElementTree.SubElement(root, "source", dir=str(settings.root))
    ElementTree.SubElement(root, "target", dir="/")
    # libvirt requires this device ("Only PTY console types are supported"). Nothing is written to it.
    ElementTree.SubElement(devices, "console", type="pty")


def _leaf(parent: ElementTree.Element, tag: str, text: str, **attributes: str) -> None:
    ElementTree.SubElement(parent, tag, attributes).text = text
