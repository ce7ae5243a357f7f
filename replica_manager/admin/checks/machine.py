"""Checks what this machine has of the things that SPARE needs, without any configuration."""

import importlib.util
import os
import pwd
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from images.catalog import Catalog
from replica_manager.hypervisor.lxc.cgroup_hierarchies import missing_controllers, read_hierarchies
from replica_manager.hypervisor.qemu.acceleration import boot_probe, kvm_obstacle
from replica_manager.system.abilities import Ability, lacking
from replica_manager.system.directories import DATA_VARIABLE, data_directory
from replica_manager.system.mounts import mount_table
from replica_manager.system.release import EXTRAS, install_command

FREE_GIB_MIN = 5
"""Enough to build the image of the demo and to run its cell."""
COST_WITHOUT_SWAP = (
    "passive replicas keep all their memory, so the mode spare needs more memory than 2f+1 active replicas"
)
SWAP_SETTING = "set swap_mib in [resources], and `spare deploy` creates a swap file"
_PROGRAMS: Mapping[str, Mapping[str, str]] = {
    "image builds": {
        "mmdebstrap": "mmdebstrap",
        "genext2fs": "genext2fs",
        "tune2fs": "e2fsprogs",
        "qemu-img": "qemu-utils",
        "unshare": "util-linux",
        "setpriv": "util-linux",
    },
    "virtual machines": {"qemu-system-x86_64": "qemu-system-x86", "qemu-img": "qemu-utils"},
    "containers": {"libvirtd": "libvirt-daemon", "nsenter": "util-linux"},
    "network namespaces": {"ip": "iproute2", "nft": "nftables"},
}
"""The programs that each feature runs, with their Debian packages."""
_LIBVIRT_DRIVERS = {"virtual machines": "qemu", "containers": "lxc"}


class Check(NamedTuple):
    """The result of one check."""

    name: str
    problem: str = ""
    """What is missing; empty if the check passed."""
    remedy: str = ""
    is_optional: bool = False


def check_machine() -> Iterator[Check]:
    """Yield one check for each requirement."""
    yield _root()
    yield from (_packages(feature) for feature in _PROGRAMS)
    yield from (_qemu_user(), _kvm(), _control_groups(), check_swap(), _data_directory())
    yield from (_extra(extra) for extra in EXTRAS)


def check_swap(areas: Path = Path("/proc/swaps")) -> Check:
    """Check for swap space. A kernel that cannot swap lacks the file `areas`."""
    if areas.exists() and areas.read_bytes().splitlines()[1:]:
        return Check("swap space", is_optional=True)
    remedy = f"add a swap file; for a cell of hosts, {SWAP_SETTING}"
    return Check("swap space", f"there is none; {COST_WITHOUT_SWAP}", remedy, is_optional=True)


def _root() -> Check:
    if (obstacle := lacking(Ability.MOUNTS, Ability.NETWORKS)) is None:
        return Check("root")
    problem = f"{obstacle.problem}; image builds, containers and network namespaces need that"
    return Check("root", problem, obstacle.remedy)


def _packages(feature: str) -> Check:
    missing = {program: package for program, package in _PROGRAMS[feature].items() if not shutil.which(program)}
    driver = _LIBVIRT_DRIVERS.get(feature)
    if driver and not _has_libvirt_driver(driver):
        missing[f"libvirt's {driver} driver"] = f"libvirt-daemon-driver-{driver}"
    if not missing:
        return Check(feature)
    remedy = f"apt-get install {' '.join(sorted(set(missing.values())))}"
    if any(shutil.which(program, path="/usr/sbin:/sbin") for program in missing):
        remedy = f"add /usr/sbin to PATH; if something is still missing: {remedy}"
    return Check(feature, f"not found: {', '.join(missing)}", remedy)


def _has_libvirt_driver(driver: str) -> bool:
    file = f"libvirt/connection-driver/libvirt_driver_{driver}.so"
    return any(any(Path("/usr").glob(f"{directory}/{file}")) for directory in ("lib*", "lib/*"))


def _qemu_user() -> Check:
    if {"libvirt-qemu", "qemu"} & {account.pw_name for account in pwd.getpwall()}:
        return Check("QEMU user")
    remedy = "adduser --system --group --no-create-home --home /var/lib/libvirt libvirt-qemu"
    return Check("QEMU user", "libvirt's QEMU driver does not start without the user libvirt-qemu", remedy)


def _kvm() -> Check:
    """Ask what a server asks before it boots a domain. The probe guest needs the kernel of an image."""
    if not (obstacle := kvm_obstacle()):
        catalog = data_directory() / "images"
        if not (images := Catalog(catalog).list() if os.access(catalog, os.R_OK | os.X_OK) else ()):
            problem = "it is accessible, but without an image no guest can show that it works"
            return Check("/dev/kvm", problem, "build or deploy an image, and run this again", is_optional=True)
        if not (obstacle := boot_probe(images[0].kernel, "kvm")):
            return Check("/dev/kvm")
    remedy = "enable hardware virtualisation and join the group kvm, or use the driver lxc"
    return Check("/dev/kvm", f"{obstacle}, so virtual machines are emulated and slow", remedy, is_optional=True)


def _control_groups() -> Check:
    missing = missing_controllers(read_hierarchies(mount_table()))
    if not missing:
        return Check("control groups")
    problem = f"containers need these controllers: {', '.join(missing)}"
    return Check("control groups", problem, "mount them below /sys/fs/cgroup, or use virtual machines")


def _data_directory() -> Check:
    directory = data_directory().absolute()
    name, remedy = f"data directory {directory}", f"set {DATA_VARIABLE} to another directory"
    existing = next(path for path in (directory, *directory.parents) if os.path.exists(path))
    if not existing.is_dir() or not os.access(existing, os.W_OK):
        return Check(name, f"{existing} is not a writable directory", remedy)
    free_gib = shutil.disk_usage(existing).free / 2**30
    if free_gib < FREE_GIB_MIN:
        return Check(
            name, f"{free_gib:.1f} GiB are free; the demo needs {FREE_GIB_MIN}", f"free some space, or {remedy}"
        )
    return Check(name)


def _extra(extra: str) -> Check:
    missing = [module for module in EXTRAS[extra] if importlib.util.find_spec(module) is None]
    if not missing:
        return Check(f"extra {extra}", is_optional=True)
    return Check(f"extra {extra}", f"not installed: {', '.join(missing)}", install_command(extra), is_optional=True)
