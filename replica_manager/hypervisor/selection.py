"""Creates the hypervisor driver that the configuration selects, and imports no other."""

import importlib
from collections.abc import Callable
from typing import TYPE_CHECKING

from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.hypervisor.interface import Hypervisor

if TYPE_CHECKING:
    from replica_manager.hypervisor.qemu.acceleration import OnChoice


def preload_hypervisor(config: Config) -> None:
    """Load the libraries that the configured driver needs. Call this before the process has an event loop."""
    if config.hypervisor.driver != "subprocess":
        preload_libvirt()


def preload_libvirt() -> None:
    """Load libvirt. Call this before the process has an event loop.

    If libvirt is loaded while an event loop runs, its embedded driver cannot start a VM. QEMU's log then has "Unable to
    notify child process: Bad file descriptor", and the error has "unexpected exit status 1".
    """
    importlib.import_module("replica_manager.hypervisor.libvirt_selection")


def open_hypervisor(
    config: Config,
    server_id: int,
    paths: CellPaths | None = None,
    on_acceleration: OnChoice | None = None,
    record_event: Callable[..., object] | None = None,
) -> Hypervisor:
    """Return the driver that `[hypervisor]` selects. The caller must still call its `open`.

    The server's `[[server]] uri` overrides `[hypervisor] uri`, and `paths` overrides the configured paths.
    `on_acceleration` is called with the choice between KVM and emulation, before the first boot and on each change.
    `record_event` is called with the kind and the fields of each event about saved machines.

    Raises:
        DomainRefused: `driver = "subprocess"` without `isolation = "none"`.
    """
    if config.hypervisor.driver == "subprocess":
        from replica_manager.hypervisor.subprocess_driver import SubprocessHypervisor

        return SubprocessHypervisor(
            isolation=config.hypervisor.isolation, start_timeout_s=config.timeouts.boot_ms / 1000
        )
    # Import this only when it is needed: libvirt and its dependencies take 12 MiB.
    from replica_manager.hypervisor.libvirt_selection import open_libvirt

    return open_libvirt(config, server_id, paths or CellPaths.of(config), on_acceleration, record_event)
