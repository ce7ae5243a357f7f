"""The control groups of one server's containers: limits, freezing, and how to find and end what runs in them.

libvirt makes a group per container below a partition; the partition is ours, named after the server's directory, so
that whatever ran there is found and ended also after `kill -9` of everything that knew of it.
Source: cgroups(7); libvirt, "Control Groups".
"""

import contextlib
import hashlib
import os
import re
import signal
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from replica_manager.hypervisor.domain_process import namespace_pids
from replica_manager.hypervisor.interface import HypervisorError, HypervisorUnavailable
from replica_manager.hypervisor.lxc.cgroup_hierarchies import (
    MOUNT_TABLE,
    Hierarchy,
    missing_controllers,
    read_hierarchies,
    used_hierarchies,
)
from replica_manager.hypervisor.lxc.freezer import freezer_of, text_of

PIDS_MAX: Final = 4096
"""Processes and threads of one container: one that forks for ever must stop neither the host nor its neighbours."""
PARTITION_PIDS_MAX: Final = 6 * PIDS_MAX
"""Of all containers of a server: two that serve, two next generations, and what they were before they were limited."""
END_TIMEOUT_S: Final = 30.0
"""Until killed processes are gone; one that waits for a hanging disk ends late."""
REMOVE_TIMEOUT_S: Final = 5.0
"""Until groups can be removed that a process was killed in a moment ago."""
_LIMIT_SUFFIX: Final = ".processes"
"""Of a container's group in the hierarchy that libvirt does not use."""
_POLL_INTERVAL_S: Final = 0.01
_FREEZE_POLL_S: Final = 0.0002
FREEZE_TIMEOUT_S: Final = 10.0
"""Until the last process has stopped; one that waits for a hanging disk stops late."""
_INHERITED: Final = ("cpuset.cpus", "cpuset.mems")
"""Empty in a new group of the first version, and no process may enter it then."""


class Partition:
    """The groups of one server, one in every hierarchy.  Methods block."""

    def __init__(self, root: Path, hierarchies: Sequence[Hierarchy] | None = None) -> None:
        """Name them; nothing is made.

        Args:
            root: The server's hypervisor directory.
            hierarchies: Where; `None`: as mounted here.
        """
        place = re.sub("[^a-z0-9-]", "-", "-".join(root.parts[-3:-1]).lower())
        self.name = f"spare-{place}-{hashlib.sha256(os.fsencode(root)).hexdigest()[:8]}"
        all_of_them = read_hierarchies(MOUNT_TABLE.read_text()) if hierarchies is None else hierarchies
        self._missing = missing_controllers(all_of_them)
        self._hierarchies = used_hierarchies(all_of_them)

    @property
    def libvirt_path(self) -> str:
        """What libvirt calls it."""
        return f"/{self.name}"

    @property
    def directories(self) -> list[Path]:
        """The groups, whether they exist or not.  libvirt adds the ending to a partition's name by itself."""
        return [hierarchy.directory / f"{self.name}.partition" for hierarchy in self._hierarchies]

    def exists(self) -> bool:
        """Say whether anything of it is there."""
        return any(directory.exists() for directory in self.directories)

    def make(self) -> None:
        """Make what is missing of it.

        Raises:
            HypervisorUnavailable: this host's control groups are not what containers need, or not ours to use.
        """
        if self._missing or not self._hierarchies:
            raise HypervisorUnavailable(
                f"Containers need control groups, and {', '.join(self._missing) or 'none'} is mounted here: mount them,"
                " or use virtual machines."
            )
        try:
            for hierarchy, directory in zip(self._hierarchies, self.directories, strict=True):
                directory.mkdir(exist_ok=True)
                if hierarchy.is_unified:
                    _pass_on_controllers(hierarchy.directory)
                for name in _INHERITED:
                    if (directory / name).exists() and not (directory / name).read_text().strip():
                        (directory / name).write_text((directory.parent / name).read_text())
                if (directory / "pids.max").exists():
                    (directory / "pids.max").write_text(str(PARTITION_PIDS_MAX))
        except OSError as error:
            raise HypervisorUnavailable(
                f"The control group {error.filename} cannot be made: {error.strerror} (containers need root)."
            ) from error

    @property
    def pids_group(self) -> Path | None:
        """The group of the first version that limits the number of processes; `None`: this host has none.

        libvirt does not use it: containers are in it because the daemon that starts them is.  In the second version
        they are below the limited group anyway, and the daemon must not be in it.
        """
        places = zip(self._hierarchies, self.directories, strict=True)
        return next((directory for hierarchy, directory in places if "pids" in hierarchy.controllers), None)

    def limit_processes(self, container: str) -> None:
        """Bound the processes of a container that has just started.

        Raises:
            HypervisorError: the bound cannot be set.
        """
        try:
            if self.pids_group is not None:
                self._move_into(self.pids_group / f"{container}{_LIMIT_SUFFIX}", container)
            for limit in self.process_limits(container):
                limit.write_text(str(PIDS_MAX))
        except OSError as error:
            raise HypervisorError(f"The processes of {container} cannot be limited: {error}.") from error

    def process_limits(self, container: str) -> list[Path]:
        """Return the files that bound how many processes a container has."""
        groups = [*self._groups(container), *([self.pids_group] if self.pids_group is not None else [])]
        files = (group / name for group in groups for name in ("pids.max", f"{container}{_LIMIT_SUFFIX}/pids.max"))
        return [file for file in files if file.exists() and file.parent not in self.directories]

    def _move_into(self, group: Path, container: str) -> None:
        """Put what runs in a container into `group`, where whatever it starts from then on is too."""
        group.mkdir(exist_ok=True)
        moved: set[int] = set()
        while waiting := set(self.processes(container)) - moved:
            for pid in waiting:
                with contextlib.suppress(ProcessLookupError):
                    (group / "cgroup.procs").write_text(str(pid))
            moved |= waiting

    def containers(self) -> list[str]:
        """Return libvirt's names of the containers in which a process is left."""
        return sorted({_container_of(group) for group in self._groups() if any(_processes_of(group))})

    def first_program(self, container: str) -> int | None:
        """Return the process that is number 1 in a container; `None`: it has ended.

        A process namespace that the container has made has a number 1 too, one level deeper.
        """
        depth = len(namespace_pids(os.getpid())) + 1
        numbered = ((pid, namespace_pids(pid)) for pid in self.processes(container))
        return next((pid for pid, numbers in numbered if len(numbers) == depth and numbers[-1] == 1), None)

    def frozen(self) -> list[str]:
        """Return libvirt's names of the containers that are frozen, or about to be."""
        return sorted(
            {_container_of(group) for group in self._groups() if (freezer := freezer_of(group)) and freezer.is_wanted}
        )

    def freeze(self, container: str) -> None:
        """Stop every process of a container; return when all have.

        Raises:
            HypervisorError: it has ended, or a process does not stop.
        """
        freezers = [freezer for group in self._groups(container) if (freezer := freezer_of(group)) is not None]
        if not freezers:
            raise HypervisorError(f"Container {container} cannot be suspended: it has ended.")
        deadline_s = time.monotonic() + FREEZE_TIMEOUT_S
        for freezer in freezers:
            freezer.set(True)
        while not all(freezer.is_done for freezer in freezers):
            if time.monotonic() > deadline_s:
                self.thaw(container)
                raise HypervisorError(f"Container {container} has not stopped in {FREEZE_TIMEOUT_S:g} s.")
            time.sleep(_FREEZE_POLL_S)

    def _groups(self, container: str | None = None) -> Iterator[Path]:
        """Yield the groups that libvirt made for all containers, or for one."""
        for directory in self.directories:
            for group in _groups_in(directory, ".libvirt-lxc"):
                if container in (None, _container_of(group)):
                    yield group

    def processes(self, container: str | None = None) -> list[int]:
        """Return the processes of all containers, or of one, their controllers too."""
        return sorted({pid for group in self._groups(container) for pid in _processes_of(group)})

    def kill(self, container: str | None = None) -> None:
        """End every process of all containers, or of one; return when none is left.

        A frozen process takes even SIGKILL only after the thaw.

        Raises:
            HypervisorError: they do not end.
        """
        deadline_s = time.monotonic() + END_TIMEOUT_S
        while pids := self.processes(container):
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            self.thaw(container)
            if time.monotonic() > deadline_s:
                raise HypervisorError(f"Processes of containers did not end in {END_TIMEOUT_S:g} s: {pids}.")
            time.sleep(_POLL_INTERVAL_S)

    def thaw(self, container: str | None = None) -> None:
        """Let frozen containers, or one, run."""
        for group in self._groups(container):
            freezer = freezer_of(group)
            if freezer is not None:
                freezer.set(False)

    def clear(self, container: str | None = None) -> None:
        """Remove the groups of ended containers, or of one; libvirt leaves those that were destroyed frozen."""
        for group in list(self._groups(container)):
            _remove(group)
        for directory in self.directories:
            for group in _groups_in(directory, _LIMIT_SUFFIX):
                if container in (None, group.name.removesuffix(_LIMIT_SUFFIX)):
                    _remove(group)

    def remove(self) -> None:
        """Remove all groups unless a container lives; processes that end have a moment for it."""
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
    """Let the container run that a process is in; nothing happens to one that is in none.  For whoever kills it.

    Source: cgroups(7), `/proc/PID/cgroup`.
    """
    paths = {line.split(":", 2)[2].removeprefix("/") for line in text_of(Path(f"/proc/{pid}/cgroup")).splitlines()}
    for hierarchy in read_hierarchies(MOUNT_TABLE.read_text()):
        for path in paths:
            group = hierarchy.directory / path
            freezer = freezer_of(group) if group.name.endswith(".libvirt-lxc") else None
            if freezer is not None:
                freezer.set(False)


def _pass_on_controllers(root: Path) -> None:
    """Let groups below the second version's root have what they are limited by, as far as it has that."""
    there = text_of(root / "cgroup.controllers").split()
    for name in ("cpu", "io", "memory", "pids"):
        if name in there:
            (root / "cgroup.subtree_control").write_text(f"+{name}")


def _container_of(group: Path) -> str:
    """Return the name in `lxc-PID-NAME.libvirt-lxc`."""
    return group.name.removesuffix(".libvirt-lxc").split("-", 2)[2]


def _processes_of(group: Path) -> Iterator[int]:
    """Yield the processes of a group and of those that its container made below it."""
    for directory, _, _ in os.walk(group):
        yield from map(int, text_of(Path(directory, "cgroup.procs")).split())


def _groups_in(directory: Path, suffix: str) -> list[Path]:
    """Return the groups in `directory` whose names end so; libvirt may remove any of them meanwhile."""
    with contextlib.suppress(OSError):
        return [directory / name for name in os.listdir(directory) if name.endswith(suffix)]
    return []


def _remove(group: Path) -> None:
    """Remove a group and those below it, as far as no process is in them."""
    for directory, _, _ in os.walk(group, topdown=False):
        with contextlib.suppress(OSError):
            os.rmdir(directory)
