"""Cells to be measured, each in one of the modes: `measured_cell` starts one, of child processes or of machines.

`null_cell` is the one with the key-value service in child processes, for measuring replication alone.
"""

import json
import os
import sys
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from replica_manager.admin.control_client import ControlClient
from replica_manager.config.loader import load
from replica_manager.config.paths import CellPaths
from replica_manager.config.schema import Config
from replica_manager.hypervisor.domain_process import find_process
from replica_manager.lab.down import plan_down, take_down, take_down_whole
from replica_manager.lab.loopback_ports import free_port
from replica_manager.lab.network.cell_network import network_of
from replica_manager.lab.up import bring_up
from replica_manager.protocol.modes import ModeName, mode_of
from replica_manager.records.processes import ProcessRecords

Driver = Literal["subprocess", "lxc", "libvirt"]
Durability = Literal["sync", "async", "none"]

TEMPLATE = """# Made by a benchmark; after a crash of it, `spare cell down -c` this file removes everything.
[cell]
name = "{name}-{mark}"
mode = "{mode}"
f = {f}
network = "{network}"
state_dir = "cell"
restart = "never"
durability = "{durability}"

[timeouts]
boot_ms = 600_000
{timeouts}
[hypervisor]
driver = "{driver}"
{hypervisor}

[service]
listen = "{listen}"
"""


@dataclass(frozen=True)
class MeasuredService:
    """What runs in the domains of a cell that is measured."""

    listen: Literal["framed", "http"]
    command: tuple[str, ...] = ()
    """The wrapper's, for child processes; empty: it runs in machines alone."""
    image: str = ""
    """For machines."""
    settings: str = ""
    """More lines of `[service]`."""


KEY_VALUE = MeasuredService(
    "framed",
    (sys.executable, "-P", "-m", "exec_wrapper", "--link", "unix:{channel}", "exec_wrapper.examples.key_value"),
    "key-value",
)
"""Its state is in memory alone, in child processes."""


@dataclass(frozen=True)
class MeasuredPlan:
    """Which cell: systems that are compared differ in `mode` alone."""

    directory: Path
    """For configuration and state; removed afterwards but for the configuration.  Two cells need two."""
    mode: ModeName = "spare"
    f: int = 1
    driver: Driver = "subprocess"
    service: MeasuredService = KEY_VALUE
    durability: Durability = "sync"
    images: Path = Path("var/images")
    """Of machines."""
    name: str = "bench"
    """What the cell's name begins with."""
    network: Literal["loopback", "namespaces"] = "loopback"
    """Of child processes; machines have namespaces."""
    refresh_updates_max: int = 0
    """`U_max`; 0: the configuration's default, and for modes without passive domains."""
    stall_start_ms: int = 0
    """0: the configuration's default."""

    @property
    def is_on_loopback(self) -> bool:
        """Whether members are processes on 127.0.0.1."""
        return self.driver == "subprocess" and self.network == "loopback"


class NullCell:
    """A running cell."""

    def __init__(self, config: Config) -> None:
        """Look at the cell of `config`."""
        self.config = config
        self._paths = CellPaths.of(config)

    @property
    def addresses(self) -> list[str]:
        """Where clients connect, `host:port` per server."""
        return [server.public_address for server in self.config.server]

    def status(self, server: int) -> dict[str, Any]:
        """Return a server's status."""
        with ControlClient(self._paths.control_socket(server), 30.0) as client:
            answer: dict[str, Any] = client.call("status")
            return answer

    def statuses(self) -> list[dict[str, Any]]:
        """Return every server's status."""
        return [self.status(server.id) for server in self.config.server]

    def checkpoint(self) -> dict[str, Any]:
        """Compare the states of all domains; return `{"point", "digests"}`."""
        with ControlClient(self._paths.control_socket(0), 60.0) as client:
            answer: dict[str, Any] = client.call("checkpoint")
            return answer

    def explain(self, server: int, sequence: int) -> dict[str, Any]:
        """Return what a server knows of a sequence number."""
        with ControlClient(self._paths.control_socket(server), 30.0) as client:
            answer: dict[str, Any] = client.call("explain", sequence=sequence)
            return answer

    def manager_pid(self, server: int) -> int:
        """Return the process of a server's manager."""
        records = ProcessRecords(self._paths.processes).read()
        return next(r.identity.pid for r in records if r.kind == "server" and r.member == server)

    def domain_pid(self, domain: str) -> int:
        """Return the process of a domain's wrapper: the one that was given the domain's channel."""
        pid = find_process(f"unix:{self._paths.runtime_dir}/s{domain[1]}/{domain}.sock")
        if pid is None:
            raise LookupError(f"no process of {domain}")
        return pid

    def leader(self) -> int:
        """Return the server that leads the agreement: clients of one server save it a hop."""
        return next(int(status["server"]) for status in self.statuses() if status["is_leader"])

    def cpu_seconds(self) -> dict[str, float]:
        """Return CPU time so far by component: managers, witnesses, domains."""
        found: dict[str, float] = {}
        for record in ProcessRecords(self._paths.processes).read():
            found[f"{'manager' if record.kind == 'server' else record.kind} {record.member}"] = process_cpu_seconds(
                record.identity.pid
            )
        for status in self.statuses():
            for row in status["domains"]:
                if row.get("cpu_seconds") is not None:
                    found[f"{row['role']} {row['domain']}"] = row["cpu_seconds"]
        return found

    def manager_memory_bytes(self) -> list[int]:
        """Return the resident memory of every manager."""
        return [status["rss_bytes"] for status in self.statuses()]


def process_cpu_seconds(pid: int) -> float:
    """Return user and system time of a process.  Source: proc(5), /proc/pid/stat fields 14 and 15."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def peak_memory_bytes(pid: int) -> int:
    """Return the most memory that a process ever had resident.  Source: proc(5), `VmHWM` in /proc/pid/status."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return 1024 * next(int(line.split()[1]) for line in lines if line.startswith("VmHWM:"))


def directory_mark(directory: Path) -> str:
    """Return eight digits that tell directories apart: two runs on one machine must not end each other's processes."""
    return f"{zlib.crc32(bytes(directory.resolve())):08x}"


@contextmanager
def measured_cell(plan: MeasuredPlan, report: Callable[[str], None]) -> Iterator[NullCell]:
    """Run a new cell; end it and remove its state afterwards.

    It serves when this is entered; `addresses` of what it gives are where clients connect, `leader` says which of them
    saves a hop, `cpu_seconds` and `statuses` are what is counted.  The service alone, unreplicated, behind the same
    client protocol is `benchmarks.harness.bare_service`.

    Args:
        plan: which cell.
        report: takes progress lines.

    Raises:
        ControlError, ImageError, NetworkError: the cell cannot be started.
    """
    plan.directory.mkdir(parents=True, exist_ok=True)
    file = plan.directory / "cell.toml"
    file.write_text(cell_text(plan))
    config = load(file)
    network = network_of(config)
    take_down(config, network, plan_down(config, purge=True), lambda _: None)
    try:
        bring_up(config, network, report)
        yield NullCell(config)
    finally:
        take_down_whole(config, network, lambda _: None, purge=True)


def cell_text(plan: MeasuredPlan) -> str:
    """Return the configuration file of the cell."""
    is_small = plan.driver == "subprocess"
    text = TEMPLATE.format(
        timeouts=f"stall_start_ms = {plan.stall_start_ms}\n" if plan.stall_start_ms else "",
        name=plan.name,
        mark=directory_mark(plan.directory),
        mode=plan.mode,
        f=plan.f,
        network="loopback" if plan.is_on_loopback else "namespaces",
        durability=plan.durability,
        driver=plan.driver,
        hypervisor='isolation = "none"' if is_small else f"image_dir = {json.dumps(str(plan.images.absolute()))}",
        listen=plan.service.listen,
    )
    what = {"command": list(plan.service.command)} if is_small else {"image": plan.service.image}
    text += "".join(f"{key} = {json.dumps(value)}\n" for key, value in what.items()) + plan.service.settings
    if plan.refresh_updates_max:
        text += f"\n[updates]\nrefresh_updates_max = {plan.refresh_updates_max}\n"
    return text + (_loopback_members(plan) if plan.is_on_loopback else "")


def _loopback_members(plan: MeasuredPlan) -> str:
    """Return the sections of members with addresses that no other cell has."""
    text = ""
    servers = mode_of(plan.mode, plan.f).server_count
    for server in range(servers):
        text += f"\n[[server]]\nid = {server}\n"
        for key in ("public_address", "private_address", "admin_address"):
            text += f'{key} = "127.0.0.1:{free_port()}"\n'
        if plan.service.listen == "http":
            text += f'framed_address = "127.0.0.1:{free_port()}"\n'
    for witness in range(servers - 1):
        text += f'\n[[witness]]\nid = {witness}\nprivate_address = "127.0.0.1:{free_port()}"\n'
    return text


@contextmanager
def null_cell(
    directory: Path,
    report: Callable[[str], None],
    f: int = 1,
    durability: Durability = "sync",
    mode: ModeName = "spare",
) -> Iterator[NullCell]:
    """Run a new cell of child processes with the key-value service; end it and remove its state afterwards."""
    with measured_cell(MeasuredPlan(directory, mode, f, durability=durability), report) as cell:
        yield cell
