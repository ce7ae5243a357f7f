"""Remembers and reports *stray* changes: those that a timer or a daemon of the service makes without a request."""

import logging
import time
from collections.abc import Callable

from exec_wrapper.adapters.shim import Shim
from exec_wrapper.protocol.wire import STRAY_CHANGE, Notice

_logger = logging.getLogger(__name__)

MEMORY_S = 3600.0
"""For this long after a stray change, the adapter takes precautions against another."""
CHECK_INTERVAL_S = 1.0
_UNKNOWN = "a process without the shim"


class Strays:
    """What one domain knows about stray changes."""

    def __init__(self, shim: Shim, notify: Callable[[Notice], None]) -> None:
        self._shim = shim
        self._notify = notify
        self._writer = _UNKNOWN
        self._expected_until_s = 0.0
        self._checked_s = 0.0

    @property
    def are_expected(self) -> bool:
        """Whether there has been one recently."""
        return time.monotonic() < self._expected_until_s

    def is_check_due(self) -> bool:
        """Return whether an idle adapter should examine the stores now."""
        if time.monotonic() < self._checked_s + CHECK_INTERVAL_S:
            return False
        self._checked_s = time.monotonic()
        return True

    def remember_writer(self) -> None:
        """Note the process whose stray write the shim has seen, for the next report."""
        self._writer = self._shim.take_stray_writer() or self._writer

    def report(self, places: str) -> None:
        """Report a change that is being undone. `places` names its files or rows.

        A repetition is reported too, because the operator may have acknowledged the last one.
        """
        self.remember_writer()
        self._expected_until_s = time.monotonic() + MEMORY_S
        text = f"{self._writer} changed {places}"
        _logger.warning("undoing a stray change: %s", text)
        self._notify(Notice(STRAY_CHANGE, text))
