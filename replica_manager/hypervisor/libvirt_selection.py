"""Builds a server's libvirt driver from the configuration: the connection and the choice between KVM and TCG."""

from collections.abc import Callable
from pathlib import Path
from typing import Literal

from replica_manager.config.paths import CellPaths, saved_digests_of
from replica_manager.config.schema import Config
from replica_manager.hypervisor.libvirt_driver import EMBEDDED_URI
from replica_manager.hypervisor.libvirt_hypervisor import LibvirtHypervisor
from replica_manager.hypervisor.libvirt_session import LibvirtOptions
lazy from images.catalog import SAVED_DIRECTORY
lazy from replica_manager.hypervisor.lxc.container_daemon import ContainerDaemon
lazy from replica_manager.hypervisor.lxc.containers import Containers
lazy from replica_manager.hypervisor.qemu.acceleration import AccelerationChooser, OnChoice
lazy from replica_manager.hypervisor.qemu.domain_xml import DomainType, disk_cache_of
lazy from replica_manager.hypervisor.qemu.saved_machines import SavedMachines, SavedPlace
lazy from replica_manager.hypervisor.qemu.virtual_machines import VirtualMachines

# The QEMU and LXC modules are imported where they are used: a server loads only its own driver.

HOST_DIRECTORY = ".host"
"""The subdirectory of the image directory that caches probe results for all servers and cells on this host."""


def open_libvirt(
    config: Config,
    server_id: int,
    paths: CellPaths,
    on_acceleration: OnChoice | None = None,
    record_event: Callable[..., object] | None = None,
) -> LibvirtHypervisor:
    """Return the server's libvirt driver. The caller must still call its `open`."""
    if config.hypervisor.driver == "lxc":
        return open_containers(config, server_id, paths)
    options, disk_cache = libvirt_options(config, server_id, paths), disk_cache_of(config.cell.durability)
    if options.full_uri.startswith("test:"):
        return LibvirtHypervisor(options, VirtualMachines(_test_type, disk_cache))
    chooser = acceleration_chooser(config.hypervisor.acceleration, Path(config.hypervisor.image_dir), on_acceleration)
    machines = VirtualMachines(chooser.choose, disk_cache, config.hypervisor.qemu_user)
    restorer = None
    if config.hypervisor.saved_machines:
        restorer = SavedMachines(machines, saved_place(config, server_id, paths), config.timeouts.boot_ms / 1000)
    return LibvirtHypervisor(options, machines, restorer=restorer, record_event=record_event)


def saved_place(config: Config, server_id: int, paths: CellPaths) -> SavedPlace:
    """Return where a server keeps saved machines. Only the servers of one-machine cells share them.

    With approvals, write access to the catalog must not suffice to run code, so the digests are kept elsewhere.
    """
    root = Path(config.hypervisor.image_dir).absolute() / SAVED_DIRECTORY
    return SavedPlace(root, saved_digests_of(config, paths, server_id))


def acceleration_chooser(
    wanted: Literal["auto", "kvm", "tcg"], image_dir: Path, on_choice: OnChoice | None = None
) -> AccelerationChooser:
    """Return a chooser that shares its probe result with all processes that use `image_dir`."""
    return AccelerationChooser(wanted, image_dir / HOST_DIRECTORY / "acceleration.json", on_choice=on_choice)


def open_containers(config: Config, server_id: int, paths: CellPaths) -> LibvirtHypervisor:
    """Return the server's libvirt driver for containers. The caller must still call its `open`.

    Each server has its own daemon, which runs in the server's network namespace and starts and exits with the server
    process. Servers on one machine therefore fail independently, as they would on separate hosts.
    """
    storage = (directory for server in config.server if server.id == server_id for directory in server.storage)
    used = [Path(config.hypervisor.image_dir), *map(Path, storage)]
    daemon = ContainerDaemon(paths.hypervisor_root(server_id), used)
    return LibvirtHypervisor(LibvirtOptions(uri=daemon.uri), Containers(daemon))


def libvirt_options(config: Config, server_id: int, paths: CellPaths) -> LibvirtOptions:
    """Return the libvirt connection options of a server."""
    own = [server.uri for server in config.server if server.id == server_id and server.uri]
    uri = own[0] if own else config.hypervisor.uri
    is_embedded = uri in ("", EMBEDDED_URI)
    return LibvirtOptions(
        uri=uri or EMBEDDED_URI,
        embedded_root=paths.hypervisor_root(server_id) if is_embedded else None,
        capabilities_cache=Path(config.hypervisor.image_dir) / HOST_DIRECTORY / "capabilities",
        # An embedded driver is private to the server. Any other libvirt may run the domains of several cells.
        name_prefix="" if is_embedded else f"{config.cell.name}-",
        server=server_id,
    )


async def _test_type(_kernel: Path) -> DomainType:
    return "test"
