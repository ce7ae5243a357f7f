"""Prepares the root directory and the host process for libvirt's embedded QEMU driver.

Source: libvirt, "QEMU driver", section "Embedded driver"; prctl(2).
"""

import ctypes
import os
import shutil
from collections.abc import Container, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import psutil

from replica_manager.hypervisor.domain_process import QEMU_NAMES
from replica_manager.hypervisor.interface import DomainRefused
from replica_manager.system.processes import reap

ROOT_PATH_BYTES_MAX: Final = 60
"""libvirt binds monitor sockets at `<root>/lib/qemu/domain-<id>-<20 bytes of name>/monitor.sock`."""

QEMU_CONFIGURATION: Final = """\
# Without a daemon there is no virtlogd to write consoles.
stdio_handler = "file"
# QEMU starts as the manager's user; `confinement` has it change its user and root, and set its system call filter.
seccomp_sandbox = 0
dynamic_ownership = 0
remember_owner = 0
security_driver = "none"
namespaces = [ ]
cgroup_controllers = [ ]
# A core dump would contain the requests of clients. libvirt 11 would lift the limit, and fail if it may not.
max_core = 0
"""

_PR_SET_CHILD_SUBREAPER: Final = 36
_CAPABILITIES: Final = Path("cache/qemu/capabilities")


def empty_directory(root: Path) -> Path:
    """Return the empty directory into which confined QEMU processes chroot."""
    return root / "empty"


def prepare_root(root: Path, capabilities_cache: Path | None) -> None:
    """Create and configure the driver's directory `root`. Idempotent.

    Raises:
        DomainRefused: the path is too long for the sockets below it.
    """
    length = len(bytes(root))
    if length > ROOT_PATH_BYTES_MAX:
        raise DomainRefused(
            f"The hypervisor directory {root} has a path of {length} bytes, but its sockets can be bound only "
            f"with at most {ROOT_PATH_BYTES_MAX}; choose a shorter runtime_dir."
        )
    root.mkdir(mode=0o700, parents=True, exist_ok=True)
    (root / "etc").mkdir(exist_ok=True)
    empty_directory(root).mkdir(mode=0o500, exist_ok=True)
    (root / "etc/qemu.conf").write_text(f'{QEMU_CONFIGURATION}user = "+{os.geteuid()}"\ngroup = "+{os.getegid()}"\n')
    if capabilities_cache is not None:
        _copy_new(capabilities_cache, root / _CAPABILITIES)


def keep_capabilities(root: Path, capabilities_cache: Path) -> None:
    """Copy libvirt's cache of QEMU capabilities to a shared directory. libvirt checks its validity on reuse.

    Without the cache, probing QEMU occupies two cores for 1.7 s, or for 8 s if `reap_machines` is not used.
    """
    _copy_new(root / _CAPABILITIES, capabilities_cache)


@contextmanager
def on_one_processor() -> Iterator[None]:
    """Pin the calling thread to one CPU.

    libvirt discards its capabilities cache when the CPUID changes ("host cpuid changed"), and the CPUID includes the
    number of the CPU on which the embedded driver was opened.
    """
    allowed = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(allowed)})
    try:
        yield
    finally:
        os.sched_setaffinity(0, allowed)


def adopt_orphans() -> None:
    """Make this process a subreaper, so that it becomes the parent of the embedded driver's daemonised QEMUs.

    libvirt waits until a destroyed QEMU has been reaped, and some init processes take more than a second to do that.

    Raises:
        OSError: the kernel refuses.
    """
    library = ctypes.CDLL(None, use_errno=True)
    if library.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) != 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))


def reap_machines(watched: Container[int] = ()) -> int:
    """Reap the QEMU children that have exited, and return their number.

    After killing a QEMU, libvirt waits 20 s or more for the process to disappear, which happens only when this process
    reaps it. Other children and the `watched` ones are left alone: their owners need the exit status, which can be
    collected only once.
    """
    reaped = 0
    # The kernel reparents orphans to the main thread, whose id is the process id.
    children = Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()
    for pid in map(int, children):
        if pid in watched or not _is_exited_machine(pid):
            continue
        if reap(pid) is not None:
            reaped += 1
    return reaped


def _is_exited_machine(pid: int) -> bool:
    try:
        process = psutil.Process(pid)
        return bool(process.status() == psutil.STATUS_ZOMBIE and process.name().startswith(QEMU_NAMES))
    except psutil.NoSuchProcess:
        return False


def _copy_new(source: Path, target: Path) -> None:
    """Copy the XML files of `source` that are missing or older in `target`. Each file appears atomically."""
    if not source.is_dir():
        return
    target.mkdir(mode=0o700, parents=True, exist_ok=True)
    for file in source.iterdir():
        wanted = target / file.name
        if file.suffix != ".xml" or (wanted.exists() and wanted.stat().st_mtime >= file.stat().st_mtime):
            continue
        unfinished = target / f".{file.name}.{os.getpid()}"
        shutil.copy2(file, unfinished)
        unfinished.rename(wanted)
