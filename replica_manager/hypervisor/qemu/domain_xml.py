"""Builds the libvirt XML of a QEMU virtual machine from a domain's specification.

A virtual machine has one disk, a serial console that writes to a file, a virtio-serial port to its server, and a random
number generator. To keep the attack surface small, it has no network card, memory balloon, USB or video.

Source: libvirt, "Domain XML format".
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal
from xml.etree import ElementTree

from replica_manager.hypervisor.channel import check_channel_path
from replica_manager.hypervisor.interface import DomainRefused, DomainSpec
from replica_manager.system.processor import ADDED_FEATURES, BASE_MODEL, HIDDEN_FEATURES

CHANNEL_NAME: Final = "org.spare.0"
"""The name under which the wrapper finds the virtio-serial port in the guest."""


KERNEL_CMDLINE_BYTES_MAX: Final = 2047
"""`COMMAND_LINE_SIZE` on x86 is 2048 including the terminating NUL. The kernel silently truncates a longer line."""

MEMORY_MIB_MIN: Final = 64
"""A kernel with its initramfs does not boot with less memory."""

_BASE_CMDLINE: Final = "console=ttyS0 quiet panic=1 random.trust_cpu=on net.ifnames=0"
"""With `panic=1`, a guest reboots 1 s after a kernel panic. That stops the virtual machine, so the server notices."""

OVERLAY_GROUP: Final = "overlay"
BASE_GROUP: Final = "base"
"""The names under which libvirt receives the descriptors of a domain's overlay and of its base disk."""

_QEMU_NAMESPACE: Final = "{http://libvirt.org/schemas/domain/qemu/1.0}"

DomainType = Literal["kvm", "qemu", "test"]
"""libvirt's domain type: `kvm` for hardware virtualisation, `qemu` for TCG emulation, `test` for its test driver."""

DiskCache = Literal["none", "writeback", "unsafe"]


@dataclass(frozen=True, slots=True)
class MachineSettings:
    """The host-specific settings that complete a domain's specification."""

    name: str
    """libvirt's name of the domain; unique in its connection."""
    uuid: str
    """New for each start, so that late events from an earlier run can be ignored."""
    domain_type: DomainType
    disk_cache: DiskCache = "writeback"
    emulator: str = ""
    """The QEMU executable. If empty, libvirt uses the distribution's default."""
    vendor: str = ""
    """Of the host's processor, which KVM shows. If empty, emulation shows that of `BASE_MODEL`."""


def disk_cache_of(durability: Literal["sync", "async", "none"]) -> DiskCache:
    """Return the disk cache mode that provides the configured durability.

    `writeback` passes a guest's flushes on to the host's disk. `unsafe` ignores them.
    """
    return "unsafe" if durability == "none" else "writeback"


def check_spec(spec: DomainSpec) -> None:
    """Check that a virtual machine can be created from `spec`.

    Raises:
        DomainRefused: it cannot. The message names the offending value and its limit.
    """
    check_channel_path(spec)
    if spec.kernel is None:
        raise DomainRefused(f"Domain {spec.domain_id} has no kernel; a virtual machine needs one.")
    for role, path in (("kernel", spec.kernel), ("initrd", spec.initrd), ("disk", spec.disk_base)):
        if path is not None and not path.is_file():
            raise DomainRefused(f"The {role} {path} of domain {spec.domain_id} does not exist.")
    if spec.memory_mib < MEMORY_MIB_MIN or spec.vcpu_count < 1:
        raise DomainRefused(
            f"Domain {spec.domain_id} needs at least {MEMORY_MIB_MIN} MiB and one processor,"
            f" not {spec.memory_mib} MiB and {spec.vcpu_count}."
        )
    length = len(kernel_cmdline(spec).encode())
    if length > KERNEL_CMDLINE_BYTES_MAX:
        raise DomainRefused(
            f"The kernel command line of domain {spec.domain_id} has {length} bytes, but the kernel accepts at "
            f"most {KERNEL_CMDLINE_BYTES_MAX}."
        )


def kernel_cmdline(spec: DomainSpec) -> str:
    """Return the kernel command line: the base options, the image and domain names, and the image's own options."""
    # The kernel puts an unknown name without a dot into init's environment.
    variables = [f"{name}={value}" for name, value in spec.wrapper_variables.items()]
    parts = [_BASE_CMDLINE, f"spare.image={spec.image}", f"spare.domain={spec.domain_id}", *variables, spec.cmdline]
    return " ".join(part for part in parts if part)


def domain_xml(spec: DomainSpec, settings: MachineSettings) -> str:
    """Return the libvirt XML for `spec`, which must have passed `check_spec`."""
    domain = ElementTree.Element("domain", type=settings.domain_type)
    _leaf(domain, "name", settings.name)
    _leaf(domain, "uuid", settings.uuid)
    _leaf(domain, "memory", str(spec.memory_mib), unit="MiB")
    # The host must not merge equal pages (KSM): one wrong bit in such a page would be a fault of several replicas.
    ElementTree.SubElement(ElementTree.SubElement(domain, "memoryBacking"), "nosharepages")
    _leaf(domain, "vcpu", str(spec.vcpu_count))
    _add_boot(domain, spec)
    _add_processor(domain, spec, settings)
    for occasion in ("on_poweroff", "on_reboot", "on_crash"):
        _leaf(domain, occasion, "destroy")
    _add_devices(ElementTree.SubElement(domain, "devices"), spec, settings)
    return ElementTree.tostring(domain, encoding="unicode")


def with_arguments(xml: str, arguments: Iterable[str]) -> str:
    """Add QEMU command-line arguments to XML from `domain_xml`."""
    domain = ElementTree.fromstring(xml)  # noqa: S314 - generated by this module
    line = ElementTree.SubElement(domain, f"{_QEMU_NAMESPACE}commandline")
    for argument in arguments:
        ElementTree.SubElement(line, f"{_QEMU_NAMESPACE}arg", value=argument)
    return ElementTree.tostring(domain, encoding="unicode")


def with_boot_files(xml: str, kernel: Path | None, initrd: Path | None) -> str:
    """Replace the kernel and initrd paths in XML from `domain_xml`."""
    domain = ElementTree.fromstring(xml)  # noqa: S314 - generated by this module
    for tag, path in (("kernel", kernel), ("initrd", initrd)):
        for element in domain.iterfind(f"./os/{tag}"):
            element.text = str(path)
    return ElementTree.tostring(domain, encoding="unicode")


def with_descriptor_groups(xml: str) -> str:
    """Change XML from `domain_xml` so that its disks are opened through `OVERLAY_GROUP` and `BASE_GROUP`."""
    domain = ElementTree.fromstring(xml)  # noqa: S314 - generated by this module
    for place, group in (("source", OVERLAY_GROUP), ("backingStore/source", BASE_GROUP)):
        for source in domain.iterfind(f"./devices/disk/{place}"):
            source.set("fdgroup", group)
    return ElementTree.tostring(domain, encoding="unicode")


def with_identity(xml: str, uuid: str, domain_id: str) -> str:
    """Replace the UUID, and the domain id on the kernel command line, in XML from `domain_xml`."""
    domain = ElementTree.fromstring(xml)  # noqa: S314 - generated by this module
    for element in domain.iterfind("./uuid"):
        element.text = uuid
    for element in domain.iterfind("./os/cmdline"):
        element.text = re.sub(r"(?<= spare\.domain=)\S+", domain_id, element.text or "")
    return ElementTree.tostring(domain, encoding="unicode")


def without_identity(xml: str) -> str:
    """Return what XML from `domain_xml` has in common with that of other domains with the same image and settings."""
    domain = ElementTree.fromstring(with_identity(xml, "", ""))  # noqa: S314 - generated by this module
    for element in (*domain.iterfind("./name"), *domain.iterfind("./devices/*/source")):
        element.clear()
    return ElementTree.tostring(domain, encoding="unicode")


def disk_paths(xml: str) -> list[Path]:
    """Return the disk files in a domain's XML, so that they can be deleted with the domain."""
    sources = ElementTree.fromstring(xml).iterfind("./devices/disk[@type='file']/source")  # noqa: S314 - libvirt's own
    return [Path(source.attrib["file"]) for source in sources if "file" in source.attrib]


def channel_paths(xml: str) -> list[Path]:
    """Return the channel sockets in a domain's XML."""
    sources = ElementTree.fromstring(xml).iterfind("./devices/channel/source")  # noqa: S314 - libvirt's own
    return [Path(source.attrib["path"]) for source in sources if "path" in source.attrib]


def _add_boot(domain: ElementTree.Element, spec: DomainSpec) -> None:
    boot = ElementTree.SubElement(domain, "os")
    _leaf(boot, "type", "hvm", arch="x86_64", machine="q35")
    _leaf(boot, "kernel", str(spec.kernel))
    if spec.initrd is not None:
        _leaf(boot, "initrd", str(spec.initrd))
    _leaf(boot, "cmdline", kernel_cmdline(spec))


def _add_processor(domain: ElementTree.Element, spec: DomainSpec, settings: MachineSettings) -> None:
    ElementTree.SubElement(ElementTree.SubElement(domain, "features"), "acpi")
    if settings.domain_type == "kvm" and not spec.has_common_processor:
        processor = ElementTree.SubElement(domain, "cpu", mode="host-passthrough", check="none")
    else:
        processor = ElementTree.SubElement(domain, "cpu", mode="custom", match="exact", check="none")
        shows_vendor = settings.vendor and settings.domain_type == "qemu" and spec.has_common_processor
        vendor = {"vendor_id": settings.vendor} if shows_vendor else {}
        _leaf(processor, "model", BASE_MODEL, fallback="forbid", **vendor)
    for name in ADDED_FEATURES if spec.has_common_processor else ():
        ElementTree.SubElement(processor, "feature", policy="require", name=name)
    for name in HIDDEN_FEATURES:
        ElementTree.SubElement(processor, "feature", policy="disable", name=name)
    ElementTree.SubElement(domain, "clock", offset="utc")


def _add_devices(devices: ElementTree.Element, spec: DomainSpec, settings: MachineSettings) -> None:
    if settings.emulator:
        _leaf(devices, "emulator", settings.emulator)
    if spec.disk_base is not None:
        _add_disk(devices, spec.disk_path, spec.disk_base, settings.disk_cache, spec.is_updater)
    ElementTree.SubElement(devices, "controller", type="usb", model="none")
    # Append mode lets the host truncate a flooded file. Otherwise QEMU would keep writing at its old offset.
    console = ElementTree.SubElement(devices, "serial", type="file")
    ElementTree.SubElement(console, "source", path=str(spec.console_path), append="on")
    ElementTree.SubElement(console, "target", type="isa-serial", port="0")
    channel = ElementTree.SubElement(devices, "channel", type="unix")
    ElementTree.SubElement(channel, "source", mode="bind", path=str(spec.channel_path))
    ElementTree.SubElement(channel, "target", type="virtio", name=CHANNEL_NAME)
    randomness = ElementTree.SubElement(devices, "rng", model="virtio")
    _leaf(randomness, "backend", "/dev/urandom", model="random")
    ElementTree.SubElement(devices, "memballoon", model="none")


def _add_disk(devices: ElementTree.Element, overlay: Path, base: Path, cache: DiskCache, shrinks: bool) -> None:
    disk = ElementTree.SubElement(devices, "disk", type="file", device="disk")
    discarding = {"discard": "unmap"} if shrinks else {}
    ElementTree.SubElement(disk, "driver", discarding, name="qemu", type="qcow2", cache=cache)
    ElementTree.SubElement(disk, "source", file=str(overlay))
    # Name the backing file explicitly. The overlay's header cannot be trusted, because the last QEMU could write to it.
    backing = ElementTree.SubElement(disk, "backingStore", type="file")
    ElementTree.SubElement(backing, "format", type="qcow2")
    shared = ElementTree.SubElement(backing, "source", file=str(base))
    ElementTree.SubElement(shared, "seclabel", model="dac", relabel="no")  # or libvirt would chown the shared base disk
    ElementTree.SubElement(backing, "backingStore")
    ElementTree.SubElement(disk, "target", dev="vda", bus="virtio")


def _leaf(parent: ElementTree.Element, tag: str, text: str, **attributes: str) -> None:
    ElementTree.SubElement(parent, tag, attributes).text = text
