"""Reports the tasks and timers of a request in asyncio and uvloop. `_spare_work` has the rules."""

import sys
from contextvars import ContextVar
from functools import partial, wraps
from typing import Any, Callable, Optional
from weakref import WeakKeyDictionary

_TIMEOUT_MODULES = ("asyncio.tasks", "asyncio.timeouts", "async_timeout", "anyio.")
_hook, _asyncio = sys.modules["_spare_hook"], sys.modules["asyncio"]
_work = __import__("_spare_work")
_thread = _work.thread


class _Cause:
    """Shared by a timer and the task that has set it, because a callback cannot change the context of a task."""

    def __init__(self, ticks_in: int) -> None:
        self.ticks_in = ticks_in
        """The request during which further timers are ticks."""


class _Timer:
    """Stands in for the handle of a request's timer. That of uvloop is native, so its `cancel` cannot be replaced."""

    handle: Any = None

    def __init__(self, loop: Any, work: Any, due_s: float) -> None:
        self._loop, self._work, self._due_s = loop, work, due_s

    def __getattr__(self, name: str) -> Any:
        return getattr(self.handle, name)

    def cancel(self) -> None:
        self.handle.cancel()
        if _thread.work is self._work:
            self._work.end_timer(self)
        elif not self._loop.is_closed() and self in self._work.timers:
            self._loop.call_soon_threadsafe(self._work.end_timer, self)

    def expire(self, callback: Callable[..., Any], *arguments: Any) -> None:
        self._work.elapsed_s = max(self._work.elapsed_s, self._due_s)
        try:
            callback(*arguments)
        finally:
            self._loop.call_soon(self._work.end_timer, self)  # A task that it has woken may set the next one first.


_first_timeouts: "WeakKeyDictionary[Any, int]" = WeakKeyDictionary()
"""The request in which each task has set its first timeout, or 0. Not every task comes from `create_task`."""
_cause: ContextVar[Optional[_Cause]] = ContextVar("spare_cause", default=None)


def _current_work(loop: Any) -> Any:
    """Return None unless the running code works for a request."""
    request, cause = _hook.follow_request(), _cause.get()
    if not request or (cause and cause.ticks_in == request) or _asyncio._get_running_loop() is not loop:
        return None
    return _work.work_of(request)


def _tick(cause: _Cause, callback: Callable[..., Any], *arguments: Any) -> None:
    cause.ticks_in = _hook.call_shim(_hook.GET_REQUEST)
    _cause.set(cause)
    callback(*arguments)


def _is_older_timeout(loop: Any, callback: Any, work: Any) -> bool:
    if not str(getattr(callback, "__module__", "")).startswith(_TIMEOUT_MODULES):
        return False
    task, request = _asyncio.current_task(loop), work.request if work else 0
    return (task is not None and _first_timeouts.setdefault(task, request) != request) or not request


def _set_timer(loop: Any, delay_s: float, schedule: Callable[..., Any], callback: Any, *arguments: Any) -> Any:
    work = _current_work(loop)
    if _is_older_timeout(loop, callback, work):
        return schedule(callback, *arguments)
    due_s = work and work.due_s(delay_s)
    if due_s:
        timer = _Timer(loop, work, due_s)
        timer.handle = schedule(timer.expire, callback, *arguments)
        work.begin_timer(timer)
        return timer
    earlier = _cause.get()
    cause = _Cause(earlier.ticks_in if earlier else 0)
    _cause.set(cause)
    return schedule(_tick, cause, callback, *arguments)


def _watch_tasks(loop_class: Any) -> None:
    create, run = loop_class.create_task, loop_class.run_forever

    @wraps(create)
    def create_task(loop: Any, *arguments: Any, **options: Any) -> Any:
        work, task = _current_work(loop), create(loop, *arguments, **options)
        if work:
            work.report(_hook.BEGIN_TASK)
            parent = _asyncio.current_task(loop)
            if parent is None or parent in work.own_tasks:
                work.own_tasks.add(task)
            task.add_done_callback(work.end_task)
        return task

    @wraps(run)
    def run_forever(loop: Any) -> None:
        try:
            run(loop)
        finally:
            for timer in list(_thread.work.timers):  # They cannot fire in a loop that has stopped.
                _thread.work.end_timer(timer)

    loop_class.create_task, loop_class.run_forever = create_task, run_forever


def _watch_uvloop(loop_class: Any) -> None:
    """Its `call_at` uses `call_later`. In asyncio, it is the other way round."""
    if (loop_class.__module__, loop_class.__name__) != ("uvloop", "Loop"):
        return
    original = loop_class.call_later

    def call_later(loop: Any, delay: float, callback: Any, *arguments: Any, context: Any = None) -> Any:
        return _set_timer(loop, delay, partial(original, loop, delay, context=context), callback, *arguments)

    loop_class.call_later = call_later
    _watch_tasks(loop_class)


def install() -> None:
    """Watch the standard event loops, and that of uvloop once it is defined."""
    original = _asyncio.BaseEventLoop.call_at
    if original.__module__ == __name__:
        return

    def call_at(loop: Any, when: float, callback: Any, *arguments: Any, context: Any = None) -> Any:
        schedule = partial(original, loop, when, context=context)
        return _set_timer(loop, when - loop.time(), schedule, callback, *arguments)

    _asyncio.BaseEventLoop.call_at = call_at
    _watch_tasks(_asyncio.BaseEventLoop)
    _asyncio.AbstractEventLoop.__init_subclass__ = classmethod(_watch_uvloop)
    for loop_class in _asyncio.AbstractEventLoop.__subclasses__():
        _watch_uvloop(loop_class)
