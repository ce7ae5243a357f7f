"""The network interface that is used to start and stop a one-machine cell, with its two implementations."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Protocol

from agreement.identifiers import MemberId
from replica_manager.config.member_addresses import member_hosts
from replica_manager.config.paths import MemberKind
from replica_manager.config.schema import Config
from replica_manager.protocol.control_errors import ProcessError
from replica_manager.records.processes import Reporter
from replica_manager.system.processes import ProcessIdentity, identify, variable_of
lazy from replica_manager.config.address_plan import member_namespace
lazy from replica_manager.deploy.machine.network import namespaces, topology

CELL_MARK = "SPARE_CELL"
"""Environment variable that identifies the processes of a cell and their children. It holds the runtime directory."""


class CellNetwork(Protocol):
    """The networks in which the members of one cell run."""

    def up(self, report: Reporter) -> None:
        """Create the networks. Idempotent."""

    def down(self, report: Reporter) -> None:
        """Remove whatever is left of the networks. Their processes must have exited."""

    def exists(self) -> bool:
        """Return whether any part of the networks exists."""

    def processes(self) -> Sequence[ProcessIdentity]:
        """Return the processes that run in the networks.

        Raises:
            ProcessError: a process belongs to another cell of the same name.
        """

    def inside[ResultT](self, kind: MemberKind, member: int, action: Callable[[], ResultT]) -> ResultT:
        """Run `action` in the member's network. Processes that it starts run there too."""


class LoopbackNetwork:
    """A `CellNetwork` with all members on 127.0.0.1. It needs no setup and no privileges."""

    def up(self, report: Reporter) -> None:
        """See `CellNetwork.up`."""

    def down(self, report: Reporter) -> None:
        """See `CellNetwork.down`."""

    def exists(self) -> bool:
        return False

    def processes(self) -> Sequence[ProcessIdentity]:
        return ()

    def inside[ResultT](self, kind: MemberKind, member: int, action: Callable[[], ResultT]) -> ResultT:
        return action()


class NamespaceNetwork:
    """A `CellNetwork` with one network namespace per member, connected by bridges. It needs root."""

    def __init__(self, config: Config) -> None:
        self._config = config
        self._topology = topology

    def up(self, report: Reporter) -> None:
        made = self._topology.up(self._config)
        report(f"networks: {len(made.created)} namespaces created in {made.duration_ms:.0f} ms")

    def down(self, report: Reporter) -> None:
        removed = self._topology.down(self._config.cell.name)
        if removed:
            report(f"networks: {len(removed)} namespaces removed")

    def exists(self) -> bool:
        return bool(self._topology.cell_namespaces(self._config.cell.name))

    def processes(self) -> Sequence[ProcessIdentity]:
        found = []
        for pids in self._topology.processes(self._config.cell.name).values():
            for pid in pids:
                self._require_own(pid)
                if (identity := identify(pid)) is not None:
                    found.append(identity)
        return found

    def inside[ResultT](self, kind: MemberKind, member: int, action: Callable[[], ResultT]) -> ResultT:
        if kind == "proxy":
            return action()  # it may listen on this machine, and then enters the clients' network itself
        name = member_namespace(self._config.cell.name, member_id(kind, member))
        return namespaces.call_in(name, action)

    def _require_own(self, pid: int) -> None:
        owner = variable_of(pid, CELL_MARK)
        if owner is not None and Path(owner) != Path(self._config.cell.runtime_dir):
            name = self._config.cell.name
            raise ProcessError(
                f"another cell named {name} is running, with runtime_dir {owner}", "give this cell another name"
            )


def network_of(config: Config) -> CellNetwork:
    """Return the networks of the one-machine cell `config`."""
    assert config.cell.kind == "one-machine", "hosts have their own networks"
    return LoopbackNetwork() if config.cell.network == "loopback" else NamespaceNetwork(config)


def member_id(kind: MemberKind, member: int) -> MemberId:
    """Return the id by which the agreement protocol knows a member."""
    return MemberId.server(member) if kind == "server" else MemberId.witness(member)


def certificate_addresses(config: Config, kind: MemberKind, member: int) -> Sequence[str]:
    """Return the host names and IP addresses at which a member is reached."""
    return member_hosts(config, member_id(kind, member))
