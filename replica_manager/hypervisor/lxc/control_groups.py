"""The cgroups of one server's containers: sets limits, freezes containers, and finds and kills their processes.

libvirt creates one cgroup per container below a partition. SPARE creates that partition and names it after the server's
directory, so leftover processes can be found and killed even after `kill -9` of the server and its daemon.

Under the packaged unit and with cgroup v2, the partition is below the unit's cgroup, and thus in the cell's slice.

Source: cgroups(7); libvirt, "Control Groups".
"""

import contextlib
import errno
import hashlib
import os
import re
import signal
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from replica_manager.hypervisor.domain_process import namespace_pids
from replica_manager.hypervisor.interface import HypervisorError, HypervisorUnavailable
from replica_manager.hypervisor.lxc.cgroup_hierarchies import (
    Hierarchy,
    missing_controllers,
    read_hierarchies,
    used_hierarchies,
)
from replica_manager.system.abilities import how_to_get
from replica_manager.system.mounts import mount_table
from replica_manager.system.processes import wait_for

PIDS_MAX: Final = 4096
"""The limit on processes and threads per container, so that a fork bomb cannot stop the host or other containers."""
PARTITION_PIDS_MAX: Final = 6 * PIDS_MAX
"""The limit for all containers of a server: two current domains, two replacements, and a margin for new containers
whose own limit is not set yet.
"""
END_TIMEOUT_S: Final = 30.0
"""How long killed processes may take to exit. A process that waits for a hanging disk exits late."""
REMOVE_TIMEOUT_S: Final = 5.0
"""How long to keep trying to remove a cgroup whose processes were just killed."""
_LIMIT_SUFFIX: Final = ".processes"
"""The suffix of a container's cgroup in the v1 pids hierarchy, which libvirt does not use."""
_POLL_INTERVAL_S: Final = 0.01
_FREEZE_POLL_S: Final = 0.0002
FREEZE_TIMEOUT_S: Final = 10.0
"""How long freezing may take. A process that waits for a hanging disk freezes late."""
_SERVER_UNIT: Final = re.compile(r"^0::/(.*/spare-server@[^/]+\.service)(?:/|$)", re.MULTILINE)
_SERVER_GROUP: Final = "server"
"""The cgroup for the processes of a unit with a partition. A cgroup cannot have both processes and limited children."""
_INHERITED: Final = ("cpuset.cpus", "cpuset.mems")
"""These files are empty in a new v1 cgroup, and no process can join the cgroup until they are set."""


class Partition:
    """One server's parent cgroup in each hierarchy. All methods block."""

    def __init__(self, root: Path, hierarchies: Sequence[Hierarchy] | None = None) -> None:
        """Compute the names of the cgroups without creating them.

        `root` is the server's hypervisor directory. `hierarchies` defaults to those mounted on this host.
        """
        place = re.sub("[^a-z0-9-]", "-", "-".join(root.parts[-3:-1]).lower())
        self.name = f"spare-{place}-{hashlib.sha256(os.fsencode(root)).hexdigest()[:8]}"
        all_of_them = read_hierarchies(mount_table()) if hierarchies is None else hierarchies
        self._missing = missing_controllers(all_of_them)
        self._hierarchies = used_hierarchies(all_of_them)
        is_unified = bool(self._hierarchies) and self._hierarchies[0].is_unified
        self._parent = _delegated_group(self._hierarchies[0].directory) if is_unified else ""

    @property
    def libvirt_path(self) -> str:
        """The partition's name in libvirt XML."""
        return str(Path("/", self._parent, self.name))

    @property
    def directories(self) -> list[Path]:
        """The cgroup directories, which may not exist yet. libvirt itself appends `.partition` to the name."""
        return [hierarchy.directory / self._parent / f"{self.name}.partition" for hierarchy in self._hierarchies]

    def exists(self) -> bool:
        """Return whether any of the partition's cgroups exists."""
        return any(directory.exists() for directory in self.directories)

    def make(self) -> None:
        """Create the partition's missing cgroups.

        Raises:
            HypervisorUnavailable: the host lacks a required controller, or this process may not create cgroups.
        """
        if self._missing or not self._hierarchies:
            raise HypervisorUnavailable(
                "Containers need control groups that are not mounted here "
                f"({', '.join(self._missing) or 'none is mounted'}); mount them, or use virtual machines."
            )
        try:
            for hierarchy, directory in zip(self._hierarchies, self.directories, strict=True):
                directory.mkdir(exist_ok=True)
                if hierarchy.is_unified:
                    if self._parent:
                        _vacate(directory.parent)
                    _pass_on_controllers(directory.parent)
                    _pass_on_controllers(directory)  # libvirt would leave out `pids`
                for name in _INHERITED:
                    if (directory / name).exists() and not (directory / name).read_text().strip():
                        (directory / name).write_text((directory.parent / name).read_text())
                if (directory / "pids.max").exists():
                    (directory / "pids.max").write_text(str(PARTITION_PIDS_MAX))
        except OSError as error:
            raise HypervisorUnavailable(
                f"The control group {error.filename} cannot be created: {error.strerror}; {how_to_get()}."
            ) from error

    @property
    def pids_group(self) -> Path | None:
        """The partition's cgroup in the v1 pids hierarchy, or None if this host has no such hierarchy.

        libvirt does not use that hierarchy, so the daemon is placed in this cgroup and its containers inherit it. With
        cgroup v2, containers are below the limited partition anyway, and the daemon must not be in it.
        """
        places = zip(self._hierarchies, self.directories, strict=True)
        return next((directory for hierarchy, directory in places if "pids" in hierarchy.controllers), None)

    def limit_processes(self, container: str) -> None:
        """Limit the number of processes of a container that has just started.

        Raises:
            HypervisorError: the limit cannot be set.
        """
        try:
            if self.pids_group is not None:
                self._move_into(self.pids_group / f"{container}{_LIMIT_SUFFIX}", container)
            for limit in self.process_limits(container):
                limit.write_text(str(PIDS_MAX))
        except OSError as error:
            raise HypervisorError(f"The process limit of container {container} cannot be set: {error}.") from error

    def process_limits(self, container: str) -> list[Path]:
        """Return the `pids.max` files of a container."""
        groups = [*self._groups(container), *([self.pids_group] if self.pids_group is not None else [])]
        files = (group / name for group in groups for name in ("pids.max", f"{container}{_LIMIT_SUFFIX}/pids.max"))
        return [file for file in files if file.exists() and file.parent not in self.directories]

    def _move_into(self, group: Path, container: str) -> None:
        """Move a container's processes into `group`. Processes that they start later inherit it."""
        group.mkdir(exist_ok=True)
        moved: set[int] = set()
        while waiting := set(self.processes(container)) - moved:
            for pid in waiting:
                with contextlib.suppress(ProcessLookupError):
                    (group / "cgroup.procs").write_text(str(pid))
            moved |= waiting

    def containers(self) -> list[str]:
        """Return the libvirt names of the containers that still have processes."""
        return sorted({_container_of(group) for group in self._groups() if any(_processes_of(group))})

    def first_program(self, container: str) -> int | None:
        """Return the host PID of a container's init process, or None if it has exited.

        A PID namespace that the container has created also has a PID 1, so the nesting depth is checked too.
        """
        depth = len(namespace_pids(os.getpid())) + 1
        numbered = ((pid, namespace_pids(pid)) for pid in self.processes(container))
        return next((pid for pid, numbers in numbered if len(numbers) == depth and numbers[-1] == 1), None)

    def frozen(self) -> list[str]:
        """Return the libvirt names of the containers that are frozen or freezing."""
        return sorted(
            {_container_of(group) for group in self._groups() if (freezer := freezer_of(group)) and freezer.is_wanted}
        )

    def freeze(self, container: str) -> None:
        """Freeze a container and wait until all its processes are frozen.

        Raises:
            HypervisorError: the container has exited, or a process does not freeze in time.
        """
        freezers = list(self._freezers(container))
        if not freezers:
            raise HypervisorError(f"Container {container} cannot be suspended: it has exited.")

        def is_frozen() -> bool:
            # The v1 freezer wakes a traced thread, which then stops for its tracer. Only another write freezes it.
            for freezer in freezers:
                freezer.set(True)
            return all(freezer.is_done for freezer in freezers)

        if not wait_for(is_frozen, FREEZE_TIMEOUT_S, _FREEZE_POLL_S):
            self.thaw(container)
            raise HypervisorError(
                f"Container {container} did not freeze within {FREEZE_TIMEOUT_S:g} s; a process may be "
                "waiting for a hanging disk."
            )

    def _groups(self, container: str | None = None) -> Iterator[Path]:
        """Yield the cgroups that libvirt created for one container, or for all."""
        for directory in self.directories:
            for group in _groups_in(directory, ".libvirt-lxc"):
                if container in (None, _container_of(group)):
                    yield group

    def processes(self, container: str | None = None) -> list[int]:
        """Return the processes of one container, or of all, including libvirt's controller processes."""
        return sorted({pid for group in self._groups(container) for pid in _processes_of(group)})

    def kill(self, container: str | None = None) -> None:
        """Kill the processes of one container, or of all, and wait until they are gone.

        The containers are also thawed, because a frozen process does not act on SIGKILL.

        Raises:
            HypervisorError: the processes do not exit in time.
        """
        deadline_s = time.monotonic() + END_TIMEOUT_S
        while pids := self.processes(container):
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            self.thaw(container)
            if time.monotonic() > deadline_s:
                raise HypervisorError(
                    f"Container processes did not exit within {END_TIMEOUT_S:g} s after SIGKILL: {pids}."
                )
            time.sleep(_POLL_INTERVAL_S)

    def thaw(self, container: str | None = None) -> None:
        """Thaw one container, or all."""
        for freezer in self._freezers(container):
            freezer.set(False)

    def _freezers(self, container: str | None) -> Iterator[Freezer]:
        return filter(None, map(freezer_of, self._groups(container)))

    def clear(self, container: str | None = None) -> None:
        """Remove the cgroups of one exited container, or of all. libvirt leaves them if it destroys a frozen one."""
        for group in list(self._groups(container)):
            _remove(group)
        for directory in self.directories:
            for group in _groups_in(directory, _LIMIT_SUFFIX):
                if container in (None, group.name.removesuffix(_LIMIT_SUFFIX)):
                    _remove(group)

    def remove(self) -> None:
        """Remove the whole partition unless a container is still running. Retries briefly while processes exit."""
        deadline_s = time.monotonic() + REMOVE_TIMEOUT_S
        while self.exists() and not self.processes():
            self.clear()
            for directory in self.directories:
                _remove(directory)
            if time.monotonic() > deadline_s:
                return
            if self.exists():
                time.sleep(_POLL_INTERVAL_S)


def thaw_container_of(pid: int) -> None:
    """Thaw the container that process `pid` is in, if any, so that a SIGKILL can take effect.

    Source: cgroups(7), `/proc/PID/cgroup`.
    """
    paths = {line.split(":", 2)[2].removeprefix("/") for line in text_of(Path(f"/proc/{pid}/cgroup")).splitlines()}
    for hierarchy in read_hierarchies(mount_table()):
        for path in paths:
            group = hierarchy.directory / path
            freezer = freezer_of(group) if group.name.endswith(".libvirt-lxc") else None
            if freezer is not None:
                freezer.set(False)


def _delegated_group(mount: Path) -> str:
    """Return the cgroup, relative to `mount`, of the server's unit that runs this process; empty if there is none.

    A unit counts only if systemd leaves the cgroups below it alone. Source: systemd, "Control Group APIs and
    Delegation".
    """
    if unit := _SERVER_UNIT.search(text_of(Path("/proc/self/cgroup"))):
        with contextlib.suppress(OSError):
            return unit[1] if os.getxattr(mount / unit[1], "trusted.delegate") == b"1" else ""
    return ""


def _vacate(group: Path) -> None:
    """Move the processes of a cgroup into a child."""
    (group / _SERVER_GROUP).mkdir(exist_ok=True)
    for pid in text_of(group / "cgroup.procs").split():
        with contextlib.suppress(ProcessLookupError):
            (group / _SERVER_GROUP / "cgroup.procs").write_text(pid)


def _pass_on_controllers(root: Path) -> None:
    """Enable the available cpu, io, memory and pids controllers for the children of a cgroup of version 2."""
    there = text_of(root / "cgroup.controllers").split()
    for name in ("cpu", "io", "memory", "pids"):
        if name in there:
            (root / "cgroup.subtree_control").write_text(f"+{name}")


def _container_of(group: Path) -> str:
    """Return the name in `lxc-PID-NAME.libvirt-lxc`."""
    return group.name.removesuffix(".libvirt-lxc").split("-", 2)[2]


def _processes_of(group: Path) -> Iterator[int]:
    """Yield the processes of a cgroup and of all cgroups below it."""
    for directory, _, _ in os.walk(group, onerror=_raise_if_exhausted):
        yield from map(int, text_of(Path(directory, "cgroup.procs")).split())


def _groups_in(directory: Path, suffix: str) -> list[Path]:
    """Return the cgroups in `directory` whose names end with `suffix`. libvirt may remove them at any time."""
    try:
        return [directory / name for name in os.listdir(directory) if name.endswith(suffix)]
    except OSError as error:
        _raise_if_exhausted(error)
        return []


def _raise_if_exhausted(error: OSError) -> None:
    """A lack of descriptors or memory does not show that a cgroup is gone. Its processes may still run."""
    if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM):
        raise HypervisorError(f"{error.filename} cannot be read: {error.strerror}.") from error


def _remove(group: Path) -> None:
    """Remove a cgroup and those below it, except the ones that still have processes."""
    for directory, _, _ in os.walk(group, topdown=False):
        with contextlib.suppress(OSError):
            os.rmdir(directory)


# -- the freezer -----------------------------------------------------------------------------------------------
# Freezes and thaws a cgroup. cgroup v1 and v2 differ only in their file names and values.
#
# Source: Linux, Documentation/admin-guide/cgroup-v1/freezer-subsystem.rst; cgroup-v2.rst, `cgroup.freeze`.


@dataclass(frozen=True, slots=True)
class Freezer:
    """The freezer of one cgroup. Requests are written to the file `order`, and the state is read from `answer`."""

    order: Path
    words: tuple[str, str]
    """The values to write to `order`: first to thaw, then to freeze."""
    answer: Path
    done: str
    """The line that `answer` contains once every process is frozen."""

    @property
    def is_wanted(self) -> bool:
        """Whether the cgroup is frozen or freezing."""
        return text_of(self.order).strip() not in (self.words[0], "")

    @property
    def is_done(self) -> bool:
        """Whether every process is frozen, or the cgroup no longer exists."""
        return self.done in text_of(self.answer).splitlines() or not self.answer.exists()

    def set(self, is_frozen: bool) -> None:
        """Freeze or thaw the cgroup. Do nothing if it no longer exists."""
        try:
            self.order.write_text(self.words[is_frozen])
        except OSError as error:
            # ENODEV means that the cgroup was removed after its file was looked up.
            if error.errno not in (errno.ENOENT, errno.ENODEV):
                raise


def freezer_of(group: Path) -> Freezer | None:
    """Return the freezer of `group`, or None if the cgroup is gone or the freezer is in another hierarchy."""
    if (group / "freezer.state").exists():
        return Freezer(group / "freezer.state", ("THAWED", "FROZEN"), group / "freezer.state", "FROZEN")
    if (group / "cgroup.freeze").exists():
        return Freezer(group / "cgroup.freeze", ("0", "1"), group / "cgroup.events", "frozen 1")
    return None


def text_of(file: Path) -> str:
    """Return the content of a cgroup file, or an empty string if the cgroup no longer exists."""
    try:
        return file.read_text()
    except OSError as error:
        _raise_if_exhausted(error)
        return ""
