"""Runs the Celery task whose message is on standard input. Usage: run_celery.py APP [ERROR]

APP is what `celery --app` takes. With ERROR, the task is not run, but recorded as failed.
"""

import json
import os
import signal
import sys
import threading
import time
from datetime import UTC, datetime
from typing import Any

from celery import signals
from celery._state import _set_task_join_will_block
from celery.app.task import Context
from celery.app.utils import find_app
from celery.exceptions import Reject, SoftTimeLimitExceeded, WorkerLostError
from celery.utils.time import rate
from celery.worker.request import Request
from kombu.serialization import prepare_accept_content


def postpone_if_too_early(channel: Any, text: str, name: str, per_second: float) -> bool:
    """Apply a task's rate limit. A message that must wait books the next free time, and returns to its queue."""
    message, key, now_s = json.loads(text), "spare:rate:" + name, time.time()
    free_s, unbooked_s = (float(value or 0) for value in channel.client.hmget(key, "free", "unbooked"))
    due_s = max(now_s, free_s)
    if not message.get("has_booked"):
        due_s = max(due_s, unbooked_s)
        channel.client.hset(key, "unbooked", due_s + 1 / per_second)
    if due_s <= now_s:
        channel.client.hset(key, "free", now_s + 1 / per_second)
        return False
    message["has_booked"] = True
    message["headers"]["eta"] = datetime.fromtimestamp(due_s + 1e-6, UTC).isoformat()
    route = message["properties"]["delivery_info"]
    channel._put(channel._lookup(route["exchange"], route["routing_key"], route["routing_key"])[0], message)
    return True


def limit_time(hard_s: float | None, soft_s: float | None) -> None:
    """Raise an exception in the task after `soft_s`, and end the process after `hard_s`, as Celery's pool does."""

    def interrupt(*_: object) -> None:
        raise SoftTimeLimitExceeded

    def end() -> None:
        os.write(2, f"\nTimeLimitExceeded: the task has run for its time limit of {hard_s} s\n".encode())
        os._exit(1)

    signal.signal(signal.SIGUSR1, interrupt)
    main_thread = threading.get_ident()
    for limit_s, action in ((hard_s, end), (soft_s, lambda: signal.pthread_kill(main_thread, signal.SIGUSR1))):
        if limit_s:
            timer = threading.Timer(limit_s, action)
            timer.daemon = True
            timer.start()


def main(name: str, error: str = "") -> None:
    """Exit with the task's exception as the last line if it fails and does not ask Celery for a retry."""
    sys.path[0] = os.getcwd()
    app = find_app(name)
    app.set_current()
    app.set_default()
    app.loader.init_worker()
    app.finalize()
    _set_task_join_will_block(True)  # A task that waits for another would wait for ever.
    text = sys.stdin.read()
    with app.connection_for_read() as connection:
        message = connection.default_channel.message_to_python(json.loads(text))
    message.accept = prepare_accept_content(app.conf.accept_content)
    task = app.tasks.get(message.headers["task"])
    if error:
        request = Context({**message.headers, **message.decode()[2]})
        store_result = task is None or not task.ignore_result or task.store_errors_even_if_ignored
        backend = (task or app).backend
        backend.mark_as_failure(request.id, WorkerLostError(error), request=request, store_result=store_result)
        return
    if task is None:
        sys.exit(f"the application has no task {message.headers['task']!r}")
    if per_second := 0 if app.conf.worker_disable_rate_limits else rate(task.rate_limit):
        with app.connection_for_write() as connection:
            if postpone_if_too_early(connection.default_channel, text, task.name, per_second):
                return
    errors = []
    signals.task_failure.connect(lambda exception, **_: errors.append(exception), sender=task, weak=False)
    job = Request(message, app=app, task=task, hostname="spare")
    hard_s, soft_s = job.time_limits
    hard_s = hard_s or task.time_limit or app.conf.task_time_limit
    limit_time(hard_s, soft_s or task.soft_time_limit or app.conf.task_soft_time_limit)
    result = job.execute()
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    rejection = getattr(result, "exception", None)
    if isinstance(rejection, Reject) and rejection.requeue:
        errors.append(rejection)
    if errors:
        sys.exit(" ".join(f"{type(errors[-1]).__name__}: {errors[-1]}".split()))


if __name__ == "__main__":
    main(*sys.argv[1:])
