"""From the configuration to the hypervisor of one server."""

import importlib
from typing import TYPE_CHECKING

from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.hypervisor.interface import Hypervisor

if TYPE_CHECKING:
    from replica_manager.hypervisor.qemu.acceleration import OnChoice


def preload_hypervisor(config: Config) -> None:
    """Load the libraries of the hypervisor that `[hypervisor]` asks for; before the process has an event loop."""
    if config.hypervisor.driver != "subprocess":
        preload_libvirt()


def preload_libvirt() -> None:
    """Load libvirt before the process has an event loop.

    Loaded by a process whose event loop runs, libvirt's embedded driver starts no machine: "Unable to notify child
    process: Bad file descriptor" is in QEMU's log, "unexpected exit status 1" in the error.
    """
    importlib.import_module("replica_manager.hypervisor.libvirt_selection")


def open_hypervisor(
    config: Config, server_id: int, paths: CellPaths | None = None, on_acceleration: "OnChoice | None" = None
) -> Hypervisor:
    """Return the hypervisor that `[hypervisor]` asks for; its `open` is still to be called.

    Args:
        config: A loaded (complete) configuration.
        server_id: Whose hypervisor; `[[server]] uri` goes before `[hypervisor] uri`.
        paths: Where the cell's files are, if not where the configuration says.
        on_acceleration: Told how virtual machines are run, before the first boot and whenever that changes.

    Raises:
        DomainRefused: `driver = "subprocess"` without `isolation = "none"`.
    """
    if config.hypervisor.driver == "subprocess":
        from replica_manager.hypervisor.subprocess_driver import SubprocessHypervisor

        return SubprocessHypervisor(
            isolation=config.hypervisor.isolation, start_timeout_s=config.timeouts.boot_ms / 1000
        )
    # Only where it is needed: libvirt and the libraries that it needs are 12 MiB.
    from replica_manager.hypervisor.libvirt_selection import open_libvirt

    return open_libvirt(config, server_id, paths or CellPaths.of(config), on_acceleration)
