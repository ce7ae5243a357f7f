"""Notices when the service fails on a high share of its requests. No I/O."""

import threading
from collections import deque
from typing import Callable, Deque

from exec_wrapper.protocol import http_messages as http

WINDOW = 20
FAILURES_MIN = 5
"""The share is high from this many of the last `WINDOW` requests."""
_FAILURES = (http.CRASHED, http.TIMED_OUT, http.WORK_NOT_FINISHED, http.DISK_FULL, http.UNSUPPORTED, http.ENDLESS_REPLY)


class RecentFailures:
    """The outcomes of the last requests. Lanes may count at the same time."""

    def __init__(self, report: Callable[[str], None]) -> None:
        """`report` gets the cause of each failure while the share is high, and an empty text when it no longer is."""
        self._report = report
        self._has_failed: Deque[bool] = deque(maxlen=WINDOW)
        self._is_high = False
        self._lock = threading.Lock()

    def count(self, reply: http.HttpReply) -> None:
        """Note the reply to one request."""
        has_failed = reply in _FAILURES
        with self._lock:
            self._has_failed.append(has_failed)
            was_high, self._is_high = self._is_high, sum(self._has_failed) >= FAILURES_MIN
            if self._is_high and has_failed:
                self._report((http.header_value(reply.header_lines, http.ERROR_HEADER.lower()) or b"").decode())
            elif was_high and not self._is_high:
                self._report("")
