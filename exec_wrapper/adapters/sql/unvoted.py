"""What only this replica knows: its latest plans, and its files' sizes. See docs/internals/rules/postgresql.md, T14."""

import threading
from typing import Callable, Dict, Mapping

from exec_wrapper.protocol.sql import extras
from exec_wrapper.protocol.sql.requests import PAGE_BYTES

PLANS_MAX, PLAN_BYTES_MAX = 1024, 8 * 1024 * 1024
"""The proxy asks for a plan right after its step, so the oldest ones are dropped."""


class Unvoted:
    """Several threads may use this at once."""

    def __init__(self, measure: Callable[[], bytes]) -> None:
        self._measure, self._lock = measure, threading.Lock()
        self._plans: Dict[bytes, bytes] = {}

    def keep(self, plans: Mapping[bytes, bytes]) -> None:
        """Take the plans of a step."""
        for key, rows in plans.items():
            with self._lock:
                self._plans[key] = rows
                while len(self._plans) > PLANS_MAX or sum(map(len, self._plans.values())) > PLAN_BYTES_MAX:
                    del self._plans[next(iter(self._plans))]

    def look_up(self, key: bytes) -> bytes:
        """Answer a `LOOK_UP` request."""
        if key != extras.SIZES:
            return extras.found(self._plans.get(key, b""))
        sizes = self._measure()
        return extras.found(sizes if len(sizes) <= PAGE_BYTES else b"")
