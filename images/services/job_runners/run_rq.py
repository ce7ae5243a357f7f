"""Runs the RQ job whose id is on standard input. Usage: run_rq.py MODULE [ERROR]

MODULE is imported first, unless it is empty. With ERROR, the job is not run, but recorded as failed.
"""

import importlib
import inspect
import os
import sys

from redis import Redis
from rq import Queue, SimpleWorker
from rq.exceptions import NoSuchJobError
from rq.job import Job
from rq.registry import clean_registries


def main(module: str, error: str = "") -> None:
    """Exit with the job's exception as the last line if it fails and RQ does not retry it."""
    sys.path[0] = os.getcwd()
    if "DJANGO_SETTINGS_MODULE" in os.environ:
        importlib.import_module("django").setup()
    if module:
        importlib.import_module(module)
    connection = Redis.from_url(os.environ["REDIS_URL"], password=os.environ.get("REDISCLI_AUTH"))
    connection.connection_pool.connection_kwargs["db"] = int(os.environ.get("SPARE_QUEUE_DATABASE", "0"))
    try:
        job = Job.fetch(sys.stdin.read(), connection)
    except NoSuchJobError:
        return  # It has expired, or the service has deleted it.
    if job.is_canceled:
        return
    queue = Queue(job.origin, connection=connection)
    errors: list[str] = []
    worker = SimpleWorker([queue], name="spare", connection=connection, prepare_for_work=False)
    worker.push_exc_handler(lambda _job, kind, value, _traceback: errors.append(f"{kind.__name__}: {value}"))
    if error:
        job.retries_left = 0
        worker.handle_job_failure(job, queue, exc_string=error)
        return
    if job.is_failed:  # The operator has taken it from the dead list.
        queue.failed_job_registry.remove(job)
    is_retried_by_rq = bool(job.retries_left)
    needs_execution = "execution" in inspect.signature(worker.perform_job).parameters  # As in RQ 3.
    execution = [worker.prepare_execution(job)] if needs_execution else []
    if not worker.perform_job(job, queue, *execution) and not is_retried_by_rq:
        sys.exit(" ".join("".join(errors).split()) or "the job has failed")
    clean_registries(queue)


if __name__ == "__main__":
    main(*sys.argv[1:])
