"""The keys of a schedule file, and how it is read and validated."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from benchmarks.chaos.fault_kinds import KINDS, FaultName, Mechanism, Place
from replica_manager.config.decode import decode_as
from replica_manager.config.findings import ConfigError, Finding, Report
from replica_manager.config.loader import parse, read_text
from replica_manager.config.positions import KeyPath
from replica_manager.config.schema import CELL_NAME_PATTERN, CrashMilliseconds, DiskMib, Faults, Milliseconds

Seconds = Annotated[float, Meta(ge=0, le=3600)]
"""At most an hour; a larger value is probably in the wrong unit."""
Clients = Annotated[int, Meta(ge=1, le=1000)]
Scale = Annotated[float, Meta(ge=0, le=10)]
Updates = Annotated[int, Meta(ge=1, le=100_000)]
Ordinal = Annotated[int, Meta(ge=1, le=1_000_000)]
Times = Annotated[int, Meta(ge=0, le=1_000_000)]
Amount = Annotated[int, Meta(ge=0, le=1_000_000)]
Offset = Annotated[int, Meta(ge=-86_400, le=86_400)]

Direction = Literal["both", "in", "out"]
Network = Literal["private", "public"]


class CellPart(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`[cell]`: the cell under test."""

    service: Literal["rubis", "key-value"]
    f: Faults = 1
    driver: Literal["libvirt", "subprocess"] = "libvirt"
    refresh_updates_max: Updates = 20
    """Updates per refresh of a passive replica (`U_max`)."""
    state_disk_mib: DiskMib = 0
    """The size of each server's own file system. `fill-disk` needs one."""
    crash_ms: CrashMilliseconds = 4000
    """How long a server may be silent before it is considered crashed."""
    stall_start_ms: Milliseconds = 250
    """The minimum time that a vote may lag behind another domain's. Emulated machines are about ten times slower."""
    state_ms: Milliseconds = 120_000
    """How long a snapshot transfer may make no progress. A hanging domain delays a repair by this time."""


class LoadPart(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`[load]`: the bidding mix of RUBiS, or recorded reads and writes of a key-value store."""

    clients: Clients
    think_time_scale: Scale = 0.5
    """RUBiS only: scales the think times, whose mean is 7 s."""
    pause_s: Seconds = 0.02
    """Key-value only: the mean pause between two requests of a client."""


class FaultPart(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`[[step.fault]]`: one fault."""

    kind: FaultName
    target: str
    """A domain (`s1.active`, `s1.passive`) or a server (`s1`, `leader`, `follower`)."""
    first: Ordinal = 1
    """A misbehaving domain acts at its `first` opportunity, then at every `every`-th, `times` times (0: no limit)."""
    every: Ordinal = 1
    times: Times = 0
    amount: Amount = 0
    """Milliseconds for `slow`, frames for `flood`, bytes for `garbage`. 0 selects the default."""
    duration_s: Seconds = 8.0
    """How long a manager stays frozen, a network cut, a disk full, or a clock wrong."""
    restart_after_s: Seconds = 1.0
    """The delay before killed processes are restarted."""
    offset_s: Offset = 3600
    """`step-clock`: the offset that is added to the clock."""
    network: Network = "private"
    direction: Direction = "both"
    """`cut`: drop what the server receives (`in`), what it sends (`out`), or both."""


class StepPart(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """`[[step]]`: simultaneous faults, followed by a wait for full redundancy."""

    fault: list[FaultPart] = []
    lead_s: Seconds = 1.0
    """How long the load runs before the faults."""
    evidence_s: Seconds = 60.0
    """The time limit for an event to prove each fault."""
    redundancy_s: Seconds = 300.0
    """The time limit from the faults to full redundancy."""


class Schedule(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """A complete schedule file."""

    cell: CellPart
    load: LoadPart
    name: str = "chaos"
    seed: int = 1
    settle_s: Seconds = 2.0
    """How long the load continues after the last step."""
    step: list[StepPart] = []

    @property
    def faults(self) -> list[FaultPart]:
        """The faults of all steps, in order."""
        return [fault for step in self.step for fault in step.fault]

    @property
    def limit_s(self) -> float:
        """The longest time that all steps together may take."""
        return sum(step.lead_s + step.redundancy_s for step in self.step) + self.settle_s


@dataclass(frozen=True, slots=True)
class Target:
    """The server or domain that a fault is injected into."""

    server: int
    domain: str = ""
    """Empty if the target is the server itself."""

    @property
    def name(self) -> str:
        """The domain's name, or the server's, such as `s0`."""
        return self.domain or f"s{self.server}"


# -- reading and checking --------------------------------------------------------------------------------------
# Reads a schedule and reports all its errors at once, with line numbers.

SHIPPED = Path(__file__).parent / "schedules"
_DOMAIN = re.compile(r"s(?P<server>\d+)\.(?P<role>active|passive)")
_SERVER = re.compile(r"s(?P<server>\d+)|leader|follower")
_FORMS = {Place.DOMAIN: _DOMAIN, Place.SERVER: _SERVER}
_PASSIVE_TOO = frozenset(("crash", "hang", "slow", "stop-domain"))
"""The faults that can affect a passive replica. It only applies updates, so it has no replies to falsify."""


def find_schedule(name: str) -> Path:
    """Return the file `name` if it exists, otherwise the shipped schedule of that name."""
    shipped = SHIPPED / f"{name}.toml"
    return shipped if not Path(name).exists() and shipped.exists() else Path(name)


def load_schedule(path: Path) -> Schedule:
    """Return the schedule in `path`.

    Raises:
        ConfigError: the file cannot be read or is invalid; `findings` lists all errors.
    """
    text = read_text(path)
    if isinstance(text, Finding):
        if not path.exists():
            shipped = ", ".join(sorted(file.stem for file in SHIPPED.glob("*.toml")))
            text = replace(text, suggestion=f"specify a file, or one of the shipped schedules: {shipped}")
        raise ConfigError(str(path), [text])
    schedule, report = examine(text)
    if report.findings:
        raise ConfigError(str(path), report.in_file_order())
    return schedule


def examine(text: str) -> tuple[Schedule, Report]:
    """Parse `text`; return the schedule and all its errors. Pure."""
    values, report = parse(text)
    if report.findings:
        return decode_as(Schedule, {}, Report()), report
    schedule = decode_as(Schedule, values, report)
    if not re.fullmatch(CELL_NAME_PATTERN, schedule.name):
        hint = "use at most 24 characters: a-z, 0-9, and hyphens between them"
        report.error(("name",), f"{schedule.name!r} is not a valid cell name", hint)
    if not schedule.step:
        report.error(("step",), "a schedule needs a step", "add [[step]], followed by [[step.fault]]")
    if schedule.cell.driver == "subprocess" and schedule.cell.service == "rubis":
        report.error(("cell", "driver"), "RUBiS needs virtual machines", 'driver = "libvirt"')
    if schedule.cell.driver == "libvirt" and schedule.cell.service == "key-value":
        message = "the key-value service needs child processes, because its data cannot be read from virtual machines"
        report.error(("cell", "driver"), message, 'driver = "subprocess"')
    for index, step in enumerate(schedule.step):
        _check_step(schedule, ("step", index), step.fault, report)
    return schedule, report


def _check_step(schedule: Schedule, path: KeyPath, faults: Sequence[FaultPart], report: Report) -> None:
    if not faults:
        report.error(path, "a step needs a fault", "add [[step.fault]] below it")
    if len(faults) > schedule.cell.f:
        message = f"the step has {len(faults)} simultaneous faults, but the cell tolerates {schedule.cell.f}"
        report.error(path, message, "spread them over more steps", uses=(("cell", "f"),))
    targets = [fault.target for fault in faults]
    for index, fault in enumerate(faults):
        fault_path: KeyPath = (*path, "fault", index)
        _check_target(schedule, fault, fault_path, report)
        _check_needs(schedule, fault, fault_path, report)
        if fault.target in targets[:index]:
            report.error((*fault_path, "target"), f"{fault.target} is the target of two faults in this step")


def _check_target(schedule: Schedule, fault: FaultPart, path: KeyPath, report: Report) -> None:
    place = KINDS[fault.kind].place
    match = _FORMS[place].fullmatch(fault.target)
    if match is None:
        report.error((*path, "target"), f"the target of `{fault.kind}` must be {place.value}, not {fault.target!r}")
        return
    server = match["server"]
    if server is not None and int(server) > schedule.cell.f:
        message = f"there is no server {server}: a cell with f = {schedule.cell.f} has {schedule.cell.f + 1} servers"
        report.error((*path, "target"), message, "servers are numbered from s0", uses=(("cell", "f"),))
    if fault.target.endswith(".passive") and fault.kind not in _PASSIVE_TOO:
        report.error((*path, "target"), f"`{fault.kind}` cannot affect a passive replica", "choose an active domain")


def _check_needs(schedule: Schedule, fault: FaultPart, path: KeyPath, report: Report) -> None:
    mechanism = KINDS[fault.kind].mechanism
    if mechanism is Mechanism.DISK and not schedule.cell.state_disk_mib:
        hint = "set state_disk_mib = 64 or more in [cell]"
        report.error((*path, "kind"), f"`{fault.kind}` needs a separate disk for each server", hint)
    if mechanism is not Mechanism.IMAGE:
        return
    if schedule.cell.service != "rubis":
        report.error((*path, "kind"), f"`{fault.kind}` is available only for RUBiS", 'service = "rubis"')
    if path[1] != 0:
        hint = "move it there: the fault is present from the server's first boot"
        report.error((*path, "kind"), f"`{fault.kind}` must be in the first step", hint)
    if not fault.target.startswith("s"):
        message = "the target must be a numbered server, because the image is chosen before a leader is elected"
        report.error((*path, "target"), message, "s1")
