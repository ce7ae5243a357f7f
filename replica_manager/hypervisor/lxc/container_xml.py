"""From a domain's specification to libvirt's description of a container; pure.

A container has the image's root file system, its own users, processes, host name, mounts and interprocess
communication, and no network device but the loopback of a network namespace of its own.
The channel is no device: the container's first program finds a listening socket open, and the console file too.
Source: libvirt, "Domain XML format" and "LXC container driver"; design "Hypervisor".
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

from replica_manager.hypervisor.interface import DomainSpec

INIT: Final = "/usr/sbin/spare-init"
"""The image's first program."""
SHELL: Final = ("/bin/busybox", "sh", "-c")
CHANNEL_DESCRIPTOR: Final = 3
CONSOLE_DESCRIPTOR: Final = 4
"""libvirt gives passed descriptors these numbers, in their order."""
USER_COUNT: Final = 65536
"""Users and groups that a container knows."""
PERIOD_US: Final = 100_000
"""Within which a container has its processors' time: the kernel's own period."""
_NAMESPACE: Final = "urn:spare:domain"


@dataclass(frozen=True, slots=True)
class ContainerSettings:
    """What the host adds to a specification."""

    name: str
    """libvirt's name of the domain; unique in its connection."""
    uuid: str
    """New for every start, so that events of an earlier life can be told apart."""
    partition: str
    """The control group below which libvirt makes the container's own."""
    root: Path
    """Where the daemon sees the root file system."""
    first_user: int
    """The host's user that is root in the container; the next ones follow."""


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
    """Return the paths of a `kind` (`disk`, `channel`) that `container_xml` noted in a description."""
    root = ElementTree.fromstring(xml)  # noqa: S314 - libvirt's own
    noted = root.iterfind(f"./metadata/{{{_NAMESPACE}}}domain/{{{_NAMESPACE}}}{kind}")
    return [Path(element.attrib["path"]) for element in noted]


def _add_belongings(domain: ElementTree.Element, spec: DomainSpec) -> None:
    """Note what to delete with the domain: neither disk nor channel is a device of it."""
    noted = ElementTree.SubElement(ElementTree.SubElement(domain, "metadata"), f"{{{_NAMESPACE}}}domain")
    ElementTree.SubElement(noted, f"{{{_NAMESPACE}}}disk", path=str(spec.disk_path))
    ElementTree.SubElement(noted, f"{{{_NAMESPACE}}}channel", path=str(spec.channel_path))


def _add_processor_limit(domain: ElementTree.Element, spec: DomainSpec) -> None:
    """Bound the time of all processors: libvirt's containers run on all of them whatever `vcpu` says."""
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
    # libvirt insists on it ("Only PTY console types are supported"); nothing is written there.
    ElementTree.SubElement(devices, "console", type="pty")


def _leaf(parent: ElementTree.Element, tag: str, text: str, **attributes: str) -> None:
    ElementTree.SubElement(parent, tag, attributes).text = text
