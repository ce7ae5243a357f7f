"""Finds the host's cgroup hierarchies and selects those that containers use.

Source: cgroups(7); proc(5), `mountinfo`.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

_NEEDED: Final = ("cpu", "cpuacct", "memory", "devices", "freezer")
"""The required controllers. Without any one of them, libvirt cannot start a container or SPARE cannot suspend it."""
_USED: Final = frozenset((*_NEEDED, "cpuset", "blkio", "net_cls", "perf_event"))
"""The controllers in whose hierarchies libvirt expects the partition to exist."""


@dataclass(frozen=True, slots=True)
class Hierarchy:
    """One mounted cgroup hierarchy."""

    directory: Path
    controllers: frozenset[str]
    """Its cgroup v1 controllers. Empty for a named hierarchy and for cgroup v2."""
    is_unified: bool = False
    """Whether this is the cgroup v2 hierarchy."""


def read_hierarchies(mount_table: str) -> list[Hierarchy]:
    """Return the cgroup hierarchies in the content of a `mountinfo` file."""
    found = []
    for line in filter(None, mount_table.split("\n")):
        place, _, kind = line.partition(" - ")
        file_system, _, options = kind.split(" ", 2)
        if file_system in ("cgroup", "cgroup2"):
            words = frozenset(options.split(",")) if file_system == "cgroup" else frozenset[str]()
            directory = Path(place.split(" ")[4])
            found.append(Hierarchy(directory, words & (_USED | {"pids"}), file_system == "cgroup2"))
    return found


def used_hierarchies(hierarchies: Sequence[Hierarchy]) -> list[Hierarchy]:
    """Return the hierarchies that containers use: those of cgroup v1 that have controllers, or else cgroup v2."""
    of_v1 = [hierarchy for hierarchy in hierarchies if hierarchy.controllers]
    return of_v1 or [hierarchy for hierarchy in hierarchies if hierarchy.is_unified][:1]


def missing_controllers(hierarchies: Sequence[Hierarchy]) -> list[str]:
    """Return the controllers that containers need and that are not mounted.

    Of cgroup v2, only `cpu` and `memory` are needed: it has the functions of the others without a controller.
    """
    used = used_hierarchies(hierarchies)
    if used and used[0].is_unified:
        listing = used[0].directory / "cgroup.controllers"
        return [name for name in ("cpu", "memory") if listing.exists() and name not in listing.read_text().split()]
    mounted = frozenset[str]().union(*(hierarchy.controllers for hierarchy in hierarchies))
    return [name for name in _NEEDED if name not in mounted]


def unused_hierarchies(hierarchies: Sequence[Hierarchy]) -> list[Path]:
    """Return the hierarchies that must be hidden from libvirt.

    libvirt fails if cgroup v2 is mounted alongside v1 controllers: "Failure in libvirt_lxc startup: Unable to create
    directory /sys/fs/cgroup/unified: No such file or directory".
    """
    used = used_hierarchies(hierarchies)
    return [hierarchy.directory for hierarchy in hierarchies if hierarchy not in used]
