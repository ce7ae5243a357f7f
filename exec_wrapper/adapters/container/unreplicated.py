"""Finds data that requests have left in a container outside its stores, where the next recovery loses it.

An image may have more directories than inotify can watch, so the tree is searched in short steps during idle time. A
file counts if its change time falls into a period of requests. What a start writes, the next start writes again.
"""

import logging
import os
import time
from collections import deque
from contextlib import contextmanager, suppress
from itertools import chain
from typing import Callable, Deque, Generator, Iterator, Optional, Set, Tuple

from exec_wrapper.adapters.container.runtime import RunningContainer
from exec_wrapper.protocol.description import Description
from exec_wrapper.protocol.wire import UNREPLICATED_FILE, Notice
from exec_wrapper.stores.files.names import is_data
from exec_wrapper.stores.files.selection import selections

_logger = logging.getLogger(__name__)

PAUSE_S, STEP_S = 1.0, 0.1
"""The least time between two steps, and the most processor time of one."""
_SHARE = 0.005
"""A step takes this share of the time since the last one, so that the search also advances with few requests."""
_PERIODS_MAX = 1024
_REPORTS_MAX = 4
_CLOCK_REALTIME_COARSE = 5
"""The clock of file times. It lags slightly."""


class UnreplicatedFiles:
    """Reports one file for each of the first few directories. Does nothing for a service without a container."""

    def __init__(
        self, description: Description, container: Optional[RunningContainer], notify: Callable[[Notice], None]
    ) -> None:
        self._container = container
        self._notify = notify
        self._skipped = {top for store in selections(description) for top in store.tops()}
        if container is not None:
            self._skipped.update(
                container.view.points, map(container.tree.resolve, ("/var/log", *container.spec.excluded))
            )
        self._periods: Deque[Tuple[float, float]] = deque(maxlen=_PERIODS_MAX)
        self._is_period_open = self._is_search_due = False
        self._search: Optional[Generator[None, None, None]] = None
        self._stepped_s = 0.0
        self._reported: Set[str] = set()

    def close(self) -> None:
        """Abandon the current search."""
        if self._search is not None:
            self._search.close()
            self._search = None

    def note_start(self) -> None:
        """Disregard what was written since the last request, because the application has started."""
        self._is_period_open = False

    @contextmanager
    def during_request(self) -> Iterator[None]:
        """Take what is written during the block for a request's data."""
        begin_s = self._periods.pop()[0] if self._is_period_open else time.clock_gettime(_CLOCK_REALTIME_COARSE)
        try:
            yield
        finally:
            self._periods.append((begin_s, time.time()))
            self._is_period_open = self._is_search_due = True

    def maybe_search(self) -> None:
        """Take a step if one is due."""
        if self._container is None or time.monotonic() < self._stepped_s + PAUSE_S:
            return
        end_s = time.thread_time() + min(STEP_S, _SHARE * (time.monotonic() - self._stepped_s))
        self._stepped_s = time.monotonic()
        if self._search is None and self._is_search_due:
            self._search, self._is_search_due = self._examine_files(self._container), False
        try:
            for _ in self._search or ():
                if time.thread_time() >= end_s:
                    return
        except OSError as error:  # A client may cause this, for example with a very long path.
            _logger.warning("cannot search the container for unreplicated files: %s", error.strerror)
        self._search = None

    def _examine_files(self, container: RunningContainer) -> Generator[None, None, None]:
        tree = container.tree
        system = {tree.resolve("/usr")} - self._skipped  # It has most of the files and seldom data, so it comes last.
        rest = tree.files("/usr", self._skipped) if system else ()
        for inner, entry in chain(tree.files(skipped=self._skipped | system), rest):
            if len(self._reported) == _REPORTS_MAX:
                return
            with suppress(FileNotFoundError):
                if self._is_from_request(entry) and is_data(inner) and os.path.dirname(inner) not in self._reported:
                    self._reported.add(os.path.dirname(inner))
                    self._notify(Notice(UNREPLICATED_FILE, inner))
            yield

    def _is_from_request(self, entry: "os.DirEntry[str]") -> bool:
        changed_s = entry.stat(follow_symlinks=False).st_ctime
        is_recent = changed_s >= self._periods[0][0] and entry.is_file(follow_symlinks=False)
        return is_recent and any(begin_s <= changed_s <= end_s for begin_s, end_s in self._periods)
