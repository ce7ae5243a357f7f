"""Measures the CPU time, disk writes and memory of a system's components during a time window."""

import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Self

import msgspec

from benchmarks.harness.usage import (
    EnergyMeter,
    FamilyLedger,
    Process,
    Use,
    family_of,
    look_at_processes,
    memory_bytes,
    stolen_seconds,
    stolen_share,
    with_writes,
)
from replica_manager.deploy.machine.cell import wait_until

INTERVAL_S = 1.0
"""The polling interval. A process that exits between polls is counted at least up to the last poll."""
TIMELINE_INTERVAL_S = 0.25


@dataclass(frozen=True)
class Component:
    """A part of a system: one process, or a domain with all its processes."""

    name: str
    role: str
    server: int
    pid: int
    is_family: bool
    """Whether descendant processes count too. False for a manager, whose descendants are its domains."""

    def members(self, processes: dict[int, Process]) -> Iterable[Process]:
        """Return the component's running processes, with their disk writes."""
        if not self.is_family:
            # Exclude the CPU time of reaped children: for a manager, those are domains that have exited.
            return [with_writes(processes[self.pid])._replace(waited_for=Use())] if self.pid in processes else []
        return [with_writes(processes[pid]) for pid in family_of(self.pid, processes)]


class ComponentUse(msgspec.Struct, frozen=True, kw_only=True):
    """The resources that one component of a system used during a load."""

    name: str
    """For example `manager 0`, `s0.g1`, `witness 0` or `service`."""
    role: str
    """`manager`, `witness`, or the role that a domain had when it was first seen, such as `active` or `passive`."""
    server: int
    """The server that runs the component; -1 for a witness."""
    cpu_s: float
    write_bytes: int
    memory_bytes: int
    """Measured at the end of the load."""


class Meter:
    """A context manager that polls the components' resource use in a thread."""

    def __init__(self, components: Sequence[Component], interval_s: float = INTERVAL_S) -> None:
        """Create a meter. It starts counting when the `with` block is entered."""
        self._components = components
        self._interval_s = interval_s
        self._ledgers = {component.name: FamilyLedger() for component in components}
        self._ending = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="meter", daemon=True)
        self._began: dict[str, Use] = {}
        self._now: dict[str, Use] = {}
        self._memory: dict[str, int] = {}
        self.began_s = 0.0
        self.window_s = 0.0
        self.energy_j: float | None = None
        self.steal_percent = 0.0
        self.series: list[tuple[float, dict[str, float]]] = []
        """One entry per poll: the seconds since the start, and each component's CPU time since the start."""

    def __enter__(self) -> Self:
        self._energy = EnergyMeter()
        self._stolen = stolen_seconds()
        self.began_s = time.monotonic()
        self._poll()
        self._began = dict(self._now)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ending.set()
        self._thread.join()
        processes = self._poll()
        self.window_s = time.monotonic() - self.began_s
        self.steal_percent = stolen_share(self._stolen, stolen_seconds())
        for component in self._components:
            pids = (process.pid for process in component.members(processes))
            self._memory[component.name] = memory_bytes(pids)

    def include(self, components: Iterable[Component]) -> None:
        """Add components that started after the meter, with all their use. Call this inside the `with` block."""
        for component in components:
            if component.name not in self._ledgers:
                self._ledgers[component.name] = FamilyLedger()
                self._began[component.name] = Use()
                # Publish the component last, in a single assignment, because the polling thread may be reading.
                self._components = (*self._components, component)

    def uses(self) -> list[ComponentUse]:
        """Return the resource use of each component. Call this after the `with` block."""
        return [self._use(component) for component in self._components]

    def _use(self, component: Component) -> ComponentUse:
        used = self._now[component.name] - self._began[component.name]
        return ComponentUse(
            name=component.name,
            role=component.role,
            server=component.server,
            cpu_s=round(used.cpu_s, 3),
            write_bytes=used.write_bytes,
            memory_bytes=self._memory[component.name],
        )

    def _watch(self) -> None:
        while not self._ending.wait(self._interval_s):
            self._poll()

    def _poll(self) -> dict[int, Process]:
        at_s = time.monotonic() - self.began_s
        processes = look_at_processes()
        for component in self._components:
            self._now[component.name] = self._ledgers[component.name].record(component.members(processes))
        began = self._began or self._now
        row = {name: round(use.cpu_s - began[name].cpu_s, 3) for name, use in self._now.items()}
        self.series.append((round(at_s, 3), row))
        self.energy_j = self._energy.joules()
        return processes


@contextmanager
def metered(components: Sequence[Component], is_done: Callable[[], bool]) -> Iterator[Meter]:
    """Meter one session of load, and the time afterwards until the slowest replica `is_done`.

    Raises:
        NotInTime: a replica does not finish.
    """
    os.sync()  # Otherwise this session would pay for the previous system's unflushed writes.
    with Meter(components) as meter:
        yield meter
        wait_until(is_done, "every replica has executed the requests")


def load_average() -> list[float]:
    """Return the machine's load average, rounded."""
    return [round(value, 2) for value in os.getloadavg()]
