"""CPU time of a domain by kind of process: wrapper, web server, application server, database."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from pathlib import Path

from benchmarks.harness.ledger import Process, family_of

Sums = Mapping[str, float]
"""Totals by name."""
WRAPPER, APPLICATION_SERVER = "wrapper", "application server"
KINDS: Mapping[str, str] = {"nginx": "web server", "python": APPLICATION_SERVER, "mariadbd": "database"}
"""The kind of a process by the prefix of its name. The wrapper is also Python, but is the session leader."""


def cpu_by_kind(leader: int, processes: Mapping[int, Process]) -> Sums:
    """Return the seconds of CPU time that a domain's processes have used so far; `leader` is its wrapper."""
    return added({kind_of(pid, leader): processes[pid].total.cpu_s} for pid in family_of(leader, processes))


def kind_of(pid: int, leader: int) -> str:
    """Return the kind of a process in the domain whose wrapper is `leader`."""
    if pid == leader:
        return WRAPPER
    try:
        name = Path(f"/proc/{pid}/comm").read_text().strip()
    except OSError:
        return "ended"
    return next((kind for start, kind in KINDS.items() if name.startswith(start)), name)


def added(sums: Iterable[Sums]) -> Sums:
    """Add up the values of each name."""
    found: defaultdict[str, float] = defaultdict(float)
    for one in sums:
        for name, value in one.items():
            found[name] += value
    return found


def difference(after: Sums, before: Sums) -> Sums:
    """Return the increase of each value since `before`."""
    return {name: value - before.get(name, 0.0) for name, value in after.items()}
