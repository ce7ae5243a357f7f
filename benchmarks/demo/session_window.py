"""Measures what a cell used between two moments: CPU time, disk writes, refreshes, and time paused."""

import time
from dataclasses import dataclass
from statistics import fmean
from typing import Any

from replica_manager.lab.cell import LocalCell, own_domains

OBSERVATION_AGE_S = 1.2
"""Managers query the hypervisor once a second, so after this delay their figures are current."""


@dataclass(frozen=True)
class Moment:
    """The cell's counters at one time."""

    at_s: float
    statuses: tuple[dict[str, Any], ...]

    @property
    def domains(self) -> dict[str, dict[str, Any]]:
        """The status of each domain that is not retired, as reported by its own server."""
        return {name: row for name, row in own_domains(self.statuses).items() if row["role"] != "retired"}


def look_now(cell: LocalCell) -> Moment:
    """Return the current counters of all servers."""
    time.sleep(OBSERVATION_AGE_S)
    statuses = cell.statuses()
    return Moment(time.monotonic(), tuple(statuses))


def window_figures(before: Moment, after: Moment) -> dict[str, Any]:
    """Return the resources used between two moments."""
    domains = {}
    for name, row in after.domains.items():
        old = before.domains.get(name, {})
        domains[name] = {
            "role": row["role"],
            "cpu_seconds": _difference(row, old, "cpu_seconds"),
            "suspended_seconds": _difference(row, old, "suspended_seconds"),
            "written_bytes": _difference(row, old, "written_bytes"),
        }
    pairs = list(zip(before.statuses, after.statuses, strict=True))
    return {
        "window_s": round(after.at_s - before.at_s, 1),
        "cpu_seconds": {
            **{name: figures["cpu_seconds"] for name, figures in domains.items()},
            **{f"manager {new['server']}": round(new["cpu_seconds"] - old["cpu_seconds"], 2) for old, new in pairs},
        },
        "suspended_seconds": {
            name: figures["suspended_seconds"] for name, figures in domains.items() if figures["role"] == "passive"
        },
        "written_bytes": {name: int(figures["written_bytes"]) for name, figures in domains.items()},
        "refreshes": {
            f"s{new['server']}": new["refreshes"] - old["refreshes"] for old, new in pairs if "refreshes" in new
        },
        "roles": {name: figures["role"] for name, figures in domains.items()},
        "passive_cpu_share": _passive_share(domains),
        "counters": {
            f"s{new['server']}": {
                key: round(value - old["counters"].get(key, 0), 3) for key, value in new["counters"].items()
            }
            for old, new in pairs
        },
    }


def _difference(row: dict[str, Any], old: dict[str, Any], key: str) -> float:
    return round(float(row.get(key) or 0.0) - float(old.get(key) or 0.0), 2)


def _passive_share(domains: dict[str, dict[str, Any]]) -> float:
    """Return the CPU time of an average passive replica as a fraction of that of an average active one."""
    passive, active = (
        fmean([one["cpu_seconds"] for one in domains.values() if one["role"] == role] or [0.0])
        for role in ("passive", "active")
    )
    return round(passive / active, 4) if active else 0.0
