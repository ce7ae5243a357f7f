"""A site that queues jobs with Debian's RQ and Celery, and those jobs. Each job appends a line to one file."""

import json
import os
import smtplib
import time
import uuid
from datetime import timedelta

from celery import Celery, chain
from celery.exceptions import SoftTimeLimitExceeded
from redis import Redis
from rq import Queue, Retry

app = Celery("job_site", broker=os.environ["REDIS_URL"], backend=os.environ["REDIS_URL"])
connection = Redis.from_url(os.environ["REDIS_URL"])
other_database = Redis.from_url(os.environ["REDIS_URL"] + "?db=3")


def note(text):
    """Send mail or fail if `text` says so, unless the file `repaired` exists."""
    with open(os.environ["NOTES"] + "/log", "a") as log:
        log.write(f"{text} {uuid.uuid4()} {time.time()}\n")
    if os.path.exists(os.environ["NOTES"] + "/repaired"):
        return text
    if "mail" in text:
        with smtplib.SMTP("127.0.0.1", 25) as server:
            server.sendmail("site@example.test", ["ada@example.test"], "Subject: from a job\n\nHello")
    if "raise" in text:
        raise ValueError(f"cannot use {object()}")
    return text


task = app.task(note)


@app.task(bind=True)
def second_try(self, text):
    if not self.request.retries:
        raise self.retry(countdown=30)
    return note(text)


@app.task(rate_limit="1/h")
def rare(text):
    return note(text)


@app.task(soft_time_limit=0.2)
def slow(text):
    try:
        time.sleep(60)
    except SoftTimeLimitExceeded:
        note(text)
        time.sleep(60 * (text == "stubborn"))


def rq_result(job_id):
    job = Queue(connection=connection).fetch_job(job_id)
    return [job.get_status(), job.result]


ACTIONS = {
    "rq": lambda text: Queue(connection=connection).enqueue(note, text).id,
    "rq-other": lambda text: Queue(connection=other_database).enqueue(note, text).id,
    "rq-later": lambda text: Queue(connection=connection).enqueue_in(timedelta(seconds=30), note, text).id,
    "rq-retry": lambda text: Queue(connection=connection).enqueue(note, text, retry=Retry(1, 30)).id,
    "rq-result": rq_result,
    "celery": lambda text: task.delay(text).id,
    "celery-later": lambda text: task.apply_async([text], countdown=30).id,
    "celery-retry": lambda text: second_try.delay(text).id,
    "celery-chain": lambda text: chain(task.s(text), task.s())().id,
    "celery-idle": lambda text: task.apply_async([text], priority=9).id,
    "celery-expiring": lambda text: task.apply_async([text], expires=1).id,
    "celery-perishable": lambda text: task.apply_async([text], expires=500).id,
    "celery-rare": lambda text: rare.delay(text).id,
    "celery-slow": lambda text: slow.apply_async([text], time_limit=1 if text == "stubborn" else None).id,
    "celery-result": lambda job_id: [app.AsyncResult(job_id).state, str(app.AsyncResult(job_id).result)],
    "redis": lambda command: str(connection.execute_command(*command.split("|"))),
}


def site(environ, start_response):
    body = json.dumps(ACTIONS[environ["PATH_INFO"][1:]](environ["wsgi.input"].read().decode())).encode()
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]
