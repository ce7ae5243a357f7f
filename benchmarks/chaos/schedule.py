"""The keys of a schedule file. `schedule_check` reads and validates it."""

from dataclasses import dataclass
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from benchmarks.chaos.fault_kinds import FaultName
from replica_manager.config.value_types import CrashMilliseconds, DiskMib, Faults, Milliseconds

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
