"""Reports the timers of gevent and Eventlet. `_spare_work` has the rules."""

import sys
from functools import lru_cache
from typing import Any, Callable

_work, _greenlet = __import__("_spare_work"), __import__("greenlet")


def _history(task: Any) -> Any:
    if not hasattr(task, "_spare_history"):
        parent = getattr(task, "spawning_greenlet", None)
        task._spare_history = _work.History(getattr(parent and parent(), "_spare_history", None))
    return task._spare_history


def mark_job(request: int) -> None:
    """Record the request whose job the current greenlet runs, or 0."""
    _history(_greenlet.getcurrent()).runs_job_in = request


def is_ticking(request: int) -> bool:
    """Return whether the current greenlet has woken up by itself."""
    return bool(_history(_greenlet.getcurrent()).ticks_in == request)


def _begin_wait(delay_s: float, callback: Any) -> Any:
    """A sleep or a delayed start switches to a greenlet. Every other timer is a timeout."""
    current, target = _greenlet.getcurrent(), getattr(callback, "__self__", None)
    woken = target if isinstance(target, _greenlet.greenlet) else current
    return _work.Wait(delay_s, getattr(callback, "__name__", "") != "switch", _history(current), _history(woken))


class _GeventTimer:
    """Stands in for a native timer, whose methods cannot be replaced."""

    def __init__(self, timer: Any, delay_s: float) -> None:
        vars(self).update(_timer=timer, _delay_s=delay_s, _waits=[])

    def __getattr__(self, name: str) -> Any:
        return getattr(self._timer, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._timer, name, value)

    def __enter__(self) -> Any:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def start(self, callback: Callable[..., Any], *arguments: Any, **options: Any) -> None:
        self._timer.start(self._expire, callback, *arguments, **options)
        self._end()
        self._waits.append(_begin_wait(self._delay_s, callback))

    def stop(self) -> None:
        self._timer.stop()
        self._end()

    def close(self) -> None:
        self._timer.close()
        self._end()

    def _expire(self, callback: Callable[..., Any], *arguments: Any) -> None:
        self._end(has_expired=True)
        callback(*arguments)

    def _end(self, has_expired: bool = False) -> None:
        if self._waits:
            self._waits.pop().end(has_expired)


@lru_cache(maxsize=None)
def _watched_loop(base: Any) -> type:
    def timer(loop: Any, after: float, repeat: float = 0.0, *arguments: Any, **options: Any) -> Any:
        native = base.timer(loop, after, repeat, *arguments, **options)
        return native if repeat or after <= 0 else _GeventTimer(native, float(after))

    return type(base.__name__, (base,), {"timer": timer})


def watch_gevent(hub: Any) -> None:
    """Adapt the module `gevent.hub`."""
    hub.Hub.loop_class = property(lambda _: _watched_loop(sys.modules["gevent._config"].config.loop))


def watch_eventlet(hub: Any) -> None:
    """Adapt the module `eventlet.hubs.hub`."""
    add = hub.BaseHub.add_timer

    def add_timer(loop: Any, timer: Any) -> Any:
        if timer.seconds > 0:
            timer._spare_wait = _begin_wait(timer.seconds, timer.tpl[0])
        return add(loop, timer)

    def ending(method: Callable[..., Any], has_expired: bool) -> Any:
        def call(timer: Any, *arguments: Any) -> Any:
            if "_spare_wait" in vars(timer):
                vars(timer).pop("_spare_wait").end(has_expired)
            return method(timer, *arguments)

        return call

    hub.BaseHub.add_timer = add_timer
    for kind in (hub.timer.Timer, hub.timer.LocalTimer):
        kind.__call__, kind.cancel = ending(kind.__call__, has_expired=True), ending(kind.cancel, has_expired=False)
