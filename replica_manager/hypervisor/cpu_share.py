"""Gives a domain's process a share of a busy CPU: by its own control group if it has one, else by nice levels.

A nice level counts only within a group of the cpu controller, and systemd-machined puts every QEMU into its own.
Source: sched(7), "The nice value and group scheduling"; cgroups(7); libvirt, "Control Groups Resource Management".
"""

import functools
import os
import re
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from replica_manager.hypervisor.domain_process import niceness_of, set_niceness
from replica_manager.hypervisor.lxc.cgroup_hierarchies import MOUNT_TABLE, Hierarchy, read_hierarchies

NO_EFFECT: Final = "cpu_weight_background has no effect"
PRIORITY_IS_FINAL: Final = f"{NO_EFFECT}: this process may not raise a domain's priority again (CAP_SYS_NICE)"

_MACHINE_GROUP: Final = re.compile(r".*?/(?:machine-qemu[^/]*\.scope|[^/]*\.libvirt-qemu)(?=/|$)")
"""The group of one machine, with systemd-machined and without; libvirt may make more groups below it."""
_NORMAL: Final = {"cpu.shares": 1024, "cpu.weight": 100}


def set_cpu_share(pid: int, weight: float) -> str:
    """Give process `pid` `weight` of a normal share; return why this host does not allow that, or an empty string.

    Raises:
        OSError: the process is gone.
    """
    file = weight_file(Path(f"/proc/{pid}/cgroup").read_text(), read_hierarchies(MOUNT_TABLE.read_text()))
    if file is not None:
        try:
            file.write_text(str(max(2, round(_NORMAL[file.name] * weight))))
        except OSError as error:
            return f"{NO_EFFECT}: {file.name} of a machine's control group cannot be written ({error.strerror})"
        return ""
    if not can_raise_priority():
        # A domain that had booted in the background would serve with the low priority for the rest of its life.
        return PRIORITY_IS_FINAL
    set_niceness(pid, niceness_of(weight))
    return ""


def weight_file(groups: str, hierarchies: Sequence[Hierarchy]) -> Path | None:
    """Return the file that holds a machine's share; `None`: the cpu controller has no group for it alone.

    Args:
        groups: `/proc/PID/cgroup` of its process.
        hierarchies: those that are mounted.
    """
    for line in groups.splitlines():
        _, controllers, group = line.split(":", 2)
        own = _MACHINE_GROUP.match(group)
        if own is None:
            continue
        for hierarchy in hierarchies:
            is_unified = hierarchy.is_unified and not controllers
            if is_unified or ("cpu" in hierarchy.controllers and "cpu" in controllers.split(",")):
                file = hierarchy.directory / own[0].lstrip("/") / ("cpu.weight" if is_unified else "cpu.shares")
                if file.exists():
                    return file
    return None


@functools.cache
def can_raise_priority() -> bool:
    """Return whether this process may take back a nice level that it has given."""
    # Tried, since capabilities, limits and user namespaces all have a say.  On Linux each thread has its own level.
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(_lower_and_raise).result()


def _lower_and_raise() -> bool:
    own = os.getpriority(os.PRIO_PROCESS, 0)
    try:
        os.setpriority(os.PRIO_PROCESS, 0, own + 1)
        os.setpriority(os.PRIO_PROCESS, 0, own)
    except PermissionError:
        return False
    return True
