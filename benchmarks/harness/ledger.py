"""What a group of processes has used, from looks at all processes of the machine.  Pure.

The kernel adds what an ended process has used to the parent that waits for it; so the sum over living processes, each
with what it has waited for, misses nothing but processes that nobody of the group waited for.  Those are remembered.

Source: proc(5), `cutime` and `cstime` of /proc/pid/stat; Linux, kernel/exit.c (`ioac` of a waited-for child).
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple


class Use(NamedTuple):
    """Sums since the beginning."""

    cpu_s: float = 0.0
    """User and system time."""
    write_bytes: int = 0
    """Bytes that were sent to a disk, or are in the page cache to be."""

    def __add__(self, other: object) -> "Use":
        assert isinstance(other, Use)
        return Use(self.cpu_s + other.cpu_s, self.write_bytes + other.write_bytes)

    def __sub__(self, other: "Use") -> "Use":
        return Use(self.cpu_s - other.cpu_s, self.write_bytes - other.write_bytes)


class Process(NamedTuple):
    """One process at one look."""

    pid: int
    parent: int
    session: int
    started: int
    """Clock ticks since the machine's boot; tells processes apart that had the same id."""
    own: Use
    waited_for: Use
    """Of children that ended and were waited for; CPU time alone, bytes are in `own`."""

    @property
    def identity(self) -> tuple[int, int]:
        """What no other process has."""
        return self.pid, self.started

    @property
    def total(self) -> Use:
        """Everything that is booked on it."""
        return self.own + self.waited_for


def family_of(root: int, processes: Mapping[int, Process]) -> set[int]:
    """Return a domain's processes: the session that it leads, and all descendants, also in sessions of their own."""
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
    """The use of one family over many looks; never falls, whoever ends."""

    def __init__(self) -> None:
        """Nobody was seen yet."""
        self._last: dict[tuple[int, int], Process] = {}
        self._lost = Use()

    def record(self, members: Iterable[Process]) -> Use:
        """Take one look at all living members; return the sum so far."""
        now = {process.identity: process for process in members}
        living = {process.pid for process in now.values()}
        for identity, process in self._last.items():
            if identity not in now and not self._is_booked(process, living):
                self._lost += process.total
        self._last = now
        return sum((process.total for process in now.values()), self._lost)

    def _is_booked(self, ended: Process, living: set[int]) -> bool:
        """Whether an ancestor lives that has waited for it, or for who had waited for it."""
        parents = {process.pid: process.parent for process in self._last.values()}
        pid: int | None = ended.parent
        while pid in parents:
            if pid in living:
                return True
            pid = parents[pid]
        return False
