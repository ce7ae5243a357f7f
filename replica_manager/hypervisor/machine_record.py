"""The state that `LibvirtHypervisor` keeps for each domain and for its current run."""

import asyncio
from dataclasses import dataclass, field

from replica_manager.hypervisor.domain_form import Belongings
from replica_manager.hypervisor.domain_process import NOTHING_USED, ProcessUsage, process_usage
from replica_manager.hypervisor.interface import DomainSpec, DomainState
from replica_manager.protocol.identifiers import DomainId


@dataclass(slots=True)
class MachineRun:
    """One run of a domain, from its start until it stops."""

    uuid: str
    pid: int | None = None
    """The QEMU process. None if it has not been found yet, is on another host, or the domain is a container."""
    reported: DomainState | None = None
    """The last state that was reported as an event."""
    is_up: bool = False
    """Whether the hypervisor has confirmed the start. Until then, absence from its list does not mean a stop."""
    is_ending: bool = False
    """Whether `destroy` was requested."""
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    warnings: set[str] = field(default_factory=set)
    """See `DomainObservation.warnings`."""
    should_run: bool = True
    """False between a `suspend` and the next `resume`."""


@dataclass(slots=True)
class MachineRecord:
    """One known domain. Invariant: only the event loop modifies it, except for `usage`."""

    domain_id: DomainId
    name: str
    """The domain's name in libvirt."""
    spec: DomainSpec | None
    """None for a domain that was adopted from an earlier server process."""
    belongings: Belongings
    """Deleted with the domain, unless its disk is kept."""
    life: MachineRun | None = None
    """The current run, or None if the domain is only defined or has stopped."""
    was_started: bool = False
    has_files: bool = False
    """Whether its disk and directories have been created."""
    weight: float = 1.0
    normal_shares: int | None = None
    """The CPU shares that libvirt gives a normal domain. None if unknown, or if libvirt cannot set shares."""
    usage: ProcessUsage = NOTHING_USED
    """The last observed usage. The CPU time is kept after the domain stops."""
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    @property
    def resting_state(self) -> DomainState:
        """The state of the domain while it has no current run."""
        return DomainState.STOPPED if self.was_started else DomainState.DEFINED

    def state(self, seen: DomainState | None) -> DomainState:
        """Return the domain's state, given the state that libvirt reports for the current run (None if not listed)."""
        if self.life is None:
            return self.resting_state
        return seen or self.life.reported or DomainState.RUNNING


def look_at_process(record: MachineRecord, life: MachineRun | None) -> None:
    """Update `record.usage` from the process of the run `life`. Blocks for about 30 µs."""
    usage = process_usage(life.pid) if life is not None and life.pid is not None else None
    if usage is not None:
        record.usage = usage
    elif life is None:
        record.usage = ProcessUsage(record.usage.cpu_seconds, 0, "", record.usage.written_bytes)


MachineLife = MachineRun  # alias for release 0.1.0
