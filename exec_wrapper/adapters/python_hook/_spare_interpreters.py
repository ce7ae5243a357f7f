"""Makes the jobs of an `InterpreterPoolExecutor` follow the request's random stream."""

import os
import sys
from typing import Any

_hook = sys.modules["_spare_hook"]
_JOB_SEED_BYTES = 39
"""The shim has one stream per read length, and only these seeds come from this one."""


def seed_jobs(module: Any) -> None:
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
