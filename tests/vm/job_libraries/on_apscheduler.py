"""The server only adds jobs to the store. The scheduler finds them when it next wakes, which is for its tick."""

import signal
import time
from datetime import UTC, datetime, timedelta

import work
from apscheduler.schedulers.background import BackgroundScheduler

scheduler = BackgroundScheduler(timezone="UTC", job_defaults={"misfire_grace_time": None})
scheduler.add_jobstore("sqlalchemy", url="sqlite:////data/jobs.db")
scheduler.start(paused=__name__ != "__main__")


def enqueue(name, delay_s):
    scheduler.add_job(work.note, "date", [name], run_date=datetime.now(UTC) + timedelta(seconds=delay_s))


application = work.site(enqueue)

if __name__ == "__main__":
    scheduler.add_job(work.note, "cron", ["tick"], id="tick", second="*/10", replace_existing=True)
    signal.signal(signal.SIGTERM, lambda *_: None)
    signal.pause()
    # If APScheduler is shut down while it starts a job, it leaves that job in its store, and later runs it again.
    scheduler.pause()
    time.sleep(1)
    scheduler.shutdown()
