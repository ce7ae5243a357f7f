"""Decides which timers of an event loop belong to a request, and tells the shim about them.

The adapter sees for itself that a task runs, or waits for a database or an executor. It cannot tell a loop that waits
for a request's timer from an idle one. Every timer that is set during a request belongs to it, except:

- One that is due more than `LATE_WORK_S_MAX` after the request's start. Only the delays of the request's own timers
  count towards that, so that a slow replica decides like a fast one.
- A *tick*: one that follows from the expiry of a timer that is not the request's. Servers and pools have those.
- A timeout in a task that had one before the request, such as a consumer that waits for its next job.
"""

import sys
from typing import Any, Optional, Set

LATE_WORK_S_MAX = 5.0
_DELAY_S_MIN = 0.001
"""A shorter delay counts as this, so that every chain of timers reaches the limit."""
_hook = sys.modules["_spare_hook"]


class Work:
    """What one request has left to do in one thread."""

    def __init__(self, request: int) -> None:
        self.request = request
        self.elapsed_s = 0.0
        self.timers: Set[Any] = set()
        self.own_tasks: Set[Any] = set()
        """The unfinished tasks of asyncio that do not descend from one that is older than the request."""

    def due_s(self, delay_s: float) -> Optional[float]:
        """Return None for a timer that is too late. The sum is rounded, since a delay may come from clock values."""
        due_s = round(self.elapsed_s + max(delay_s, _DELAY_S_MIN), 5)
        return due_s if due_s <= LATE_WORK_S_MAX else None

    def end_task(self, task: Any) -> None:
        self.own_tasks.discard(task)
        self.report(_hook.END_TASK)

    def begin_timer(self, timer: Any) -> None:
        self.timers.add(timer)
        self.report(_hook.BEGIN_TIMERS)

    def end_timer(self, timer: Any) -> None:
        if timer in self.timers:
            self.timers.remove(timer)
            if not self.timers:
                self.report(_hook.END_TIMERS)

    def report(self, call: int) -> None:
        if _hook.call_shim(_hook.GET_REQUEST) == self.request:
            _hook.call_shim(call)


thread = type("Thread", (_hook.ThreadLocal,), {"work": Work(0)})()


def work_of(request: int) -> Work:
    """Return the calling thread's work for the current request."""
    work: Work = thread.work
    if work.request != request:
        work = thread.work = Work(request)
    return work


class History:
    """What is known of a greenlet or a task of Trio."""

    def __init__(self, parent: Optional["History"]) -> None:
        self.ticks_in: int = parent.ticks_in if parent else 0
        """The request during which its further timers are ticks."""
        self.runs_job_in = 0
        """The request whose job it runs, as a patched thread of an executor. Its sleeps then have no limit."""
        self._first_timeout_in: Optional[int] = None

    def waits_for(self, request: int, is_timeout: bool) -> bool:
        """Record a wait, and return whether it belongs to the request."""
        if is_timeout and self._first_timeout_in is None:
            self._first_timeout_in = request
        return request not in (0, self.ticks_in) and (not is_timeout or self._first_timeout_in == request)


class Wait:
    """A timer that one greenlet or task has just set, and that wakes the same or another one."""

    def __init__(self, delay_s: float, is_timeout: bool, setter: History, woken: History) -> None:
        request = _hook.follow_request()
        self._work, self.woken, self._is_timeout = work_of(request), woken, is_timeout
        self._due_s = self._work.due_s(delay_s) if setter.waits_for(request, is_timeout) else None
        if self._due_s or (request and setter.runs_job_in == request and setter is woken and not is_timeout):
            self._work.begin_timer(self)

    def end(self, has_expired: bool) -> None:
        if has_expired and self._due_s:
            self._work.elapsed_s = max(self._work.elapsed_s, self._due_s)
        elif has_expired and not self._is_timeout:  # After a timeout, a consumer may still get the request's job.
            self.woken.ticks_in = _hook.call_shim(_hook.GET_REQUEST)
        self._work.end_timer(self)
