"""Tells a service that only returns errors from a healthy one with a broken page. No I/O."""

import re
from collections.abc import Iterable

ERRORS_MIN = 20
_TARGET = re.compile(rb"[A-Z]+ (/\S{0,512})")
_UNSUPPORTED_BY_SERVER = (501, 505)
"""A client can get these from any server."""


class Outage:
    """Counts the server errors since the last successful reply. A client's error says nothing about the service.

    The errors of a single page are an outage only if that page is known to work otherwise.
    """

    def __init__(self, main_pages: Iterable[str]) -> None:
        self._main_pages = {b"/", *map(str.encode, main_pages)}
        self._last_good = self._last_bad = b""
        self._error_count, self._is_widespread = 0, False

    @property
    def is_open(self) -> bool:
        return self._is_widespread and self._error_count >= ERRORS_MIN

    def count(self, request: bytes, status: int) -> bool:
        """Note the reply to a request, and return whether it counts as an error. Jobs and commands are ignored."""
        line = _TARGET.match(request)
        if line is None or 400 <= status < 500 or status in _UNSUPPORTED_BY_SERVER:
            return False
        target = line[1]
        if status < 400:
            self._last_good, self._error_count, self._is_widespread = target, 0, False
            return False
        is_further_page = self._error_count > 0 and target != self._last_bad
        self._is_widespread |= is_further_page or target == self._last_good or target in self._main_pages
        self._last_bad = target
        self._error_count += 1
        return True
