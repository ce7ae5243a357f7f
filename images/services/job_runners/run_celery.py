"""Runs the Celery task whose message is on standard input. Usage: run_celery.py APP [ERROR]

APP is what `celery --app` takes. With ERROR, the task is not run, but recorded as failed.
"""

import json
import os
import sys

from celery import signals
from celery._state import _set_task_join_will_block
from celery.app.task import Context
from celery.app.utils import find_app
from celery.exceptions import Reject, WorkerLostError
from celery.worker.request import Request
from kombu.serialization import prepare_accept_content


def main(name: str, error: str = "") -> None:
    """Exit with the task's exception as the last line if it fails and does not ask Celery for a retry."""
    sys.path[0] = os.getcwd()
    app = find_app(name)
    app.set_current()
    app.set_default()
    app.loader.init_worker()
    app.finalize()
    _set_task_join_will_block(True)  # A task that waits for another would wait for ever.
    with app.connection_for_read() as connection:
        message = connection.default_channel.message_to_python(json.load(sys.stdin))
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
    errors = []
    signals.task_failure.connect(lambda exception, **_: errors.append(exception), sender=task, weak=False)
    result = Request(message, app=app, task=task, hostname="spare").execute()
    rejection = getattr(result, "exception", None)
    if isinstance(rejection, Reject) and rejection.requeue:
        errors.append(rejection)
    if errors:
        sys.exit(" ".join(f"{type(errors[-1]).__name__}: {errors[-1]}".split()))


if __name__ == "__main__":
    main(*sys.argv[1:])
