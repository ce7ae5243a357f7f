"""What only this replica knows: its latest plans, and its files' sizes. See docs/internals/rules/postgresql.md, T14."""

import threading
from typing import Callable, Dict, Mapping

from exec_wrapper.adapters.sql.limits import Limits
from exec_wrapper.protocol.sql import extras
from exec_wrapper.protocol.sql.requests import PAGE_BYTES


class Unvoted:
    """Several threads may use this at once."""

    def __init__(self, measure: Callable[[], bytes], limits: Limits) -> None:
        self._measure, self._limits, self._lock = measure, limits, threading.Lock()
        self._plans: Dict[bytes, bytes] = {}

    def keep(self, plans: Mapping[bytes, bytes]) -> None:
        """Take the plans of a step."""
        for key, rows in plans.items():
            with self._lock:
                self._plans[key] = rows
                while (
                    len(self._plans) > self._limits.plans_max
                    or sum(map(len, self._plans.values())) > self._limits.plan_bytes_max
                ):
                    del self._plans[next(iter(self._plans))]

    def look_up(self, key: bytes) -> bytes:
        """Answer a `LOOK_UP` request."""
        if key != extras.SIZES:
            return extras.found(self._plans.get(key, b""))
        sizes = self._measure()
        return extras.found(sizes if len(sizes) <= PAGE_BYTES else b"")
