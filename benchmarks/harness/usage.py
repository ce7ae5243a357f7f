"""Reads the kernel's counters for processes, network interfaces and processor energy.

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
    """The byte counters of one network interface."""

    received: int
    sent: int


def look_at_processes() -> dict[int, Process]:
    """Return all processes, without their written bytes. Processes that exit during the scan are omitted."""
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
    # The name is in parentheses and may contain any character. The fields after it start with `state` (field 3).
    fields = text.rpartition(")")[2].split()
    own, waited_for = (sum(map(int, fields[at : at + 2])) / _TICKS_PER_S for at in (11, 13))
    return Process(pid, int(fields[1]), int(fields[3]), int(fields[19]), Use(own), Use(waited_for))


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
    """Return the user and system time of a process. Source: proc(5), /proc/pid/stat fields 14 and 15."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / _TICKS_PER_S


def peak_memory_bytes(pid: int) -> int:
    """Return the peak resident memory of a process. Source: proc(5), `VmHWM` in /proc/pid/status."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return 1024 * next(int(line.split()[1]) for line in lines if line.startswith("VmHWM:"))


def memory_bytes(pids: Iterable[int]) -> int:
    """Return the total resident memory. Shared pages are counted proportionally if the kernel reports PSS."""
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
    except (OSError, ValueError):
        return None


def stolen_share(before: tuple[int, int], after: tuple[int, int]) -> float:
    """Return the steal time between two results of `stolen_ticks`, as a percentage of all processor time."""
    passed = after[1] - before[1]
    return round(100 * (after[0] - before[0]) / passed, 2) if passed > 0 else 0.0


def stolen_ticks() -> tuple[int, int]:
    """Return the stolen ticks and all ticks since boot. Source: proc(5), /proc/stat."""
    fields = [int(word) for word in Path("/proc/stat").read_text().splitlines()[0].split()[1:9]]
    return fields[7], sum(fields)
