"""Reports the timers of Trio, which are the deadlines of its cancel scopes. `_spare_work` has the rules."""

import random
import sys
from itertools import islice
from traceback import walk_stack
from typing import Any, Dict
from weakref import WeakKeyDictionary

_SLEEP_DEPTH_MAX = 8
"""The number of frames between Trio's `sleep_until` and its table of deadlines depends on the version."""
_work = __import__("_spare_work")
_histories: "WeakKeyDictionary[Any, Any]" = WeakKeyDictionary()
_waits: Dict[Any, Any] = {}
_expired: Dict[Any, Any] = {}
"""The waits that have expired in this turn of the loop, by the history of their task."""


class _FixedOrder(random.Random):
    """Trio draws the order of its tasks in each turn of the loop, and replicas differ in their number of turns."""

    def random(self) -> float:
        return 0.0


def current_history() -> Any:
    """Return that of the running task, or None."""
    running = getattr(sys.modules.get("trio._core._run"), "GLOBAL_RUN_CONTEXT", None)
    task = getattr(running, "task", None)
    if task is not None and task not in _histories:
        nursery = task.parent_nursery
        _histories[task] = _work.History(nursery and _histories.get(nursery.parent_task))
    return task and _histories[task]


def watch(core: Any) -> None:
    """Adapt the module `trio._core._run`."""
    if not hasattr(core, "Deadlines"):  # An early version, which a library may import without running it.
        return
    add, remove, expire = core.Deadlines.add, core.Deadlines.remove, core.Deadlines.expire
    running = core.GLOBAL_RUN_CONTEXT

    def add_deadline(table: Any, deadline_s: float, scope: Any) -> None:
        add(table, deadline_s, scope)
        history = current_history()
        earlier = _expired.pop(history, None)
        if earlier:  # Another task may have accepted a request between the expiry and now.
            earlier.end(has_expired=True)
        if history:
            callers = [frame.f_code.co_name for frame, _ in islice(walk_stack(sys._getframe()), _SLEEP_DEPTH_MAX)]
            delay_s = deadline_s - running.runner.clock.current_time()
            _waits[scope] = _work.Wait(delay_s, "sleep_until" not in callers, history, history)

    def remove_deadline(table: Any, deadline_s: float, scope: Any) -> None:
        remove(table, deadline_s, scope)
        if scope in _waits:
            wait, has_expired = _waits.pop(scope), deadline_s <= running.runner.clock.current_time()
            wait.end(has_expired)
            if has_expired:
                _expired[wait.woken] = wait

    def begin_turn(table: Any, now_s: float) -> Any:
        _expired.clear()
        return expire(table, now_s)

    core.Deadlines.add, core.Deadlines.remove, core.Deadlines.expire = add_deadline, remove_deadline, begin_turn
    core._r = _FixedOrder(0)
