"""Resource use: the kernel's counters for processes, network interfaces and processor energy, and their sums.

psutil lacks cancelled writes, peak and swapped memory, and the interfaces of other namespaces, so those come from
`/proc`.

Source: proc(5); Linux, Documentation/power/powercap/powercap.rst.
"""

import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import psutil

# -- the use of a group of processes ---------------------------------------------------------------------------
# Sums the resource use of a group of processes from samples of the machine's process table. Pure.
#
# The kernel adds the use of an exited process to the parent that waits for it. The sum over the living processes and
# the children that they waited for therefore misses only processes that no member of the group waited for. The ledger
# keeps the last sample of those.
#
# Source: proc(5), `cutime` and `cstime` of /proc/pid/stat; Linux, kernel/exit.c (`ioac` of a waited-for child).


class Use(NamedTuple):
    """Cumulative resource use."""

    cpu_s: float = 0.0
    """User and system time."""
    write_bytes: int = 0
    """Bytes written to a disk, including dirty pages that are still in the page cache."""

    def __add__(self, other: object) -> Use:
        assert isinstance(other, Use)
        return Use(self.cpu_s + other.cpu_s, self.write_bytes + other.write_bytes)

    def __sub__(self, other: Use) -> Use:
        return Use(self.cpu_s - other.cpu_s, self.write_bytes - other.write_bytes)


class Process(NamedTuple):
    """One sample of one process."""

    pid: int
    parent: int
    session: int
    started: float
    """The start time. It distinguishes processes with the same pid."""
    own: Use
    waited_for: Use
    """The CPU time of exited children that this process waited for. Their bytes are included in `own`."""

    @property
    def identity(self) -> tuple[int, float]:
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
        self._last: dict[tuple[int, float], Process] = {}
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


# -- the kernel's counters -------------------------------------------------------------------------------------

_KIB = 1024
POWERCAP = Path("/sys/class/powercap")


class Traffic(NamedTuple):
    """The byte counters of one network interface."""

    received: int
    sent: int


def look_at_processes() -> dict[int, Process]:
    """Return all processes, without their written bytes. Processes that exit during the scan are omitted."""
    found = {}
    for process in psutil.process_iter():
        with suppress(psutil.Error, ProcessLookupError), process.oneshot():
            times = process.cpu_times()
            found[process.pid] = Process(
                pid=process.pid,
                parent=process.ppid(),
                session=os.getsid(process.pid),
                started=process.create_time(),
                own=Use(times.user + times.system),
                waited_for=Use(times.children_user + times.children_system),
            )
    return found


def with_writes(process: Process) -> Process:
    """Return `process` with its written bytes, which are 0 if it has exited or access is denied."""
    return process._replace(own=process.own._replace(write_bytes=write_bytes(process.pid)))


def write_bytes(pid: int) -> int:
    """Return the bytes written to disk by a process and by the children that it has waited for."""
    try:
        lines = Path(f"/proc/{pid}/io").read_text().splitlines()
    except OSError:
        return 0
    values = dict(line.split(": ") for line in lines)
    return max(0, int(values["write_bytes"]) - int(values["cancelled_write_bytes"]))


def process_cpu_seconds(pid: int) -> float:
    """Return the user and system time of a process."""
    times = psutil.Process(pid).cpu_times()
    return float(times.user + times.system)


def peak_memory_bytes(pid: int) -> int:
    """Return the peak resident memory of a process. Source: proc(5), `VmHWM` in /proc/pid/status."""
    return _sizes(Path(f"/proc/{pid}/status"))["VmHWM"]


def memory_bytes(pids: Iterable[int], proc: Path = Path("/proc")) -> int:
    """Return the memory that processes occupy. Shared pages are counted proportionally if the kernel reports PSS.

    A page in swap space still counts while the swap cache, zswap or zram holds it, and then with its full size.
    """
    sizes = [_sizes(proc / f"{pid}/smaps_rollup") or _sizes(proc / f"{pid}/status") for pid in pids]
    resident = sum(size.get("Pss", size.get("VmRSS", 0)) for size in sizes)
    swapped = sum(size.get("SwapPss", size.get("VmSwap", 0)) for size in sizes)
    return resident + (round(swapped * _swapped_share_in_memory(proc)) if swapped else 0)


def _swapped_share_in_memory(proc: Path) -> float:
    """Return the share of swapped pages that have not left memory. The kernel reports it only for the whole machine."""
    machine = _sizes(proc / "meminfo")
    areas = (line.split() for line in (proc / "swaps").read_text().splitlines()[1:])
    on_disks = sum(_KIB * int(used) for name, *_, used, _ in areas if not name.startswith("/dev/zram"))
    only_on_disks = on_disks - machine["SwapCached"] - machine.get("Zswapped", 0)
    swapped = sum(_sizes(proc / pid / "status").get("VmSwap", 0) for pid in os.listdir(proc) if pid.isdigit())
    return min(1.0, max(0.0, 1 - only_on_disks / swapped)) if swapped else 0.0


def _sizes(file: Path) -> dict[str, int]:
    try:
        lines = file.read_text(errors="replace").splitlines()
    except OSError:
        return {}
    rows = (line.split() for line in lines if line.endswith(" kB") and not line.startswith("Name:"))
    return {name.rstrip(":"): _KIB * int(size) for name, size, _ in rows}


def traffic_beside(pid: int) -> Mapping[str, Traffic]:
    """Return the counters of all interfaces in a process's network namespace; empty if the process has exited."""
    try:
        lines = Path(f"/proc/{pid}/net/dev").read_text().splitlines()[2:]
    except OSError:
        return {}
    found = {}
    for line in lines:
        name, _, numbers = line.partition(":")
        fields = numbers.split()
        found[name.strip()] = Traffic(int(fields[0]), int(fields[8]))
    return found


class EnergyMeter:
    """Measures the energy that the processor packages have used since its creation, from the RAPL counters."""

    def __init__(self, root: Path = POWERCAP) -> None:
        """Find the packages, `intel-rapl:N`. Their counters already include the subzones, `intel-rapl:N:M`."""
        self._zones = [zone for zone in sorted(root.glob("intel-rapl:*")) if zone.name.count(":") == 1]
        self._last = [_microjoules(zone, "energy_uj") for zone in self._zones]
        self._total_uj = 0

    def joules(self) -> float | None:
        """Return the energy so far, or None if unavailable. Call it at least once per wrap-around of the counters."""
        now = [_microjoules(zone, "energy_uj") for zone in self._zones]
        for number, (before, after) in enumerate(zip(self._last, now, strict=True)):
            if before is None or after is None:
                return None
            wrap = (_microjoules(self._zones[number], "max_energy_range_uj") or 0) if after < before else 0
            self._total_uj += after - before + wrap
        self._last = now
        return self._total_uj / 1e6 if self._zones else None


def _microjoules(zone: Path, name: str) -> int | None:
    try:
        return int((zone / name).read_text())
    except OSError, ValueError:
        return None


def stolen_share(before: tuple[float, float], after: tuple[float, float]) -> float:
    """Return the steal time between two results of `stolen_seconds`, as a percentage of all processor time."""
    passed = after[1] - before[1]
    return round(100 * (after[0] - before[0]) / passed, 2) if passed > 0 else 0.0


def stolen_seconds() -> tuple[float, float]:
    """Return the stolen time and all processor time since boot."""
    times = psutil.cpu_times()
    return times.steal, sum(times) - times.guest - times.guest_nice  # User time includes that of guests.


# -- totals ---------------------------------------------------------------------------------------------------

Sums = Mapping[str, float]
"""Totals by name."""


def difference(after: Sums, before: Sums) -> Sums:
    """Return the increase of each value since `before`."""
    return {name: value - before.get(name, 0) for name, value in after.items()}
