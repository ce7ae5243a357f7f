"""`--driver native`: isolated domains at the speed of this host, by whatever means it has."""

import asyncio
from pathlib import Path

from benchmarks.harness.cell import KEY_VALUE, Driver
from benchmarks.harness.image_building import build_image
from benchmarks.harness.report import Report
from images.catalog import Catalog
from replica_manager.hypervisor.libvirt_selection import acceleration_chooser
from replica_manager.hypervisor.qemu.acceleration import AccelerationChoice


def native_driver(images: Path, report: Report) -> Driver:
    """Return virtual machines if a guest has run to its end with KVM, else containers; the servers' own probe decides.

    Raises:
        ImageError: the image whose kernel is tried cannot be built.
    """
    image = Catalog(images).resolve(build_image(KEY_VALUE.image, images, report))
    choice = asyncio.run(acceleration_chooser("auto", images).explain(image.kernel))
    driver = driver_after(choice)
    report(f"driver {driver}: {choice.reason}")
    return driver


def driver_after(choice: AccelerationChoice) -> Driver:
    """Return the driver that emulates nothing.  Pure."""
    return "libvirt" if choice.acceleration == "kvm" else "lxc"
