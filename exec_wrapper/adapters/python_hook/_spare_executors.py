"""Tells the shim when a thread of a pool runs a job that the request has submitted.

Any other thread that sleeps for long may be polling, so the adapter gives up on it. A job is expected to end: the
adapter waits for it, or fails the request. That does not hold for the jobs of an older task, which may never stop
submitting them.
"""

import os
import sys
from functools import wraps
from typing import Any, Callable

_hook = sys.modules["_spare_hook"]
_JOB_SEED_BYTES = 39
"""The shim has one stream per read length, and only these seeds come from this one."""


def _call_part(part: str, function: str, *arguments: Any) -> Any:
    """Return None if that part of the hook is not loaded, or another thread is still importing it."""
    found = getattr(sys.modules.get(part), function, None)
    return found and found(*arguments)


def _submits_for(request: int) -> bool:
    history = _call_part("_spare_trio", "current_history")
    if history:
        return bool(history.waits_for(request, is_timeout=True))
    if not request:
        return False
    asyncio: Any = sys.modules.get("asyncio")
    if hasattr(asyncio, "current_task") and asyncio._get_running_loop():
        return asyncio.current_task() in sys.modules["_spare_work"].work_of(request).own_tasks
    return not (_hook.call_shim(_hook.IS_TIMER) or _call_part("_spare_greenlets", "is_ticking", request))


def _as_job(function: Callable[..., Any]) -> Callable[..., Any]:
    request = _hook.call_shim(_hook.GET_REQUEST)

    def run(*arguments: Any) -> Any:
        if _hook.call_shim(_hook.GET_REQUEST) == request:
            _hook.call_shim(_hook.BEGIN_JOB)
            _call_part("_spare_greenlets", "mark_job", request)
        try:
            return function(*arguments)
        finally:
            _hook.call_shim(_hook.END_JOB)
            _call_part("_spare_greenlets", "mark_job", 0)

    return run if _submits_for(request) else function


def watch_futures(module: Any) -> None:
    """Adapt the module `concurrent.futures.thread`. The job itself stays as it is, since a subclass may pickle it."""
    create, run = module._WorkItem.__init__, module._WorkItem.run

    def create_item(item: Any, *arguments: Any, **options: Any) -> None:
        create(item, *arguments, **options)
        item._spare_run = _as_job(run)

    module._WorkItem.__init__ = create_item
    module._WorkItem.run = lambda item, *arguments: getattr(item, "_spare_run", run)(item, *arguments)


def watch_interpreters(module: Any) -> None:
    """Adapt the module `concurrent.futures.interpreter`.

    Each worker has its own generators, and any may get a job. So a job brings its seed along.
    """
    submit = module._thread.ThreadPoolExecutor.submit

    def submit_with_seed(pool: Any, function: Any, /, *arguments: Any, **options: Any) -> Any:
        if not (callable(function) and _hook.follow_request()):
            return submit(pool, function, *arguments, **options)
        return submit(pool, _run_seeded, os.urandom(_JOB_SEED_BYTES), function, *arguments, **options)

    module.InterpreterPoolExecutor.submit = submit_with_seed


def _run_seeded(seed: bytes, function: Any, /, *arguments: Any, **options: Any) -> Any:
    request = _hook.call_shim(_hook.GET_REQUEST)
    if request != _hook.chosen_request:  # The pool's initializer may have chosen a seed.
        _hook.reseed(seed, request)
    return function(*arguments, **options)


def watch_run_sync(module: Any) -> None:
    """Adapt the module `anyio.to_thread` or `trio.to_thread`."""
    original = module.run_sync

    @wraps(original)
    async def run_sync(*arguments: Any, **options: Any) -> Any:
        named = {name: _as_job(value) if name in ("func", "sync_fn") else value for name, value in options.items()}
        return await original(*map(_as_job, arguments[:1]), *arguments[1:], **named)

    module.run_sync = run_sync
