"""Which control groups a host has, and which of them containers are put into.

Source: cgroups(7); proc(5), `mountinfo`.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

MOUNT_TABLE: Final = Path("/proc/self/mountinfo")
_NEEDED: Final = ("cpu", "cpuacct", "memory", "devices", "freezer")
"""Without one of these libvirt starts no container, or we cannot suspend it."""
_USED: Final = frozenset((*_NEEDED, "cpuset", "blkio", "net_cls", "perf_event"))
"""Every hierarchy in which libvirt expects the partition."""


@dataclass(frozen=True, slots=True)
class Hierarchy:
    """One mounted hierarchy."""

    directory: Path
    controllers: frozenset[str]
    """Those of the first version; empty: a named hierarchy, or the second version."""
    is_unified: bool = False
    """The second version."""


def read_hierarchies(mount_table: str) -> list[Hierarchy]:
    """Return the hierarchies that a process's table of mounts shows.  Source: proc(5), `mountinfo`."""
    found = []
    for line in mount_table.splitlines():
        place, _, kind = line.partition(" - ")
        file_system, _, options = kind.split(" ", 2)
        if file_system in ("cgroup", "cgroup2"):
            words = frozenset(options.split(",")) if file_system == "cgroup" else frozenset[str]()
            directory = Path(place.split(" ")[4])
            found.append(Hierarchy(directory, words & (_USED | {"pids"}), file_system == "cgroup2"))
    return found


def used_hierarchies(hierarchies: Sequence[Hierarchy]) -> list[Hierarchy]:
    """Return those that containers are put into: of the first version, or where it has no controllers the second."""
    first = [hierarchy for hierarchy in hierarchies if hierarchy.controllers]
    return first or [hierarchy for hierarchy in hierarchies if hierarchy.is_unified][:1]


def missing_controllers(hierarchies: Sequence[Hierarchy]) -> list[str]:
    """Return the controllers that containers need and that are not there.

    The second version freezes without a controller; what else it has, libvirt finds out.
    """
    used = used_hierarchies(hierarchies)
    if any(hierarchy.is_unified for hierarchy in used):
        return []
    there = frozenset[str]().union(*(hierarchy.controllers for hierarchy in hierarchies))
    return [name for name in _NEEDED if name not in there]


def unused_hierarchies(hierarchies: Sequence[Hierarchy]) -> list[Path]:
    """Return the hierarchies that libvirt must not see.

    Beside controllers of the first version it fails on a mounted second one: "Failure in libvirt_lxc startup: Unable to
    create directory /sys/fs/cgroup/unified: No such file or directory".
    """
    used = used_hierarchies(hierarchies)
    return [hierarchy.directory for hierarchy in hierarchies if hierarchy not in used]
