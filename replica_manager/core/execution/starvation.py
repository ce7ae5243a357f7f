"""Detects background domains that get almost no CPU time on an overloaded host. Pure.

The low CPU weight of a background domain protects the serving domains, but it also yields to every other process.
"""

from collections.abc import Mapping

from replica_manager.protocol.identifiers import DomainId

SLOWDOWN_MIN = 3.0
"""Load average per CPU at which a host becomes overloaded. It stays so until the load is a third below this value."""

WINDOW_S = 10.0
SHARE_MIN = 0.05
"""A domain is starved if it gets less than this fraction of one CPU during a window."""


class Starvation:
    """Monitors the CPU time of the running domains that have the background weight."""

    def __init__(self) -> None:
        """Start with no monitored domain."""
        self._windows: dict[DomainId, tuple[float, float]] = {}
        """The start of each domain's current window, and its CPU time at that moment."""

    def starved(self, cpu_s: Mapping[DomainId, float], slowdown: float, now_s: float) -> list[DomainId]:
        """Record the domains' cumulative CPU times; return the domains that need the full CPU weight."""
        watched = cpu_s if slowdown >= SLOWDOWN_MIN else {}
        self._windows = {domain: self._windows.get(domain, (now_s, used_s)) for domain, used_s in watched.items()}
        found = []
        for domain, (began_s, before_s) in self._windows.items():
            if now_s - began_s >= WINDOW_S:
                self._windows[domain] = (now_s, cpu_s[domain])
                if cpu_s[domain] - before_s < SHARE_MIN * (now_s - began_s):
                    found.append(domain)
        return found
