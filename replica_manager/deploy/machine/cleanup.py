"""Finds and removes the domains, mounts and files that the killed processes of a one-machine cell leave behind.

Everything is identified by its relation to the cell's runtime directory, so cleanup also works after `kill -9`.
"""

import os
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from replica_manager.config.paths import HYPERVISOR_DIRECTORY, OWNER_MARK, CellPaths
from replica_manager.deploy.machine.network.cell_network import CELL_MARK, CellNetwork
from replica_manager.deploy.machine.state_disks import detach_state_disks, find_state_disks
from replica_manager.hypervisor.domain_process import QEMU_NAMES
from replica_manager.hypervisor.interface import HypervisorError
from replica_manager.hypervisor.lxc.cgroup_hierarchies import read_hierarchies
from replica_manager.hypervisor.lxc.control_groups import Partition, thaw_container_of
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.records.events.wording import counted
from replica_manager.system.mounts import mount_points, mount_table
from replica_manager.system.processes import ProcessIdentity, end_all, find_processes, identify, send

_RUNTIME_DIRECTORIES = ("s[0-9]*", "w[0-9]*", "p0", "processes", "tpms")
_RUNTIME_FILES = ("cell.json*", ".cell.json.*", "keeper.*", ".keeper.*", "follower.json*", "starting")


def find_machines(paths: CellPaths, server: int | None = None) -> Sequence[ProcessIdentity]:
    """Return the running virtual machines of the cell or of one server, without connecting to the hypervisor.

    `find_containers` finds containers, and `find_domains` finds both.
    """
    place = paths.runtime_dir if server is None else paths.runtime("server", server)
    found = {identity.pid: identity for identity in find_processes(lambda proc: _is_machine(proc, place))}
    for path in paths.runtime_dir.glob(f"s{'*' if server is None else server}/hv/run/qemu/*.pid"):
        identity = _recorded_machine(path)
        if identity is not None:
            found[identity.pid] = identity
    return list(found.values())


def find_containers(paths: CellPaths, server: int | None = None) -> Sequence[Partition]:
    """Return the cgroup partitions that hold the containers of the cell or of one server. A server has at most one."""
    roots = paths.runtime_dir.glob("s[0-9]*") if server is None else [paths.runtime("server", server)]
    hierarchies = read_hierarchies(mount_table())
    partitions = (Partition(root / HYPERVISOR_DIRECTORY, hierarchies) for root in sorted(roots))
    return [partition for partition in partitions if partition.exists()]


def find_domains(paths: CellPaths, server: int | None = None) -> Mapping[str, ProcessIdentity]:
    """Return each domain's process by domain name: QEMU for a virtual machine, the first process for a container.

    This requires private hypervisors, in which a guest has the same name as its domain.
    """
    found = {guest_of(machine.pid): machine for machine in find_machines(paths, server)}
    for partition in find_containers(paths, server):
        for name in partition.containers():
            pid = partition.first_program(name)
            if pid is not None and (identity := identify(pid)) is not None:
                found[name] = identity
    return found


def kill_at_once(identities: Iterable[ProcessIdentity]) -> None:
    """Kill processes with SIGKILL to simulate a power cut. This also works for suspended domains."""
    for identity in identities:
        send(identity, signal.SIGKILL)
        thaw_container_of(identity.pid)


def guest_of(pid: int) -> str:
    """Return the guest name of a QEMU process, or an empty string if it has exited.

    Source: qemu(1), `-name guest=…`.
    """
    try:
        words: list[str] = psutil.Process(pid).cmdline()
    except psutil.Error:
        return ""
    name = words[words.index("-name") + 1] if "-name" in words else ""
    return name.partition(",")[0].removeprefix("guest=")


def end_containers(partitions: Sequence[Partition]) -> None:
    """Kill containers immediately. Idempotent.

    Raises:
        ProcessError: they do not exit.
    """
    for partition in partitions:
        try:
            partition.kill()
        except HypervisorError as error:
            raise ProcessError(str(error)) from error


def find_marked(paths: CellPaths) -> Sequence[ProcessIdentity]:
    """Return the processes that have this cell's `CELL_MARK` in their environment, which includes members' children."""
    mark = f"{CELL_MARK}={paths.runtime_dir}".encode()
    return list(find_processes(lambda proc: mark in (proc / "environ").read_bytes().split(b"\0")))


def end_leftovers(paths: CellPaths, network: CellNetwork, report: Callable[[str], None]) -> None:
    """Remove the processes, mounts and runtime files of a cell whose members have exited. Idempotent.

    Raises:
        ProcessError: a runtime file cannot be removed, a disk cannot be unmounted, or another cell has the same name.
    """
    partitions = find_containers(paths)
    if count := sum(len(partition.containers()) for partition in partitions):
        report(f"killing {counted(count, 'container')} that the cell left behind")
    # Containers come first, because a frozen process does not handle signals.
    end_containers(partitions)
    inside = network.processes()
    processes = {identity.pid: identity for identity in (*inside, *find_machines(paths), *find_marked(paths))}
    if processes:
        report(f"killing {counted(len(processes), 'process')} that the cell left behind")
        end_all(processes.values(), 0.0, lambda _pid: None)
    for partition in partitions:
        partition.remove()
    for mount in find_mounts(paths.runtime_dir):
        report(f"unmounting {mount}")
        subprocess.run(["umount", "--lazy", str(mount)], check=False, capture_output=True)
    detach_state_disks(paths, report)
    _remove_runtime(paths)


def has_leftovers(paths: CellPaths, network: CellNetwork) -> bool:
    """Return whether a killed cell left anything behind."""
    has_files = any(any(paths.runtime_dir.glob(pattern)) for pattern in (*_RUNTIME_DIRECTORIES, *_RUNTIME_FILES))
    is_mounted = bool(find_state_disks(paths))
    has_domains = bool(find_machines(paths) or find_containers(paths))
    return has_files or is_mounted or network.exists() or has_domains or bool(find_marked(paths))


def find_mounts(directory: Path) -> Sequence[Path]:
    """Return the mount points below `directory`, the innermost first."""
    mounts = [point for _, point in mount_points() if point != directory and point.is_relative_to(directory)]
    return sorted(mounts, reverse=True)


def _is_machine(proc: Path, place: Path) -> bool:
    arguments = (proc / "cmdline").read_bytes()
    program = os.path.basename(arguments.split(b"\0", 1)[0])
    return os.fsdecode(program).startswith(QEMU_NAMES) and f"{place}/".encode() in arguments


def _recorded_machine(path: Path) -> ProcessIdentity | None:
    """Return the process whose id libvirt wrote to `path`, if it is still a QEMU process."""
    with suppress(OSError, ValueError, IndexError, psutil.Error):
        pid = int(path.read_text())
        if os.path.basename(psutil.Process(pid).cmdline()[0]).startswith("qemu"):
            return identify(pid)
    return None


def _remove_runtime(paths: CellPaths) -> None:
    """Remove the cell's runtime files, and the runtime directory if nothing else is in it."""
    directory = paths.runtime_dir
    if not directory.exists():
        return
    try:
        for pattern in _RUNTIME_DIRECTORIES:
            for path in directory.glob(pattern):
                shutil.rmtree(path)
        for pattern in _RUNTIME_FILES:
            for path in directory.glob(pattern):
                path.unlink()
        # Keep the directory and its marker if it still contains files that the cell did not create.
        if all(path.name == OWNER_MARK for path in directory.iterdir()):
            (directory / OWNER_MARK).unlink(missing_ok=True)
            directory.rmdir()
    except OSError as error:
        raise ProcessError(f"{error.filename} cannot be removed: {error.strerror}") from error
