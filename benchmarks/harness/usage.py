"""What the kernel says processes, networks and the processor package have used.

Source: proc(5); Linux, Documentation/power/powercap/powercap.rst.
"""

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness.ledger import Process, Use

_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
_KIB = 1024
POWERCAP = Path("/sys/class/powercap")


class Traffic(NamedTuple):
    """Bytes of one network card."""

    received: int
    sent: int


def look_at_processes() -> dict[int, Process]:
    """Return all processes, without what they have written; those that end meanwhile are left out."""
    found = {}
    for name in filter(str.isdigit, os.listdir("/proc")):
        process = _process(int(name))
        if process is not None:
            found[process.pid] = process
    return found


def _process(pid: int) -> Process | None:
    try:
        text = Path(f"/proc/{pid}/stat").read_text(errors="replace")
    except OSError:
        return None
    # The name is in parentheses and may hold any character; the rest is numbers, `state` (field 3) first.
    fields = text.rpartition(")")[2].split()
    own, waited_for = (sum(map(int, fields[at : at + 2])) / _TICKS_PER_S for at in (11, 13))
    return Process(pid, int(fields[1]), int(fields[3]), int(fields[19]), Use(own), Use(waited_for))


def with_writes(process: Process) -> Process:
    """Return the same with the bytes that it has written; 0 for a process that has ended or may not be looked at."""
    return process._replace(own=process.own._replace(write_bytes=write_bytes(process.pid)))


def write_bytes(pid: int) -> int:
    """Return what a process, and the children that it has waited for, have sent to disks."""
    try:
        lines = Path(f"/proc/{pid}/io").read_text().splitlines()
    except OSError:
        return 0
    values = dict(line.split(": ") for line in lines)
    return max(0, int(values["write_bytes"]) - int(values["cancelled_write_bytes"]))


def process_cpu_seconds(pid: int) -> float:
    """Return user and system time of a process.  Source: proc(5), /proc/pid/stat fields 14 and 15."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / _TICKS_PER_S


def peak_memory_bytes(pid: int) -> int:
    """Return the most memory that a process ever had resident.  Source: proc(5), `VmHWM` in /proc/pid/status."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return 1024 * next(int(line.split()[1]) for line in lines if line.startswith("VmHWM:"))


def memory_bytes(pids: Iterable[int]) -> int:
    """Return resident memory; what processes share is counted once, in parts, where the kernel tells."""
    return sum(map(_proportional_bytes, pids))


def _proportional_bytes(pid: int) -> int:
    for file, name in (("smaps_rollup", "Pss:"), ("status", "VmRSS:")):
        try:
            lines = Path(f"/proc/{pid}/{file}").read_text().splitlines()
        except OSError:
            continue
        for line in lines:
            if line.startswith(name):
                return _KIB * int(line.split()[1])
    return 0


def traffic_beside(pid: int) -> Mapping[str, Traffic]:
    """Return the counters of all network cards in the network namespace of a process; empty: it has ended."""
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
    """Energy of the processor packages since the meter was made; the counters of RAPL wrap around."""

    def __init__(self, root: Path = POWERCAP) -> None:
        """Find the packages, `intel-rapl:N`; parts of a package (`intel-rapl:N:M`) are in its sum already."""
        self._zones = [zone for zone in sorted(root.glob("intel-rapl:*")) if zone.name.count(":") == 1]
        self._last = [_microjoules(zone, "energy_uj") for zone in self._zones]
        self._total_uj = 0

    def joules(self) -> float | None:
        """Return the energy so far; None: this machine does not tell.  Ask more often than the counters wrap."""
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
    except (OSError, ValueError):
        return None


def stolen_share(before: tuple[int, int], after: tuple[int, int]) -> float:
    """Return how much of the processors' time, in per cent, the machine did not get between two `stolen_ticks`."""
    passed = after[1] - before[1]
    return round(100 * (after[0] - before[0]) / passed, 2) if passed > 0 else 0.0


def stolen_ticks() -> tuple[int, int]:
    """Return stolen ticks and all ticks since the boot.  Source: proc(5), /proc/stat."""
    fields = [int(word) for word in Path("/proc/stat").read_text().splitlines()[0].split()[1:9]]
    return fields[7], sum(fields)
