"""Finds background domains that other work on an overloaded host keeps from making progress.  Pure.

A low CPU weight is meant to protect the serving domains, but it also yields to every other process of the host.
"""

from collections.abc import Mapping

from replica_manager.core.faults.overload import SLOWDOWN_MIN
from replica_manager.protocol.identifiers import DomainId

WINDOW_S = 10.0
SHARE_MIN = 0.05
"""Of one processor, over a window."""


class Starvation:
    """Watches the processor time of the running domains that have a background weight."""

    def __init__(self) -> None:
        """No domain is watched."""
        self._windows: dict[DomainId, tuple[float, float]] = {}
        """When each domain's window began, and its processor time then."""

    def starved(self, cpu_s: Mapping[DomainId, float], slowdown: float, now_s: float) -> list[DomainId]:
        """Take the processor time of these domains; return those that need a full weight."""
        watched = cpu_s if slowdown >= SLOWDOWN_MIN else {}
        self._windows = {domain: self._windows.get(domain, (now_s, used_s)) for domain, used_s in watched.items()}
        found = []
        for domain, (began_s, before_s) in self._windows.items():
            if now_s - began_s >= WINDOW_S:
                self._windows[domain] = (now_s, cpu_s[domain])
                if cpu_s[domain] - before_s < SHARE_MIN * (now_s - began_s):
                    found.append(domain)
        return found
