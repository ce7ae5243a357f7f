"""Sums the resource use of a group of processes from samples of the machine's process table. Pure.

The kernel adds the use of an exited process to the parent that waits for it. The sum over the living processes and the
children that they waited for therefore misses only processes that no member of the group waited for. The ledger keeps
the last sample of those.

Source: proc(5), `cutime` and `cstime` of /proc/pid/stat; Linux, kernel/exit.c (`ioac` of a waited-for child).
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple


class Use(NamedTuple):
    """Cumulative resource use."""

    cpu_s: float = 0.0
    """User and system time."""
    write_bytes: int = 0
    """Bytes written to a disk, including dirty pages that are still in the page cache."""

    def __add__(self, other: object) -> "Use":
        assert isinstance(other, Use)
        return Use(self.cpu_s + other.cpu_s, self.write_bytes + other.write_bytes)

    def __sub__(self, other: "Use") -> "Use":
        return Use(self.cpu_s - other.cpu_s, self.write_bytes - other.write_bytes)


class Process(NamedTuple):
    """One sample of one process."""

    pid: int
    parent: int
    session: int
    started: int
    """The start time in clock ticks since boot. It distinguishes processes with the same pid."""
    own: Use
    waited_for: Use
    """The CPU time of exited children that this process waited for. Their bytes are included in `own`."""

    @property
    def identity(self) -> tuple[int, int]:
        """A pair that is unique to this process."""
        return self.pid, self.started

    @property
    def total(self) -> Use:
        """The use of this process and of the children that it waited for."""
        return self.own + self.waited_for


def family_of(root: int, processes: Mapping[int, Process]) -> set[int]:
    """Return a domain's processes: the session that `root` leads, and all descendants, even in other sessions."""
    children: dict[int, list[int]] = {}
    for process in processes.values():
        children.setdefault(process.parent, []).append(process.pid)
    waiting = [root, *(process.pid for process in processes.values() if process.session == root)]
    found: set[int] = set()
    while waiting:
        pid = waiting.pop()
        if pid in processes and pid not in found:
            found.add(pid)
            waiting += children.get(pid, ())
    return found


class FamilyLedger:
    """Accumulates the use of one process family across samples. The sum does not decrease when processes exit."""

    def __init__(self) -> None:
        """Start with no samples."""
        self._last: dict[tuple[int, int], Process] = {}
        self._lost = Use()

    def record(self, members: Iterable[Process]) -> Use:
        """Record one sample of all living members; return the total so far."""
        now = {process.identity: process for process in members}
        living = {process.pid for process in now.values()}
        for identity, process in self._last.items():
            if identity not in now and not self._is_booked(process, living):
                self._lost += process.total
        self._last = now
        return sum((process.total for process in now.values()), self._lost)

    def _is_booked(self, ended: Process, living: set[int]) -> bool:
        """Return whether a living ancestor has inherited the use of an exited process, directly or through others."""
        parents = {process.pid: process.parent for process in self._last.values()}
        pid: int | None = ended.parent
        while pid in parents:
            if pid in living:
                return True
            pid = parents[pid]
        return False
