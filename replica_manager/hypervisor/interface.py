"""The `Hypervisor` interface with its values and errors. `tests/contracts/` checks every implementation."""

import enum
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from replica_manager.protocol.identifiers import DomainId


class DomainState(enum.Enum):
    """The state of a domain, as the hypervisor reports it."""

    DEFINED = "defined"
    RUNNING = "running"
    SUSPENDED = "suspended"
    STOPPED = "stopped"


@dataclass(frozen=True, slots=True)
class DomainSpec:
    """Everything needed to create one domain.

    A virtual machine uses `kernel`, `initrd` and `disk_base`. A container uses the unpacked image `disk_base`. A child
    process runs `command`, or the unpacked image `disk_base` if `command` is empty.
    """

    domain_id: DomainId
    image: str
    """The content-addressed image name. A guest finds it on its kernel command line as `spare.image=`."""
    channel_path: Path
    """The Unix socket between server and domain, at most 107 bytes. The hypervisor creates the listening side."""
    disk_path: Path
    """The domain's qcow2 overlay or working directory. `define` creates it in the domain's storage directory."""
    console_path: Path
    """The file that receives the guest's console output."""
    memory_mib: int = 256
    vcpu_count: int = 1
    kernel: Path | None = None
    initrd: Path | None = None
    disk_base: Path | None = None
    cmdline: str = ""
    command: tuple[str, ...] = ()
    environment: Mapping[str, str] = field(default_factory=dict)
    reuse_disk: bool = False
    """Keep the existing disk, as in a restart of the cell. Otherwise anything at `disk_path` is replaced."""
    lanes: int = 1
    """How many reads the wrapper may execute at the same time. It finds the number in `$SPARE_LANES`."""
    is_updater: bool = False
    """Whether it only maintains a clean disk, and so needs no application. Its wrapper finds `$SPARE_UPDATER` set."""
    has_common_processor: bool = True
    """Whether a virtual machine gets the model of `system.processor`; see `manifest.COMMON_PROCESSOR`."""

    @property
    def wrapper_variables(self) -> dict[str, str]:
        """The settings that every driver puts into the wrapper's environment."""
        return {"SPARE_LANES": str(self.lanes)} | ({"SPARE_UPDATER": "1"} if self.is_updater else {})


@dataclass(frozen=True, slots=True)
class DomainObservation:
    """The state and resource usage of a domain at one moment."""

    domain_id: DomainId
    state: DomainState
    cpu_seconds: float
    """CPU time of the domain's process since its start, from the operating system."""
    memory_bytes: int
    """Resident memory of the domain's process."""
    written_bytes: int | None = None
    """The bytes that the domain has written to disk since its start, or None if this driver does not report them."""
    warnings: tuple[str, ...] = ()
    """Configured settings that this host cannot apply to the domain, and other host problems, each with its cause."""
    pid: int | None = None
    """The process that runs the domain, together with its descendants. None if there is none on this host."""


@dataclass(frozen=True, slots=True)
class DomainEvent:
    """A change of a domain's state, as reported by the hypervisor."""

    domain_id: DomainId
    state: DomainState
    reason: str
    """The reason in the hypervisor's terms. It is `destroyed` if and only if this process asked to stop the domain."""
    monotonic_s: float
    """When the event reached this process, as `time.monotonic()`."""


class HypervisorError(Exception):
    """Raised when the hypervisor refuses or fails an operation. This is an operational error, not a bug.

    The message is one sentence that names the domain and includes the hypervisor's own error text.
    """


class UnknownDomain(HypervisorError):
    """Raised for a domain id that was never defined or has been destroyed. This is the caller's error.

    `destroy` never raises it, because a missing domain is the requested result.
    """


class DomainRefused(HypervisorError):
    """Raised for an invalid specification, such as a path that is too long or a missing file. The caller's error."""


class DomainNotRunning(HypervisorError):
    """Raised on an attempt to suspend or resume a domain that is only defined or has stopped.

    The domain may have just stopped on its own; its `STOPPED` event gives the reason.
    """


class DiskLeft(HypervisorError):
    """Raised when a domain was destroyed but its disk cannot be deleted. This is a storage error.

    The message names the disk and includes the operating system's error.
    """


class HypervisorUnavailable(HypervisorError):
    """Raised when the hypervisor cannot be reached: it is not installed or not running, or the connection was lost.

    This is an operational error. The state of all domains is unknown until the hypervisor can be reached again.
    """


class Hypervisor(Protocol):
    """Operations on domains. All are idempotent: requesting the state that a domain is already in does nothing.

    Operations on one domain run one at a time, and run to completion even if the caller stops waiting. Every state
    change, including a requested one, is reported once and in order.
    """

    async def open(self, on_event: Callable[[DomainEvent], None]) -> None:
        """Connect, and adopt the domains of an earlier server process. `on_event` is called in the event loop.

        Raises:
            HypervisorUnavailable: the hypervisor cannot be reached.
        """

    async def close(self) -> None:
        """Disconnect; domains keep their state."""

    async def define(self, spec: DomainSpec) -> None:
        """Create the domain's disk, or keep it if `spec.reuse_disk` is set. The domain is then `DEFINED`.

        Raises:
            DomainRefused: the specification is invalid, or differs from the one already defined under this id.
        """

    async def start(self, domain_id: DomainId) -> None:
        """Boot a defined or stopped domain. When this returns, its channel accepts a connection."""

    async def suspend(self, domain_id: DomainId) -> None:
        """Pause the domain so that it uses no CPU. When this returns, the hypervisor reports it as `SUSPENDED`.

        Raises:
            DomainNotRunning: the domain is only defined or has stopped.
        """

    async def resume(self, domain_id: DomainId) -> None:
        """Let a suspended domain run again.

        Raises:
            DomainNotRunning: the domain is only defined or has stopped.
        """

    async def destroy(self, domain_id: DomainId, *, keep_disk: bool = False) -> None:
        """Stop the domain immediately and remove its definition. Delete its disk unless `keep_disk` is set.

        Raises:
            DiskLeft: the domain was destroyed, but its disk could not be deleted.
        """

    async def set_cpu_weight(self, domain_id: DomainId, weight: float) -> None:
        """Set the domain's share of a busy CPU to `weight` (0 < weight ≤ 1) of normal. Also applies to later starts.

        If the host does not allow this, the domain keeps the normal share and its observation carries a warning.
        """

    async def observe(self) -> Mapping[DomainId, DomainObservation]:
        """Return the state and usage of every known domain, including those left by an earlier server process."""
