"""Counts what the parts of a system use from one moment to another, and over time."""

import os
import threading
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Self

from benchmarks.evaluation.samples import ComponentUse
from benchmarks.harness.ledger import FamilyLedger, Process, Use, family_of
from benchmarks.harness.usage import (
    EnergyMeter,
    look_at_processes,
    memory_bytes,
    stolen_share,
    stolen_ticks,
    with_writes,
)

INTERVAL_S = 1.0
"""Between two looks: what ends between them is still remembered as it was at the last one."""
TIMELINE_INTERVAL_S = 0.25


@dataclass(frozen=True)
class Component:
    """A part of a system: one process, or a domain with all its processes."""

    name: str
    role: str
    server: int
    pid: int
    is_family: bool
    """Whether descendants belong to it.  A manager's are its domains, and not its own."""

    def members(self, processes: dict[int, Process]) -> Iterable[Process]:
        """Return its living processes, with what they have written."""
        if not self.is_family:
            # Not what it has waited for: that would be a domain that ended.
            return [with_writes(processes[self.pid])._replace(waited_for=Use())] if self.pid in processes else []
        return [with_writes(processes[pid]) for pid in family_of(self.pid, processes)]


class Meter:
    """Counts while it is entered; a context manager."""

    def __init__(self, components: Sequence[Component], interval_s: float = INTERVAL_S) -> None:
        """Nothing is counted before `with`."""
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
        """Seconds since the beginning, and CPU time until then, by component."""

    def __enter__(self) -> Self:
        self._energy = EnergyMeter()
        self._stolen = stolen_ticks()
        self.began_s = time.monotonic()
        self._look()
        self._began = dict(self._now)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ending.set()
        self._thread.join()
        processes = self._look()
        self.window_s = time.monotonic() - self.began_s
        self.steal_percent = stolen_share(self._stolen, stolen_ticks())
        for component in self._components:
            pids = (process.pid for process in component.members(processes))
            self._memory[component.name] = memory_bytes(pids)

    def include(self, components: Iterable[Component]) -> None:
        """Count those that came meanwhile, too, with all that they have used; call it before the end of `with`."""
        for component in components:
            if component.name not in self._ledgers:
                self._ledgers[component.name] = FamilyLedger()
                self._began[component.name] = Use()
                # Last, and as a whole: the thread may be looking.
                self._components = (*self._components, component)

    def uses(self) -> list[ComponentUse]:
        """Return what every component used; call it after `with`."""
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
            self._look()

    def _look(self) -> dict[int, Process]:
        at_s = time.monotonic() - self.began_s
        processes = look_at_processes()
        for component in self._components:
            self._now[component.name] = self._ledgers[component.name].record(component.members(processes))
        began = self._began or self._now
        row = {name: round(use.cpu_s - began[name].cpu_s, 3) for name, use in self._now.items()}
        self.series.append((round(at_s, 3), row))
        self.energy_j = self._energy.joules()
        return processes


def load_average() -> list[float]:
    """Return the machine's load average, rounded."""
    return [round(value, 2) for value in os.getloadavg()]
