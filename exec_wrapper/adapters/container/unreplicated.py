"""Finds data that requests have left in a container outside its stores, where the next recovery loses it.

An image may have more directories than inotify can watch, so a thread searches the tree after requests. A file counts
if its change time falls into a period of requests. What a start writes, the next start writes again.
"""

import logging
import math
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import chain

from exec_wrapper.adapters.container.runtime import RunningContainer
from exec_wrapper.adapters.container.tree import Tree
from exec_wrapper.protocol.description import Description
from exec_wrapper.protocol.wire import UNREPLICATED_FILE, Notice
from exec_wrapper.stores.files.names import is_data
from exec_wrapper.stores.files.selection import selections

_logger = logging.getLogger(__name__)

SHARE = 0.005
"""The share of one processor that the search takes, both on average and while requests arrive."""
QUIET_S = 1.0
"""After this long without a request, the search runs at full speed. It then rests longer before the next one."""
_STEP_FILES = 100
_PERIODS_MAX = 1024
_REPORTS_MAX = 4
_CLOCK_REALTIME_COARSE = 5
"""The clock of file times. It lags slightly."""


class UnreplicatedFiles:
    """Reports one file for each of the first few directories. Does nothing for a service without a container."""

    def __init__(
        self, description: Description, container: RunningContainer | None, notify: Callable[[Notice], None]
    ) -> None:
        """`notify` is called in another thread."""
        self._notify = notify
        self._skipped = {top for store in selections(description) for top in store.tops()}
        self._lock = threading.Lock()
        self._periods: deque[list[float]] = deque(maxlen=_PERIODS_MAX)
        """The begin of the first request and the end of the last, for each start of the application."""
        self._is_period_open = False
        self._request_count = 0
        self._due, self._closed = threading.Event(), threading.Event()
        self._reported: set[str] = set()
        self._thread: threading.Thread | None = None
        if container is not None:
            self._skipped.update(container.view.points)
            self._skipped.update(map(container.tree.resolve, ("/var/log", *container.spec.excluded)))
            self._thread = threading.Thread(target=self._run, args=(container.tree,), name="unreplicated", daemon=True)
            self._thread.start()

    def close(self) -> None:
        """Abandon the current search."""
        self._closed.set()
        self._due.set()
        if self._thread is not None:
            self._thread.join(1)  # `notify` blocks while a virtual machine has no manager.

    def note_start(self) -> None:
        """Disregard what was written since the last request, because the application has started."""
        self._is_period_open = False

    @contextmanager
    def during_request(self) -> Iterator[None]:
        """Take what is written during the block for a request's data. Several lanes may be in such a block."""
        with self._lock:
            if not self._is_period_open:
                self._periods.append([time.clock_gettime(_CLOCK_REALTIME_COARSE), math.inf])
            self._periods[-1][1], self._is_period_open = math.inf, True
            self._request_count += 1
        try:
            yield
        finally:
            with self._lock:
                self._request_count -= 1
                if not self._request_count:
                    self._periods[-1][1] = time.time()
            if not self._due.is_set():
                self._due.set()

    def _run(self, tree: Tree) -> None:
        rest_until_s = 0.0
        while len(self._reported) < _REPORTS_MAX and self._due.wait():
            if self._closed.wait(max(QUIET_S, rest_until_s - time.monotonic())):
                return
            self._due.clear()
            begin_s, used_s = time.monotonic(), time.thread_time()
            try:
                self._search(tree)
            except OSError as error:  # A client may cause this, for example with a very long path.
                _logger.warning("cannot search the container for unreplicated files: %s", error.strerror)
            rest_until_s = begin_s + (time.thread_time() - used_s) / SHARE

    def _search(self, tree: Tree) -> None:
        system = {tree.resolve("/usr")} - self._skipped  # It has most of the files and seldom data, so it comes last.
        rest = tree.files("/usr", self._skipped) if system else ()
        used_s = time.thread_time()
        for count, (inner, entry) in enumerate(chain(tree.files(skipped=self._skipped | system), rest), 1):
            with suppress(FileNotFoundError):
                if self._is_from_request(entry) and is_data(inner) and os.path.dirname(inner) not in self._reported:
                    self._reported.add(os.path.dirname(inner))
                    self._notify(Notice(UNREPLICATED_FILE, inner))
            if count % _STEP_FILES == 0:
                earlier_s, used_s = used_s, time.thread_time()
                self._yield_to_requests(time.monotonic() + (used_s - earlier_s) / SHARE)
            if self._closed.is_set() or len(self._reported) == _REPORTS_MAX:
                return

    def _yield_to_requests(self, until_s: float) -> None:
        """Pause the search until `until_s`, or until there has been no request for `QUIET_S`."""
        while time.time() < self._periods[-1][1] + QUIET_S and (left_s := until_s - time.monotonic()) > 0:
            if self._closed.wait(min(left_s, QUIET_S)):
                return

    def _is_from_request(self, entry: "os.DirEntry[str]") -> bool:
        changed_s = entry.stat(follow_symlinks=False).st_ctime
        if changed_s < self._periods[0][0] or not entry.is_file(follow_symlinks=False):
            return False
        with self._lock:
            return any(begin_s <= changed_s <= end_s for begin_s, end_s in self._periods)
