"""The benches of the implementations that use libvirt."""

import atexit
import functools
import os
import shutil
import signal
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path

from replica_manager.hypervisor.interface import DomainSpec, Hypervisor
from replica_manager.hypervisor.libvirt_hypervisor import LibvirtHypervisor
from replica_manager.hypervisor.libvirt_session import LibvirtOptions
from replica_manager.hypervisor.lxc.container_daemon import ContainerDaemon
from replica_manager.hypervisor.lxc.containers import Containers
from replica_manager.hypervisor.lxc.control_groups import Partition
from replica_manager.hypervisor.qemu.domain_xml import DomainType
from replica_manager.hypervisor.qemu.virtual_machines import VirtualMachines
from tests.needs import need
from tests.replica_manager.hypervisor.benches import CHILD, Bench, kill_process_with, opened
from tests.replica_manager.hypervisor.private_libvirtd import private_libvirtd
from tests.replica_manager.hypervisor.tiny_container import container_spec
from tests.replica_manager.hypervisor.tiny_guest import guest_spec, kernel

NAME_PREFIX = f"bench{os.getpid()}-"
"""A test that kills a process must not find somebody else's."""


@asynccontextmanager
async def libvirt_test_driver() -> AsyncIterator[Bench]:
    """libvirt's own test driver: states and events without processes."""
    need("qemu-img")
    options = LibvirtOptions(uri="test:///default", name_prefix=NAME_PREFIX)
    # It boots nothing, so any file is kernel enough.
    async with _machines(options, as_test, lambda: CHILD) as bench:
        yield bench


@asynccontextmanager
async def embedded_qemu() -> AsyncIterator[Bench]:
    """QEMU by libvirt's embedded driver."""
    async with _machines(embedded_options(), translated) as bench:
        yield bench


@asynccontextmanager
async def libvirtd_qemu() -> AsyncIterator[Bench]:
    """QEMU by a libvirtd of our own, over its socket."""
    async with _machines(daemon_options(), translated) as bench:
        yield bench


@asynccontextmanager
async def containers() -> AsyncIterator[Bench]:
    """Containers by a libvirtd of our own."""
    with tempfile.TemporaryDirectory(prefix="spare-hv-") as name:
        directory = Path(name)
        root = directory / "s0" / "hv"

        def another() -> Hypervisor:
            daemon = ContainerDaemon(root, [directory])
            return LibvirtHypervisor(LibvirtOptions(uri=daemon.uri), Containers(daemon))

        bench = Bench(
            another(),
            another,
            lambda generation: container_spec(directory, generation),
            kill=lambda spec: kill_container(Partition(root), spec.domain_id),
        )
        async with opened(bench):
            yield bench
        assert not Partition(root).exists(), "control groups are left"


def kill_container(partition: Partition, container: str) -> None:
    """Kill -9 of every process of a container; a frozen one takes it at its thaw."""
    pids = partition.processes(container)
    assert pids, f"{container} has no process"
    for pid in pids:
        with suppress(ProcessLookupError):  # it was short-lived
            os.kill(pid, signal.SIGKILL)
    partition.thaw(container)


@functools.cache
def embedded_options() -> LibvirtOptions:
    """Return the one embedded driver that this process can have."""
    directory = _process_directory()
    return LibvirtOptions(
        embedded_root=directory / "e", capabilities_cache=directory / "capabilities", name_prefix=NAME_PREFIX
    )


def daemon_options() -> LibvirtOptions:
    """Return the libvirtd of this process."""
    return LibvirtOptions(uri=_libvirtd_uri(), name_prefix=NAME_PREFIX)


@asynccontextmanager
async def _machines(
    options: LibvirtOptions,
    choose_type: Callable[[Path], Awaitable[DomainType]],
    boot_kernel: Callable[[], Path] = kernel,
) -> AsyncIterator[Bench]:
    with tempfile.TemporaryDirectory(prefix="spare-hv-") as name:
        directory = Path(name)

        def another() -> Hypervisor:
            return LibvirtHypervisor(options, VirtualMachines(choose_type))

        def kill(spec: DomainSpec) -> None:
            kill_process_with(f"guest={NAME_PREFIX}{spec.domain_id},debug-threads=on")

        bench = Bench(another(), another, lambda generation: guest_spec(directory, generation, boot_kernel()), kill)
        async with opened(bench):
            yield bench


@functools.cache
def _libvirtd_uri() -> str:
    """Start the one libvirtd of this test process; it ends with the tests."""
    directory = _process_directory() / "d"
    directory.mkdir()
    running = ExitStack()
    uri = running.enter_context(private_libvirtd(directory))
    atexit.register(running.close)
    return uri


@functools.cache
def _process_directory() -> Path:
    # Short: libvirt binds sockets below it.
    directory = Path(tempfile.mkdtemp(prefix="spare-"))
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    return directory


async def as_test(_kernel: Path) -> DomainType:
    return "test"


async def translated(_kernel: Path) -> DomainType:
    """Choose QEMU's own translation, which runs everywhere."""
    return "qemu"
