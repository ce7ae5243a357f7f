"""The measured systems, a cell or the unreplicated service: their common interface, and how they start and stop."""

import os
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from benchmarks.evaluation.matrix import SystemKey
from benchmarks.evaluation.samples import Refresh
from benchmarks.evaluation.services import Service
from benchmarks.harness.cell import Driver, MeasuredCell, MeasuredPlan, PassiveMode, directory_mark, measured_cell
from benchmarks.harness.meter import Component
from benchmarks.harness.report import Report
from benchmarks.harness.run_directory import remove_run
from benchmarks.harness.usage import Traffic, traffic_beside
from replica_manager.deploy.machine.cell import NotInTime, wait_until
from replica_manager.deploy.machine.network import namespaces
from replica_manager.deploy.machine.network.topology import PRIVATE, PUBLIC
from replica_manager.deploy.machine.software_tpms import find_tpms
from replica_manager.hypervisor.console import last_words
from replica_manager.protocol.addresses import Address
from replica_manager.records.processes import ProcessRecord
from replica_manager.system.abilities import Ability, lacking
lazy from replica_manager.deploy.machine.network.bridges import links

# -- the interface ---------------------------------------------------------------------------------------------


class Bytes(NamedTuple):
    """Traffic counters of both networks. A field is `None` if that traffic cannot be measured separately."""

    public: dict[str, int] | None
    """Traffic between clients and each server, in both directions."""
    private: dict[str, int] | None
    """Traffic between members, by sender."""

    def since(self, before: Bytes) -> Bytes:
        """Return the traffic since the counters `before` were read."""
        return Bytes(_difference(self.public, before.public), _difference(self.private, before.private))


def _difference(after: dict[str, int] | None, before: dict[str, int] | None) -> dict[str, int] | None:
    if after is None or before is None:
        return None
    return {name: value - before.get(name, 0) for name, value in after.items()}


class System(Protocol):
    """A running system."""

    @property
    def key(self) -> SystemKey:
        """The identity of the system."""

    @property
    def addresses(self) -> list[Address]:
        """The addresses to which clients connect."""

    def among_clients[ResultT](self, action: Callable[[], ResultT]) -> ResultT:
        """Run `action` in the clients' network namespace. Processes that it starts inherit the namespace."""

    def components(self) -> list[Component]:
        """Return the current managers, witnesses and domains, or the unreplicated service."""

    def carried(self) -> Bytes:
        """Return the current traffic counters."""

    def refreshes(self, since_us: int) -> list[Refresh]:
        """Return each server's latest refresh, if it finished at or after `since_us`."""

    def is_done(self) -> bool:
        """Return whether no replica has requests left to execute."""

    def wait_until_ready(self) -> None:
        """Wait until every server is serving with all its domains.

        Raises:
            NotInTime: the system exited, or did not become ready in time.
        """


# -- starting and removing -------------------------------------------------------------------------------------


def may_make_networks() -> bool:
    """Return whether this process may create network namespaces."""
    return lacking(Ability.MOUNTS, Ability.NETWORKS) is None


@dataclass(frozen=True)
class Place:
    """Where and how the systems run."""

    directory: Path
    """Each system, and each run of the fault or recovery benchmark, gets a subdirectory."""
    images: Path
    driver: Driver = "subprocess"
    has_networks: bool = True
    """Whether to use network namespaces, which separate the traffic and need root. Otherwise loopback, and no VMs."""
    stall_start_ms: int = 0
    """The initial stall timeout of the cells; 0 selects the configuration's default."""
    orders_reads: bool = False
    """See `MeasuredPlan`."""
    election_ms: int = 0
    passive_mode: PassiveMode = "suspended"
    byzantine: Mapping[str, Any] = field(default_factory=dict)
    """See `MeasuredPlan`."""


@contextmanager
def running(key: SystemKey, service: Service, place: Place, report: Report) -> Iterator[System]:
    """Start a fresh system. Stop it and remove its state when the block ends.

    Raises:
        ControlError, ImageError, NetworkError, NotInTime: the system cannot be started.
    """
    directory = place.directory / key.key
    remove_system(directory)
    report(f"starting {key.key}")
    directory.mkdir(parents=True)
    try:
        with _started(key, service, place, directory) as system:
            yield system
    finally:
        # If this process is killed, the cell's configuration file remains, and `remove_system` uses it to clean up.
        shutil.rmtree(directory, ignore_errors=True)


def remove_system(directory: Path) -> None:
    """Stop whatever a killed run left running from a system's directory, and remove the directory."""
    remove_alone(directory)
    remove_run(directory)


def remove_all_systems(directory: Path) -> None:
    """Stop every system that a killed run left under `directory`, and remove the directory.

    This includes systems that this run does not need, because they would keep running and disturb the measurements.
    """
    for place in directory.glob("*"):
        remove_system(place)
    remove_run(directory)


@contextmanager
def _started(key: SystemKey, service: Service, place: Place, directory: Path) -> Iterator[System]:
    if key.mode == "alone":
        with running_alone(key, service, directory, has_networks=place.has_networks) as alone:
            yield alone
        return
    measured = MeasuredPlan(
        directory,
        key.mode,
        key.f,
        place.driver,
        service.in_cell(key.key),
        images=place.images,
        name=f"{key.mode}-f{key.f}",
        network="namespaces" if place.has_networks else "loopback",
        refresh_updates_max=key.batch,
        stall_start_ms=place.stall_start_ms,
        orders_reads=place.orders_reads,
        byzantine=place.byzantine,
        election_ms=place.election_ms,
        passive_mode=place.passive_mode,
    )
    with measured_cell(measured, lambda _: None) as cell:
        system = CellSystem(key, cell)
        system.wait_until_ready()
        yield system


# -- a cell of any mode ----------------------------------------------------------------------------------------

READY_TIMEOUT_S = 600.0
"""Allows for replacing a domain that was suspected under load, which can take six minutes with the small data set."""
_CARD_SUFFIX = "-card"


@dataclass(frozen=True)
class CellSystem:
    """A running cell of any mode. Implements `System`."""

    key: SystemKey
    cell: MeasuredCell
    """For operations that `System` does not offer."""

    @property
    def addresses(self) -> list[Address]:
        return self.cell.client_addresses

    def among_clients[ResultT](self, action: Callable[[], ResultT]) -> ResultT:
        return self.cell.among_clients(action)

    def components(self) -> list[Component]:
        found = [_member(record) for record in self.cell.records()]
        for server, tpm in find_tpms(self.cell.paths).items():
            found.append(Component(f"tpm {server}", "tpm", server, tpm.pid, is_family=False))
        for name, row in sorted(self.cell.own_domains().items()):
            # A domain without a process has just exited or is about to boot.
            with suppress(LookupError):
                if row.role != "retired":
                    pid = self.cell.domain_process(name).pid
                    found.append(Component(name, row.role, row.server, pid, is_family=True))
        return found

    def carried(self) -> Bytes:
        """See `System`. Loopback counters mix all traffic, so on loopback this returns the managers' own counters."""
        if self.cell.config.cell.network == "loopback":
            return Bytes(None, self.cell.manager_peer_bytes())
        public: dict[str, int] = {}
        private: dict[str, int] = {}
        for record in self.cell.records():
            name = _member(record).name
            cards = {card.removesuffix(_CARD_SUFFIX): both for card, both in _cards(record).items()}
            if PRIVATE in cards:
                private[name] = cards[PRIVATE].sent
            if PUBLIC in cards:
                public[name] = cards[PUBLIC].sent + cards[PUBLIC].received
        return Bytes(public, private)

    def refreshes(self, since_us: int) -> list[Refresh]:
        found = []
        for server in self.cell.servers:
            last = self.cell.status_of(server).last_refresh
            if last is not None and last.duration_ms is not None and last.at_us >= since_us:
                found.append(Refresh(server, last.updates, round(last.duration_ms, 3)))
        return found

    def is_done(self) -> bool:
        return self.cell.is_done()

    def wait_until_ready(self) -> None:
        wait_until(self.cell.is_whole, f"{self.key.key} serves with all its domains", READY_TIMEOUT_S)
        wait_until(self.cell.is_memory_settled, f"{self.key.key} has given memory back", READY_TIMEOUT_S)


def _member(record: ProcessRecord) -> Component:
    role = "manager" if record.kind == "server" else record.kind
    server = record.member if record.kind == "server" else -1
    return Component(f"{role} {record.member}", role, server, record.identity.pid, is_family=False)


def _cards(record: ProcessRecord) -> dict[str, Traffic]:
    """Return the counters of the veth interfaces into a member's namespace. Bridges would count the bytes twice."""
    found = traffic_beside(record.identity.pid)
    wanted = (PUBLIC, PRIVATE) if record.kind == "witness" else (PUBLIC + _CARD_SUFFIX, PRIVATE + _CARD_SUFFIX)
    return {name: both for name, both in found.items() if name in wanted}


# -- the unreplicated service ----------------------------------------------------------------------------------
# The unreplicated service as a measured system. It gets its own network namespace if the run has root.

END_TIMEOUT_S = 30.0
LOG = "service.log"


@dataclass(frozen=True)
class AloneSystem:
    """A running unreplicated service. Implements `System`."""

    key: SystemKey
    process: subprocess.Popen[str]
    address: Address
    namespace: str

    @property
    def addresses(self) -> list[Address]:
        return [self.address]

    def among_clients[ResultT](self, action: Callable[[], ResultT]) -> ResultT:
        return namespaces.call_in(self.namespace, action) if self.namespace else action()

    def components(self) -> list[Component]:
        return [Component("service", "active", 0, self.process.pid, is_family=True)]

    def carried(self) -> Bytes:
        if not self.namespace:
            return Bytes(None, {})
        return Bytes({"service": traffic_beside(self.process.pid)["lo"].sent}, {})

    def refreshes(self, since_us: int) -> list[Refresh]:
        return []

    def is_done(self) -> bool:
        """See `System`. The only instance is done when it has replied."""
        return True

    def wait_until_ready(self) -> None:
        if self.process.poll() is not None:
            raise NotInTime("the unreplicated service has exited")


@contextmanager
def running_alone(key: SystemKey, service: Service, directory: Path, *, has_networks: bool) -> Iterator[AloneSystem]:
    """Start a fresh instance of the service, and stop it when the block ends.

    Raises:
        NotInTime: the service does not start.
    """
    namespace = _namespace_of(directory) if has_networks else ""
    process: subprocess.Popen[str] | None = None
    try:
        if namespace:
            namespaces.create(namespace)
            namespaces.call_in(namespace, _switch_on_loopback)
        process = _start(service, directory, namespace)
        assert process.stdout is not None
        port = process.stdout.readline().strip()
        if not port.isdigit():
            raise NotInTime(f"the unreplicated service did not start: {last_words(directory / LOG)}")
        yield AloneSystem(key, process, Address("127.0.0.1", int(port)), namespace)
    finally:
        if process is not None:
            _end(process)
        if namespace:
            namespaces.delete(namespace)


def remove_alone(directory: Path) -> None:
    """Delete the network namespace that a killed run left. The service itself exits when its stdin is closed."""
    namespaces.delete(_namespace_of(directory))


def _namespace_of(directory: Path) -> str:
    return f"spare-alone-{directory_mark(directory)}"


def _start(service: Service, directory: Path, namespace: str) -> subprocess.Popen[str]:
    def start() -> subprocess.Popen[str]:
        with (directory / LOG).open("ab") as log:
            return subprocess.Popen(
                service.alone_command(),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
                start_new_session=True,
            )

    return namespaces.call_in(namespace, start) if namespace else start()


def _end(process: subprocess.Popen[str]) -> None:
    process.terminate()
    try:
        process.wait(END_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
    process.communicate()


def _switch_on_loopback() -> None:
    with links() as devices:
        devices.switch_on("lo")
