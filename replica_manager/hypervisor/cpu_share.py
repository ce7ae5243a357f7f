"""Sets a domain's share of a busy CPU: through its own cgroup if it has one, and otherwise through nice levels.

Nice levels alone are not enough. They apply only within one cgroup of the cpu controller, and systemd-machined puts
each QEMU into its own cgroup.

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
from replica_manager.hypervisor.lxc.cgroup_hierarchies import Hierarchy, read_hierarchies
from replica_manager.system.mounts import mount_table

NO_EFFECT: Final = "cpu_weight_background has no effect"
PRIORITY_IS_FINAL: Final = (
    f"{NO_EFFECT}: this process lacks the privilege to restore a domain's priority after lowering it (CAP_SYS_NICE)"
)

_MACHINE_GROUP: Final = re.compile(r".*?/(?:machine-qemu[^/]*\.scope|[^/]*\.libvirt-qemu)(?=/|$)")
"""Matches the cgroup of one virtual machine, with or without systemd-machined. libvirt may add cgroups below it."""
_NORMAL: Final = {"cpu.shares": 1024, "cpu.weight": 100}


def set_cpu_share(pid: int, weight: float) -> str:
    """Set the CPU share of process `pid` to `weight` times the normal share.

    Return an empty string on success, or else a warning that explains why this host does not allow it.

    Raises:
        OSError: the process has exited.
    """
    file = weight_file(Path(f"/proc/{pid}/cgroup").read_text(), read_hierarchies(mount_table()))
    if file is not None:
        try:
            file.write_text(str(max(2, round(_NORMAL[file.name] * weight))))
        except OSError as error:
            return f"{NO_EFFECT}: {file.name} in a virtual machine's control group cannot be written ({error.strerror})"
        return ""
    if not can_raise_priority():
        # Otherwise a domain that booted at low priority would keep that priority while it serves requests.
        return PRIORITY_IS_FINAL
    set_niceness(pid, niceness_of(weight))
    return ""


def weight_file(groups: str, hierarchies: Sequence[Hierarchy]) -> Path | None:
    """Return the cgroup file with a virtual machine's CPU share, or None if it has no cpu cgroup of its own.

    `groups` is the content of `/proc/PID/cgroup` for its process.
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
    """Return whether this process may lower a nice level again after it has raised it."""
    # The result depends on capabilities, resource limits and user namespaces, so test it. On Linux each thread has its
    # own nice level, so a temporary thread leaves the rest of the process unaffected.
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
