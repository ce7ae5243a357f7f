"""What libvirt makes domains of: the difference between virtual machines and containers."""

from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from replica_manager.hypervisor.domain_process import ProcessUsage
from replica_manager.hypervisor.interface import DomainSpec
from replica_manager.hypervisor.libvirt_driver import LibvirtConnection, Machine


@dataclass(frozen=True, slots=True)
class Belongings:
    """What a domain has on this host, to be deleted with it."""

    disks: list[Path]
    sockets: list[Path]


class DomainForm(Protocol):
    """A kind of domain.

    Methods that are no coroutines may block and are called in threads, but for `check` and `belongings`.
    """

    async def reach(self) -> None:
        """Make sure that the libvirt runs that is about to be connected.

        Raises:
            DomainRefused: its directory's path is too long.
            HypervisorUnavailable: it cannot be started.
        """
        ...

    async def leave(self) -> None:
        """End what `reach` started; domains keep their state."""
        ...

    def check(self, spec: DomainSpec) -> None:
        """Refuse what no domain can be made of.

        Raises:
            DomainRefused: one sentence with the value and its limit.
        """
        ...

    def make_disk(self, spec: DomainSpec) -> None:
        """Create the domain's disk, as `reuse_disk` says.

        Raises:
            HypervisorError: it cannot be made, or the one to be reused is another image's.
        """
        ...

    async def describe(self, spec: DomainSpec, name: str, life_uuid: str) -> str:
        """Return libvirt's XML of the domain.

        Args:
            spec: which `check` has accepted.
            name: libvirt's name of the domain; unique in its connection.
            life_uuid: new for every start, so that events of an earlier life can be told apart.
        """
        ...

    def boot(self, connection: LibvirtConnection, spec: DomainSpec, name: str, xml: str) -> None:
        """Start the described domain; on return its channel can be connected.

        Raises:
            HypervisorError: libvirt refuses, or what the domain needs cannot be made.
        """
        ...

    def warnings(self, connection: LibvirtConnection, pid: int) -> list[str]:
        """Return what an operator has to know about how the domain's process runs on this host."""
        ...

    def init_process(self, name: str) -> int | None:
        """Return the process whose end is the end of a domain that consists of many processes of this host."""
        ...

    def machines(self, connection: LibvirtConnection) -> list[Machine]:
        """Return all active domains of the connection.

        Raises:
            HypervisorError: libvirt does not answer.
        """
        ...

    def suspend(self, connection: LibvirtConnection, name: str) -> bool:
        """Suspend an active domain, unless it is; return whether libvirt reports that as an event.

        Raises:
            HypervisorError: it is refused, or the domain has ended.
        """
        ...

    def resume(self, connection: LibvirtConnection, name: str) -> bool:
        """Resume an active domain, unless it runs; return whether libvirt reports that as an event.

        Raises:
            HypervisorError: it is refused, or the domain has ended.
        """
        ...

    def end(self, connection: LibvirtConnection, name: str) -> None:
        """End a domain at once; nothing happens if it is not active.

        Raises:
            HypervisorError: it does not end.
        """
        ...

    def belongings(self, xml: str) -> Belongings:
        """Return what a domain of a former process has, from its description."""
        ...

    def used(self, connection: LibvirtConnection, name: str) -> ProcessUsage:
        """Return what a domain that is no single process of this host has used since its start.

        Raises:
            HypervisorError: it has ended, or libvirt does not answer.
        """
        ...

    def bury(self, name: str) -> None:
        """Take apart what `boot` made, after the domain's end."""
        ...

    def delete_disk(self, disk: Path) -> None:
        """Delete a disk, which may be gone already.

        Raises:
            OSError: it cannot be deleted.
        """
        ...
