"""Drives a one-machine cell from Python: the one harness that benchmarks and tests build on.

`config_text` and `loopback_members` produce a configuration file. `LocalCell` starts the cell, queries its servers,
reads its events, signals its processes, and removes it. `wait_until` polls for a state.
"""

import json
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Self, overload

from replica_manager.admin.control_client import ControlClient
from replica_manager.admin.events.reader import EventQuery, read_events
from replica_manager.admin.fault_model import fault_model
from replica_manager.config.address_plan import namespace_name
from replica_manager.config.byzantine_rules import proxy_address
from replica_manager.config.loader import load
from replica_manager.config.paths import CellPaths, MemberKind
from replica_manager.config.schema import Config
from replica_manager.deploy.machine.cleanup import find_domains, find_machines, find_marked
from replica_manager.deploy.machine.down import plan_down, take_down, take_down_whole
from replica_manager.deploy.machine.loopback_ports import free_port
from replica_manager.deploy.machine.member_process import member_command, start_member
from replica_manager.deploy.machine.network import namespaces
from replica_manager.deploy.machine.network.cell_network import CellNetwork, network_of
from replica_manager.deploy.machine.proxy_process import proxy_command
from replica_manager.deploy.machine.up import bring_up
from replica_manager.hypervisor.domain_process import find_process
from replica_manager.hypervisor.lxc.control_groups import thaw_container_of
from replica_manager.protocol.addresses import Address, parse_address
from replica_manager.protocol.control_errors import ControlError
from replica_manager.protocol.control_methods import Call, Control
from replica_manager.protocol.identifiers import DomainId, server_of
from replica_manager.protocol.status import NO_STATUS, Domain, Status
from replica_manager.records.processes import ProcessRecord, ProcessRecords, Reporter
from replica_manager.system.processes import ProcessIdentity, identify, send, wait_for, wait_until_ended

POLL_S = 0.05
WAIT_TIMEOUT_S = 300.0
"""Long enough to replace a domain: emulated machines boot slowly."""
EXIT_TIMEOUT_S = 60.0
EVENTS_MAX = 1000
"""Most events that one query returns."""


class NotInTime(Exception):
    """Raised when a cell or a process does not reach the awaited state before the timeout."""


def ignore(_line: str) -> None:
    """Discard a progress line."""


# -- configuration ---------------------------------------------------------------------------------------------


def config_text(document: Mapping[str, Any]) -> str:
    """Return `document` as TOML.

    A mapping becomes a section, and a list of mappings becomes repeated sections such as `[[server]]`. Keys whose
    value is None are left out, so that their defaults apply. Paths become strings.
    """
    top, sections = {}, ""
    for name, value in document.items():
        if isinstance(value, Mapping):
            sections += f"\n[{name}]\n{_assignments(value)}"
        elif isinstance(value, list):
            sections += "".join(f"\n[[{name}]]\n{_assignments(table)}" for table in value)
        else:
            top[name] = value
    return _assignments(top) + sections


def _assignments(table: Mapping[str, Any]) -> str:
    # JSON strings, numbers, booleans and arrays are valid TOML. Escaped surrogate pairs are not, hence `ensure_ascii`.
    values = {key: value for key, value in table.items() if value is not None}
    return "".join(f"{key} = {json.dumps(value, default=str, ensure_ascii=False)}\n" for key, value in values.items())


def loopback_members(servers: int = 2, witnesses: int = 1, *, is_http: bool = False) -> str:
    """Return the `[[server]]` and `[[witness]]` sections of a cell on 127.0.0.1, with ports that no other cell uses.

    Args:
        is_http: the public address serves HTTP, so each server needs another port for the framed protocol.
    """

    def member(number: int, *kinds: str) -> dict[str, Any]:
        return {"id": number, **{f"{kind}_address": f"127.0.0.1:{free_port()}" for kind in kinds}}

    kinds = ("public", "private", "admin", *(["framed"] if is_http else []))
    return config_text(
        {
            "server": [member(number, *kinds) for number in range(servers)],
            "witness": [member(number, "private") for number in range(witnesses)],
        }
    )


def byzantine_members(servers: int = 4, *, is_http: bool = False, **settings: Any) -> str:
    """Like `loopback_members`, for `pbft` and `rebft`. It adds `[byzantine]` with `settings` and a proxy port."""
    section = {"proxy_address": f"127.0.0.1:{free_port()}", **settings}
    return config_text({"byzantine": section}) + loopback_members(servers, 0, is_http=is_http)


def write_config(file: Path, text: str) -> Config:
    """Write a configuration file, creating its directory if necessary, and load it.

    Raises:
        ConfigError: the text is not a valid configuration.
    """
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text, encoding="utf-8")
    return load(file)


def spare_command(*arguments: str) -> list[str]:
    """Return the command line that runs `spare` with this interpreter, whatever the working directory contains."""
    return [sys.executable, "-P", "-m", "replica_manager", *arguments]


# -- the cell --------------------------------------------------------------------------------------------------


class LocalCell:
    """A one-machine cell, running or not.

    The object holds only the configuration, so it also works for a cell that another process has started. Methods that
    query a server raise `ControlError` if the server does not answer, unless they state otherwise.
    """

    call_timeout_s = 60.0
    """How long a server may take to answer on its control socket."""

    def __init__(self, config: Config) -> None:
        self.config = config
        self.file = config.path
        self.paths = CellPaths.of(config)

    @property
    def servers(self) -> list[int]:
        """The ids of the servers."""
        return [server.id for server in self.config.server]

    @property
    def addresses(self) -> list[str]:
        """Where clients connect, as `host:port`: the public address of each server, or that of the cell's proxy."""
        if fault_model(self.config.cell).has_proxy:
            return [proxy_address(self.config)[0].text]
        return [server.public_address for server in self.config.server]

    @property
    def client_addresses(self) -> list[Address]:
        """`addresses`, parsed."""
        return [parse_address(address) for address in self.addresses]

    @property
    def network(self) -> CellNetwork:
        """The networks in which the members run."""
        return network_of(self.config)

    @property
    def clients_namespace(self) -> str:
        """The network namespace from which clients reach the cell; empty for a cell on 127.0.0.1."""
        return namespace_name(self.config.cell.name, "clients") if self.config.cell.network == "namespaces" else ""

    def among_clients[ResultT](self, action: Callable[[], ResultT]) -> ResultT:
        """Run `action` in the clients' network. Sockets and processes that it creates stay in that network."""
        return namespaces.call_in(self.clients_namespace, action) if self.clients_namespace else action()

    # -- starting and stopping ---------------------------------------------------------------------------------

    def up(self, report: Reporter = ignore) -> None:
        """Start the cell and return when it serves.

        Raises:
            ControlError, ImageError, NetworkError: it cannot be started; no process is left running.
        """
        bring_up(self.config, self.network, report)

    def down(self, report: Reporter = ignore, *, purge: bool = False) -> None:
        """Stop whatever runs, including what a killed cell left behind; with `purge`, delete the state too.

        Idempotent. In the main thread, Ctrl-C is ignored until the cleanup is complete.

        Raises:
            ControlError: something cannot be removed.
        """
        if threading.current_thread() is threading.main_thread():
            take_down_whole(self.config, self.network, report, purge=purge)
        else:
            take_down(self.config, self.network, plan_down(self.config, purge=purge), report)

    @contextmanager
    def running(self, report: Reporter = ignore) -> Iterator[Self]:
        """Run the cell from an empty state for the duration of the block, then stop it and delete its state."""
        self.down(purge=True)
        try:
            self.up(report)
            yield self
        finally:
            self.down(purge=True)

    def start_member(self, kind: MemberKind, member: int, *options: str) -> None:
        """Start the process of one member, with further command-line `options`; do not wait until it serves."""
        command = proxy_command(self.config) if kind == "proxy" else member_command(kind, member, self.file)
        start_member(self.paths, self.network, kind, member, (*command, *options))

    # -- querying servers --------------------------------------------------------------------------------------

    def status_of(self, server: int) -> Status:
        """Return the status of one server."""
        return self.call(server, Control.status())

    def status_if_any(self, server: int) -> Status:
        """Like `status_of`, but return `NO_STATUS` if the server does not answer."""
        try:
            return self.status_of(server)
        except ControlError:
            return NO_STATUS

    def all_statuses(self) -> list[Status]:
        """Return the status of every server."""
        return [self.status_of(server) for server in self.servers]

    def own_domains(self) -> dict[str, Domain]:
        """Return every domain by name, as reported by the server that hosts it."""
        return {row.domain: row for status in self.all_statuses() for row in status.own_domains}

    @overload
    def call[ResultT](self, server: int, method: Call[ResultT]) -> ResultT: ...
    @overload
    def call(self, server: int, method: str, **parameters: Any) -> Any: ...
    def call(self, server: int, method: Any, **parameters: Any) -> Any:
        """Call a method on a server's control socket and return the result; see `ControlClient.call`."""
        with ControlClient(self.paths.control_socket(server), self.call_timeout_s) as client:
            return client.call(method, **parameters)

    # Programs get a `LocalCell` from `measured_cell`, and rely on `ask`, `status`, `statuses` and `rows` to return
    # plain JSON.

    def ask(self, server: int, method: str = "status", **parameters: Any) -> dict[str, Any]:
        """Like `call`, but return an empty result if the server does not answer or refuses."""
        try:
            return dict(self.call(server, method, **parameters))
        except ControlError:
            return {}

    def status(self, server: int) -> dict[str, Any]:
        """Return the JSON form of `status_of`."""
        return self.status_of(server).document

    def statuses(self) -> list[dict[str, Any]]:
        """Return the JSON form of `all_statuses`."""
        return [self.status(server) for server in self.servers]

    def explain(self, server: int, sequence: int) -> dict[str, Any]:
        """Return what a server knows about a sequence number."""
        return self.call(server, Control.explain(sequence=sequence))

    def leader(self) -> int:
        """Return the server that leads the agreement. Its clients save one network hop."""
        return next(server for server in self.servers if self.status_of(server).is_leader)

    def counters(self) -> dict[str, float]:
        """Return the status counters, summed over all servers."""
        sums: Counter[str] = Counter()
        for status in self.all_statuses():
            sums.update(status.counts)
        return dict(sums)

    def rows(self) -> dict[str, dict[str, Any]]:
        """Return the JSON form of `domains`."""
        return own_domains(self.statuses())

    def domain(self, server: int, role: str) -> str:
        """Return the first domain of `server` that has `role`."""
        return next(row.domain for row in self.status_of(server).own_domains if row.role == role)

    def states(self) -> list[str]:
        """Return the state of every server, or `-` for a server that does not answer."""
        return [self.status_if_any(server).state or "-" for server in self.servers]

    def serves(self) -> bool:
        """Return whether every server answers and reports the state `serving`."""
        return set(self.states()) == {"serving"}

    def is_whole(self) -> bool:
        """Return whether every server serves with exactly the domains that its mode and its service need."""
        try:
            statuses = self.all_statuses()
        except ControlError:
            return False
        if not fault_model(self.config.cell).has_cell_state:
            return all(status.state == "serving" and len(status.domains) == 1 for status in statuses)
        second = "active" if any(status.keeps_server for status in statuses) else "passive"
        roles = ("active", second) if self.config.cell.mode == "spare" else ("active",)
        found = [(row.server, row.role) for status in statuses for row in status.own_domains if row.role != "retired"]
        wanted = [(server, role) for server in self.servers for role in roles]
        return sorted(found) == sorted(wanted) and all(status.state == "serving" for status in statuses)

    def wait_until_whole(self, timeout_s: float = WAIT_TIMEOUT_S) -> float:
        """Wait for `is_whole` and return the seconds that it took.

        Raises:
            NotInTime: the timeout expired.
        """
        return wait_until(self.is_whole, "the cell has its full redundancy", timeout_s)

    # -- events ------------------------------------------------------------------------------------------------

    def events(self, *kinds: str) -> list[dict[str, Any]]:
        """Return the newest `EVENTS_MAX` events of these kinds (default: all), oldest first, as `spare events` does."""
        return [dict(event) for event in read_events(self.config, self.servers, EventQuery(EVENTS_MAX, kinds or None))]

    def newest_events(self) -> dict[int, int]:
        """Return the id of each server's newest event, to pass to `events_since` later."""
        newest = {server: self.call(server, "events", since_id=-1, limit=1) for server in self.servers}
        return {server: events[-1]["id"] if events else 0 for server, events in newest.items()}

    def events_since(self, newest: Mapping[int, int], kinds: Sequence[str] | None = None) -> list[dict[str, Any]]:
        """Return up to `EVENTS_MAX` later events per server, oldest first; skip servers that do not answer."""
        found: list[dict[str, Any]] = []
        for server, since_id in newest.items():
            with suppress(ControlError):
                found += self.call(server, "events", since_id=since_id, limit=EVENTS_MAX, kinds=kinds)
        return sorted(found, key=lambda event: (event["at_us"], event["server"], event["id"]))

    # -- processes ---------------------------------------------------------------------------------------------

    def records(self) -> Sequence[ProcessRecord]:
        """Return the most recent process of every member that was started; some may have exited."""
        return ProcessRecords(self.paths.processes).read()

    def record(self, name: str) -> ProcessRecord:
        """Return the most recent process of the member `name`, such as `server 0` or `witness 0`."""
        return next(record for record in self.records() if record.name == name)

    def manager_process(self, server: int) -> ProcessIdentity:
        """Return the process of a server's replica manager."""
        return self.record(f"server {server}").identity

    def manager_pid(self, server: int) -> int:
        """Return the process id of a server's replica manager."""
        return self.manager_process(server).pid

    def domain_process(self, domain: str) -> ProcessIdentity:
        """Return the process that runs a domain: its QEMU, the first program of its container, or its wrapper.

        Raises:
            LookupError: the domain has no process.
        """
        if self.config.hypervisor.driver == "subprocess":
            # The wrapper is the process that has the domain's channel on its command line.
            pid = find_process(f"unix:{self.paths.runtime('server', server_of(DomainId(domain)))}/{domain}.sock")
            found = None if pid is None else identify(pid)
        else:
            found = find_domains(self.paths).get(domain)
        if found is None:
            raise LookupError(f"no process of {domain}")
        return found

    def domain_pid(self, domain: str) -> int:
        """Return the id of `domain_process`."""
        return self.domain_process(domain).pid

    def processes(self) -> list[ProcessIdentity]:
        """Return the running members, then the virtual machines, then every other process that the cell started."""
        members = [record.identity for record in self.records() if record.is_alive]
        return list({one.pid: one for one in (*members, *find_machines(self.paths), *find_marked(self.paths))}.values())

    def kill(self, *names: str, number: signal.Signals = signal.SIGKILL) -> None:
        """Send a signal to the named members, without waiting for its effect.

        Raises:
            ProcessLookupError: a member has already exited.
        """
        for name in names:
            if not send(self.record(name).identity, number):
                raise ProcessLookupError(f"{name} is not running")


def own_domains(statuses: Sequence[Mapping[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return, by domain name, the rows in which each server reports the domains that it hosts."""
    return {row["domain"]: row for one in statuses for row in one["domains"] if row["server"] == one["server"]}


def kill_and_wait(processes: Sequence[ProcessIdentity]) -> None:
    """Send SIGKILL to all `processes` and wait up to `EXIT_TIMEOUT_S` until they have exited."""
    for process in processes:
        send(process, signal.SIGKILL)
    for process in processes:
        thaw_container_of(process.pid)  # a frozen process does not act on a signal
    wait_until_ended(processes, EXIT_TIMEOUT_S)


# -- waiting ---------------------------------------------------------------------------------------------------


def wait_until(condition: Callable[[], object], what: str, timeout_s: float = WAIT_TIMEOUT_S) -> float:
    """Poll `condition` until it is true and return the seconds that it took.

    Raises:
        NotInTime: the timeout expired; the message contains `what`.
    """
    began_s = time.monotonic()
    if not wait_for(condition, timeout_s, POLL_S):
        raise NotInTime(f"not within {timeout_s:.0f} s: {what}")
    return time.monotonic() - began_s
