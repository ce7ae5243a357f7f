"""Reads the resource usage and state of a domain's process, and sets its priority.

Source: proc(5), sched(7), getpriority(2).
"""

import math
import os
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psutil

QEMU_NAMES: Final = ("qemu-system", "qemu-kvm")
"""Prefixes of the name of the QEMU executable. Red Hat distributions use the second."""

_WEIGHT_PER_NICE_STEP: Final = 1.25
"""One nice level changes the share of a busy CPU by a factor of 1.25. Source: sched(7), `sched_prio_to_weight`."""
NICE_MAX: Final = 10
"""A tenth of the normal share. With less, a booting domain starves: at nice 19 it never gets ready on busy cores."""
_NICE_LOWEST: Final = 19
"""The nice level with the lowest priority. Source: setpriority(2)."""
_AUTOGROUP_TRIES: Final = 10


@dataclass(frozen=True, slots=True)
class ProcessUsage:
    """The resource usage and state of a process."""

    cpu_seconds: float
    """User and system time of all its threads, including exited ones, with a resolution of 10 ms."""
    memory_bytes: int
    """Resident memory."""
    state: str
    """One of psutil's `STATUS_` constants."""
    written_bytes: int | None = None
    """See the function `written_bytes`. None if unknown."""


NOTHING_USED: Final = ProcessUsage(0.0, 0, "")


def stat_fields(pid: int) -> list[str]:
    """Return the fields of `/proc/PID/stat` from `state` (field 3) on; none if the process does not exist."""
    try:
        with open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
            # The command name is in parentheses and may contain any character.
            return file.read(4096).rpartition(b")")[2].decode().split()
    except FileNotFoundError, ProcessLookupError:
        return []


def process_usage(pid: int) -> ProcessUsage | None:
    """Return the resource usage of process `pid`, or None if it does not exist."""
    try:
        process = psutil.Process(pid)
        with process.oneshot():
            times = process.cpu_times()
            cpu_seconds = round(times.user + times.system, 2)
            return ProcessUsage(cpu_seconds, process.memory_info().rss, process.status(), written_bytes(pid))
    except psutil.NoSuchProcess:
        return None


def written_bytes(pid: int) -> int | None:
    """Return the bytes that a process and its reaped children have written to disk, or None if that is unreadable.

    The kernel counts a page when it becomes dirty. Writes to tmpfs are therefore not included, and a page that is
    overwritten before it reaches the disk counts once. Source: proc(5), `io`, `write_bytes`.
    """
    try:
        return int(psutil.Process(pid).io_counters().write_bytes)
    except psutil.Error, AttributeError:  # The method is missing if the kernel does not count.
        return None


def parent_of(pid: int) -> int | None:
    """Return the parent of process `pid`, or None if the process does not exist.

    Each suspension of a domain asks this of all processes, for which psutil needs twice the time.
    """
    return int(fields[1]) if (fields := stat_fields(pid)) else None


def namespace_pids(pid: int) -> list[int]:
    """Return a process's PID in each of its PID namespaces, outermost first. Empty if the process does not exist."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text(errors="replace").splitlines()
    except FileNotFoundError, ProcessLookupError:
        return []
    return [int(number) for line in lines if line.startswith("NSpid:") for number in line.split()[1:]]


def find_process(argument: str) -> int | None:
    """Return a process that has `argument` on its command line, or None.

    Searching for the UUID of a domain's run finds its QEMU process, even if libvirtd started it.
    """
    for pid in psutil.pids():
        with suppress(psutil.Error):
            if argument in psutil.Process(pid).cmdline():
                return int(pid)
    return None


def niceness_of(weight: float) -> int:
    """Return the nice increment that yields `weight` (0 < weight ≤ 1) of the normal share, at most `NICE_MAX`.

    Raises:
        ValueError: `weight` is out of range.
    """
    if not 0 < weight <= 1:
        raise ValueError(f"a CPU weight must be above 0 and at most 1, not {weight}")
    return min(NICE_MAX, round(-math.log(weight) / math.log(_WEIGHT_PER_NICE_STEP)))


def set_niceness(pid: int, steps: int) -> None:
    """Set all threads of a domain's process to a nice level `steps` above that of this process.

    If the process leads a process group, the whole group is changed, because a service has child processes. So is its
    session's autogroup, if the kernel uses autogroups. The level is relative because domains inherit the server's
    level: if the server itself is niced, an absolute level could put a booting domain ahead of the serving ones.

    Raises:
        OSError: the change is not permitted, or the process has exited.
    """
    nice = min(_NICE_LOWEST, os.getpriority(os.PRIO_PROCESS, 0) + steps)
    if os.getpgid(pid) == pid:
        os.setpriority(os.PRIO_PGRP, pid, nice)
    done: set[str] = set()
    # A thread that is created during the loop may inherit the old level, so repeat until no new thread appears.
    while new := {entry for entry in os.listdir(f"/proc/{pid}/task") if entry not in done}:
        for thread in new:
            with suppress(ProcessLookupError):
                os.setpriority(os.PRIO_PROCESS, int(thread), nice)
        done |= new
    autogroup = Path(f"/proc/{pid}/autogroup")
    if autogroup.exists() and os.getsid(pid) != os.getsid(0):
        # With autogroups (sched(7)), a nice level applies only within a session, and each domain has its own session.
        # The server's own session must keep its level.
        _set_autogroup(autogroup, steps)


def _set_autogroup(file: Path, steps: int) -> None:
    """Set an autogroup's nice level, with retries: without CAP_SYS_ADMIN the host allows only one change per 0.1 s."""
    for _ in range(_AUTOGROUP_TRIES - 1):
        try:
            file.write_text(str(steps))
        except BlockingIOError:
            time.sleep(0.1)
        else:
            return
    file.write_text(str(steps))
