"""A tiny guest: Debian's cloud kernel, an initial file system of 300 bytes, an empty disk."""

import functools
import subprocess
from pathlib import Path

from images.build import build
from images.catalog import Catalog
from images.overlay import PROJECT_ROOT
from replica_manager.hypervisor.interface import DomainSpec
from replica_manager.hypervisor.qemu.acceleration import busy_guest
from replica_manager.protocol.identifiers import DomainId

GUEST_MEMORY_MIB = 128


@functools.cache
def kernel() -> Path:
    """Return Debian's cloud kernel, from the key-value image."""
    return build("key-value", Catalog(PROJECT_ROOT / "var" / "images"), lambda progress: None).kernel


def guest_spec(directory: Path, generation: int, boot_kernel: Path) -> DomainSpec:
    """Return a domain that prints the mark on its console and then works forever, with small rests."""
    initrd, base = directory / "busy.cpio", directory / "base.qcow2"
    if not base.exists():
        initrd.write_bytes(busy_guest())
        subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", str(base), "16M"], check=True)
    return DomainSpec(
        domain_id=DomainId(f"s0.g{generation}"),
        image="tiny-0123abcd",
        channel_path=directory / f"g{generation}.sock",
        disk_path=directory / "storage" / f"g{generation}.qcow2",
        console_path=directory / "console" / f"g{generation}.log",
        memory_mib=GUEST_MEMORY_MIB,
        kernel=boot_kernel,
        initrd=initrd,
        disk_base=base,
    )
