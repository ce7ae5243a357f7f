"""`--driver native`: chooses the driver that runs isolated domains at native speed on this host."""

import asyncio
from pathlib import Path

from benchmarks.harness.cell import KEY_VALUE, Driver, build_image
from benchmarks.harness.report import Report
from images.catalog import Catalog
from replica_manager.hypervisor.libvirt_selection import acceleration_chooser
from replica_manager.hypervisor.qemu.acceleration import AccelerationChoice


def native_driver(images: Path, report: Report) -> Driver:
    """Return `libvirt` if a test guest runs successfully with KVM, otherwise `lxc`. Servers use the same probe.

    Raises:
        ImageError: the image that provides the test guest's kernel cannot be built.
    """
    image = Catalog(images).resolve(build_image(KEY_VALUE.image, images, report))
    choice = asyncio.run(acceleration_chooser("auto", images).explain(image.kernel))
    driver = driver_for(choice)
    report(f"driver {driver}: {choice.reason}")
    return driver


def driver_for(choice: AccelerationChoice) -> Driver:
    """Return the driver that avoids emulation, given the result of the probe."""
    return "libvirt" if choice.acceleration == "kvm" else "lxc"
