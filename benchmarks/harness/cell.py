"""The cells that benchmarks measure: a plan, its configuration file, and the resources that the running cell uses.

`measured_cell` runs a cell of child processes, containers or virtual machines in any mode. `null_cell` is the special
case that measures replication alone: the key-value service in child processes.
"""

import time
import tomllib
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from benchmarks.harness.environment import python_command
from benchmarks.harness.load.process import LoadProcess
from benchmarks.harness.report import Report
from benchmarks.harness.usage import peak_memory_bytes, process_cpu_seconds
from replica_manager.admin.commands import Checkpoint
from replica_manager.config.schema import TimeoutsSection
from replica_manager.deploy.machine.cell import (
    WAIT_TIMEOUT_S,
    LocalCell,
    NotInTime,
    byzantine_members,
    config_text,
    loopback_members,
    write_config,
)
from replica_manager.protocol.modes import BYZANTINE_MODES, ModeName, mode_of
from replica_manager.protocol.status import Status
from replica_manager.system.directories import data_directory
from replica_manager.system.processes import wait_for
lazy from images.build import build
lazy from images.catalog import Catalog, Image
lazy from replica_manager.cli.image import ProgressLine
lazy from replica_manager.services.site import Site

Driver = Literal["subprocess", "lxc", "libvirt"]
Durability = Literal["sync", "async", "none"]
PassiveMode = Literal["suspended", "running", "stopped"]

HEADER = "# Written by a benchmark. If it crashes, `spare deploy --stop -c` with this file removes the cell.\n"
BOOT_MS = 600_000
"""Emulated machines take minutes to boot on a busy host."""
DATA_SET_START_US = 1_700_000_000_000_000
"""The time at which the data set of the RUBiS images begins. Its auctions end one to seven days later."""
KEY_VALUE_PROGRAM = ("exec_wrapper", "--link", "unix:{channel}", "exec_wrapper.examples.key_value")
"""The module and arguments of a wrapper around the key-value service."""


@dataclass(frozen=True)
class MeasuredService:
    """What the domains of a measured cell run."""

    listen: Literal["framed", "http"]
    command: tuple[str, ...] = ()
    """The wrapper command for child processes; empty if the service runs only from an image."""
    image: str = ""
    """The image for virtual machines and containers, and for child processes if there is no `command`."""
    settings: str = ""
    """Additional lines for `[service]`."""
    injects_faults: bool = False
    """Whether its domains misbehave on command. The cell then needs `fault_injection`."""


KEY_VALUE = MeasuredService("framed", (*python_command(*KEY_VALUE_PROGRAM),), "key-value")
"""In child processes, it keeps its state only in memory."""


@dataclass(frozen=True)
class MeasuredPlan:
    """Describes a cell to measure. Systems that are compared differ only in `mode`."""

    directory: Path
    """For the configuration and the state; the state is removed afterwards. Each cell needs its own directory."""
    mode: ModeName = "spare"
    f: int = 1
    driver: Driver = "subprocess"
    service: MeasuredService = KEY_VALUE
    durability: Durability = "sync"
    images: Path = field(default_factory=lambda: data_directory() / "images")
    """The image directory, for services that run from an image."""
    name: str = "bench"
    """The prefix of the cell's name."""
    network: Literal["loopback", "namespaces"] = "loopback"
    """Applies to child processes. Virtual machines and containers always use namespaces."""
    refresh_updates_max: int = 0
    """`U_max`. Use 0 for the configuration's default, and for modes without passive replicas."""
    stall_start_ms: int = 0
    """0 selects the configuration's default."""
    passive_mode: PassiveMode = "suspended"
    is_supervised: bool = False
    """Whether a supervisor restarts members that exit."""
    orders_reads: bool = False
    """Whether every request gets a log entry and a sequence number, even if it changes nothing."""
    byzantine: Mapping[str, Any] = field(default_factory=dict)
    """Keys of `[byzantine]`."""
    election_ms: int = 0
    """0 selects the configuration's default."""
    crash_ms: int = 0
    """0 selects the configuration's default."""
    gateway: Mapping[str, Any] = field(default_factory=dict)
    """Keys of `[gateway]`."""
    keeps_memory: bool = False
    """Whether passive replicas keep their memory even if the machine has swap space."""
    state_disk_mib: int = 0
    """The size of each member's own disk, whose power can be cut. With 0, members use plain directories."""
    server_count: int = 0
    """If servers may lie. 0 selects the fewest for `f`."""
    repair: str | None = None
    """`[cell] repair`. None selects the configuration's default."""
    cpu_weight_background: float | None = None
    """`[hypervisor] cpu_weight_background`. None selects the configuration's default."""

    @property
    def is_byzantine(self) -> bool:
        """Whether the cell has a proxy, which is then its only client address."""
        return self.mode in BYZANTINE_MODES

    @property
    def is_on_loopback(self) -> bool:
        """Whether members are processes on 127.0.0.1."""
        return self.driver == "subprocess" and self.network == "loopback"


class MeasuredCell(LocalCell):
    """A cell, with the resources that its processes use."""

    def checkpoint(self) -> dict[str, Any]:
        """Compare the states of all domains; return `{"point", "digests"}`."""
        return dict(self.call(0, "checkpoint"))

    def is_done(self) -> bool:
        """Return whether even the slowest active replica has executed every request so far."""
        return are_replicas_done(self.all_statuses())

    def is_memory_settled(self) -> bool:
        """Return whether no passive replica is in the middle of giving memory back, or has yet to be stopped."""
        passive = [row for row in self.own_domains().values() if row.role == "passive"]
        if self.config.cell.passive_mode == "stopped":
            return all(row.power == "stopped" for row in passive)
        return not any(row.memory == "releasing" for row in passive)

    def cpu_seconds(self) -> dict[str, float]:
        """Return the CPU time so far of each replica manager, witness and domain."""
        found = {}
        for record in self.records():
            kind = "manager" if record.kind == "server" else record.kind
            found[f"{kind} {record.member}"] = process_cpu_seconds(record.identity.pid)
        for status in self.all_statuses():
            for row in status.domains:
                if row.cpu_seconds is not None:
                    found[f"{row.role} {row.domain}"] = row.cpu_seconds
        return found

    def manager_memory_bytes(self) -> list[int]:
        """Return the resident memory of each replica manager."""
        return [status.rss_bytes or 0 for status in self.all_statuses()]

    def manager_peer_bytes(self) -> dict[str, int]:
        """Return the bytes that each replica manager has sent to other members so far."""
        return {f"manager {status.server}": int(status.counts["peer_bytes_sent"]) for status in self.all_statuses()}

    def manager_peak_bytes(self) -> dict[str, int]:
        """Return the highest resident memory that each replica manager has had."""
        return {f"manager {server}": peak_memory_bytes(self.manager_pid(server)) for server in self.servers}


def directory_mark(directory: Path) -> str:
    """Return eight hex digits that identify a directory, so that two runs never stop each other's processes."""
    return f"{zlib.crc32(bytes(directory.resolve())):08x}"


@contextmanager
def measured_cell(plan: MeasuredPlan, report: Callable[[str], None]) -> Iterator[MeasuredCell]:
    """Run a new cell; stop it and remove its state afterwards.

    The cell is serving when the block is entered. Clients connect to its `addresses`, and save a hop at the one of
    `leader`. `cpu_seconds` and `all_statuses` return its counters. For the unreplicated service behind the same client
    protocol, see `benchmarks.harness.bare_service`.

    Raises:
        ControlError, ImageError, NetworkError: the cell cannot be started.
    """
    with MeasuredCell(write_config(plan.directory / "cell.toml", cell_text(plan))).running(report) as cell:
        yield cell


def cell_text(plan: MeasuredPlan) -> str:
    """Return the configuration file of the cell."""
    service, images = plan.service, plan.images.absolute()
    has_image = plan.driver != "subprocess" or not service.command
    program = {"image": service.image} if has_image else {"command": service.command}
    document = {
        "fault_injection": service.injects_faults or bool(plan.state_disk_mib),
        "cell": {
            "name": f"{plan.name}-{directory_mark(plan.directory)}",
            "mode": plan.mode,
            "f": plan.f,
            "servers": plan.server_count or None,
            "network": "loopback" if plan.is_on_loopback else "namespaces",
            "state_dir": "cell",
            "restart": "always" if plan.is_supervised else "never",
            "durability": plan.durability,
            "state_disk_mib": plan.state_disk_mib or None,
            "passive_mode": plan.passive_mode if plan.mode == "spare" else None,
            "repair": plan.repair,
        },
        "timeouts": {
            "boot_ms": BOOT_MS,
            "election_ms": plan.election_ms or None,
            "crash_ms": plan.crash_ms or None,
            "stall_start_ms": plan.stall_start_ms or None,
            "stall_max_ms": plan.stall_start_ms if plan.stall_start_ms > TimeoutsSection().stall_max_ms else None,
        },
        **({"gateway": plan.gateway} if plan.gateway else {}),
        # In the Byzantine modes, the time of day could start one in any measurement. The baselines refuse the key.
        **({"recovery": {"interval_s": 0}} if plan.is_byzantine else {}),
        "updates": {"refresh_updates_max": plan.refresh_updates_max or None},
        "hypervisor": hypervisor_section(plan.driver, images)
        | ({"image_dir": images} if has_image else {})
        | {"passive_memory": "keep" if plan.keeps_memory else None}
        | {"cpu_weight_background": plan.cpu_weight_background},
        "service": {
            "listen": service.listen,
            **program,
            "unordered_reads": False if plan.orders_reads else None,
            **tomllib.loads(service.settings),
        },
    }
    return HEADER + config_text(document) + _members_text(plan)


def _members_text(plan: MeasuredPlan) -> str:
    servers, is_http = plan.server_count or mode_of(plan.mode, plan.f).server_count, plan.service.listen == "http"
    if not plan.is_byzantine:
        return loopback_members(servers, servers - 1, is_http=is_http) if plan.is_on_loopback else ""
    if plan.is_on_loopback:
        return byzantine_members(servers, is_http=is_http, **plan.byzantine)
    return config_text({"byzantine": plan.byzantine})


def hypervisor_section(driver: str, images: Path) -> dict[str, Any]:
    """Return `[hypervisor]` for child processes without isolation, or for domains booted from the catalog `images`."""
    return {"driver": driver, **({"isolation": "none"} if driver == "subprocess" else {"image_dir": images})}


def null_cell(
    directory: Path, report: Report, f: int = 1, durability: Durability = "sync", mode: ModeName = "spare"
) -> AbstractContextManager[MeasuredCell]:
    """Run a new cell of child processes with the key-value service; stop it and remove its state afterwards."""
    return measured_cell(MeasuredPlan(directory, mode, f, durability=durability), report)


def report_checkpoint(checkpoint: Checkpoint, report: Report) -> None:
    """Say whether all domains had the same state."""
    verdict = "all states are identical" if checkpoint.is_equal else "STATES DIFFER"
    report(f"checkpoint at position {checkpoint.point}: {verdict}")


# -- waiting for the slowest replica ---------------------------------------------------------------------------
# Makes a session last until the slowest replica is done.
#
# A cell in mode `crash` replies as soon as one replica has executed a request. Its other replicas may fall behind, and
# finish their share after the clients have stopped. That work belongs to the session's throughput and CPU time.

POLL_S = 0.01


def are_replicas_done(statuses: Sequence[Status]) -> bool:
    """Return whether every active replica has executed all requests that any server has delivered, and all reads."""
    delivered = max(status.delivered or 0 for status in statuses)
    active = [row for status in statuses for row in status.own_domains if row.role == "active"]
    if statuses[0].mode in BYZANTINE_MODES:
        return all(row.cursor is not None and row.cursor > delivered for row in active)
    reads = sum(status.reads.get("executing", 0) for status in statuses)
    return not reads and all(row.confirmed is None or row.confirmed >= delivered for row in active)


def run_until_done(load: LoadProcess, load_s: float, is_done: Callable[[], bool]) -> dict[str, Any]:
    """Start a waiting load that sends requests for `load_s`. Return its document once `is_done` returns true.

    If the slowest replica needed additional time, `throughput_rps` is lowered accordingly; see `sustained_rps`.

    Raises:
        LoadFailed: the load failed.
        NotInTime: a replica did not finish.
    """
    began_s = time.monotonic()
    load.begin(load_s)
    _await(is_done)
    drain_s = time.monotonic() - began_s - load_s
    document = load.run()
    _await(is_done)
    clients = document.get("settings", document)["clients"]
    return document | {"throughput_rps": sustained_rps(document["throughput_rps"], clients, load_s, drain_s)}


def sustained_rps(replies_per_s: float, clients: int, load_s: float, drain_s: float) -> float:
    """Return the throughput of the slowest replica, which was done `drain_s` after the last request was sent.

    Even without a backlog, each client may have one request in flight at the end. Their time is not a lag.
    """
    lag_s = max(0.0, drain_s - clients / replies_per_s) if replies_per_s else 0.0
    return round(replies_per_s * load_s / (load_s + lag_s), 3)


def _await(is_done: Callable[[], bool]) -> None:
    if not wait_for(is_done, WAIT_TIMEOUT_S, POLL_S):
        raise NotInTime(f"a replica was still executing requests {WAIT_TIMEOUT_S:.0f} s after the load had ended")


# -- the image -------------------------------------------------------------------------------------------------


def build_image(recipe: str, images: Path, report: Report) -> str:
    """Build the image unless it exists, which takes minutes; return its full name.

    Raises:
        ImageError: the image cannot be built.
    """
    report(f"image {recipe}: building it if needed")
    image_id = build(recipe, Catalog(images), ProgressLine().show).image_id
    report(f"image {image_id}")
    return image_id


def build_site(site: Site, images: Path, report: Report) -> Image:
    """Like `build_image`, for a described service. Return the image."""
    report(f"image {site.description.name}: building it, unless the catalog has it")
    return site.build(Catalog(images), ProgressLine().show)
