"""What a guest of systemd-nspawn needs to run the domains of the driver `lxc`.

The guest's own control groups, of version 2, have no controllers if this machine uses them in version 1. The guest
therefore mounts this machine's hierarchies too, of which its cgroup namespace shows only its own part.
"""

import contextlib
from pathlib import Path

CONTROLLERS = ("cpu", "cpuacct", "memory", "devices", "freezer", "pids")
UNIT = """\
[Unit]
DefaultDependencies=no
Before=sysinit.target
[Service]
Type=oneshot
ExecStart=/bin/sh -e /etc/container-mounts
"""


def own_groups() -> dict[str, Path]:
    """Return the control groups of this process, by the controllers of their hierarchies."""
    rows = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    groups = {names: Path(f"/sys/fs/cgroup/{names}{path}") for _, names, path in rows}
    return {names: group for names, group in groups.items() if set(names.split(",")) & set(CONTROLLERS)}


def mount_script() -> str:
    """Return the script that a guest runs early in each boot."""
    assert own_groups(), "containers in a guest need a machine with cgroup v1; use a StockHost"
    mounts = [("cgroup", names, f"/run/cgroup/{names}") for names in own_groups()]
    # A user namespace may mount these two only if they are already mounted somewhere with nothing hidden.
    mounts += [("proc", "rw", "/run/whole/proc"), ("sysfs", "rw", "/run/whole/sys")]
    return "".join(f"mount --mkdir -t {kind} -o {options} {kind} {place}\n" for kind, options, place in mounts)


def thaw(groups: list[Path]) -> None:
    """Thaw everything below `groups`. With cgroup v1, a frozen process does not act on SIGKILL."""
    for group in groups:
        for state in group.rglob("freezer.state"):
            with contextlib.suppress(OSError):  # The guest has removed the group.
                state.write_text("THAWED")
