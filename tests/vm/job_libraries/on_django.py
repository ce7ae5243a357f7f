"""The library has no periodic tasks, so each tick queues the next."""

from datetime import UTC, datetime, timedelta

import django
import work
from django.tasks import task

django.setup()


@task
def note(name):
    work.note(name)
    if name == "tick":
        enqueue(name, 10)


def enqueue(name, delay_s):
    note.using(run_after=datetime.now(UTC) + timedelta(seconds=delay_s)).enqueue(name)


application = work.site(enqueue)
